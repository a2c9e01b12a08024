//! The home page: what needs attention today. Each number links to its list.

use std::sync::Arc;

use askama::Template;
use axum::Extension;
use axum::extract::State;
use holdfast_auth::Operation;
use holdfast_client::console::Exit;
use holdfast_client::views::{Compliance, DeviceState, StatusView};
use holdfast_core::domain::{ComplianceStatus, MAX_SILENT_DAYS, ReasonCodes};
use holdfast_core::report::{Counts, Report};
use holdfast_proto::v1;

use super::Portal;
use super::access::person::PortalUser;
use super::catalogue::Action;
use super::client_address::ViaProxy;
use super::cluster::checklist::Checklist;
use super::cluster::faults::{FaultCard, tone};
use super::compliance::chart::Chart;
use super::layout::cell::{Cell, Link, Status, Tone, grouped};
use super::layout::frame::Frame;
use super::layout::table::Table;
use super::response::{Failure, HandlerResult, page};

/// A number with the link to its list.
struct Count {
    label: &'static str,
    number: u64,
    href: String,
    /// The tone of the number; [`Tone::Neutral`] if nothing needs to be done.
    tone: Tone,
    /// Whether the real number may be lower.
    is_upper_bound: bool,
    /// A remark about some of the counted devices; may be empty.
    note: String,
}

impl Count {
    fn new(label: &'static str, number: u64, href: impl Into<String>, tone: Tone) -> Self {
        let tone = if number == 0 { Tone::Neutral } else { tone };
        Self { label, number, href: href.into(), tone, is_upper_bound: false, note: String::new() }
    }

    /// Creates the number of devices with a status, with the link to their list.
    fn of_status(label: &'static str, status: impl Status, number: u64) -> Self {
        Self::new(label, number, format!("/devices?status={}", status.as_ref()), status.tone())
    }

    fn text(&self) -> String {
        format!("{}{}", if self.is_upper_bound { "≤ " } else { "" }, grouped(self.number))
    }
}

/// The computers whose keys are stored. A decrypted computer still has a key, so these numbers are
/// no measure of compliance.
struct KeysCard {
    /// The number of devices in use, with or without the agent, of which a key is stored.
    with_key: u64,
    sources: Vec<SourceComputers>,
}

/// The active Windows computers of one source of `holdfast key sync`.
struct SourceComputers {
    name: String,
    /// The numbers; `None` if they are unknown.
    counts: Option<v1::ComputerCounts>,
}

impl SourceComputers {
    /// Returns the numbers of each source, from the service that has counted most recently. If the
    /// names of the sources are hidden from the user, each status is listed under its service.
    fn list(syncs: &[v1::SyncStatus], sees_names: bool) -> Vec<Self> {
        let source = |sync: &v1::SyncStatus| Some(sync.report.as_ref()?.source.clone());
        let counts = |sync: &v1::SyncStatus| sync.report.as_ref()?.computers;

        let by_source = syncs.chunk_by(|left, right| sees_names && source(left) == source(right));
        let newest = by_source.filter_map(|statuses| {
            statuses.iter().max_by_key(|sync| (counts(sync).is_some(), sync.succeeded_at_ms))
        });
        let line = |sync: &v1::SyncStatus| {
            let name = source(sync).filter(|_| sees_names);
            let name = name.unwrap_or_else(|| format!("A source of {}", sync.service));
            Self { name, counts: counts(sync) }
        };
        newest.map(line).collect()
    }
}

/// The compliance of the devices that the user may see.
struct ComplianceCard {
    managed: u64,
    /// Whether there are devices without the agent, which the percentage leaves out.
    has_unmanaged: bool,
    /// The percentage of compliant devices, formatted.
    percent: String,
    statuses: Vec<Count>,
    /// The daily percentages; `None` for a user who is limited to groups, for which none are kept.
    chart: Option<Chart>,
}

#[derive(Template)]
#[template(path = "home.html")]
struct HomePage {
    frame: Frame,
    /// The cluster's faults; `None` for a user who may not see the servers.
    faults: Option<FaultCard>,
    is_unavailable: bool,
    checklist: Option<Checklist>,
    /// The deletions, erasures and shorter retention that wait.
    destruction: Option<Table>,
    keys: Option<KeysCard>,
    /// The devices that need attention.
    attention: Vec<Count>,
    compliance: Option<ComplianceCard>,
    /// The health of the servers, the backup and the certificates.
    health: Vec<(&'static str, Cell)>,
}

impl HomePage {
    fn setup_file_link(&self) -> Option<Link> {
        self.frame.action(Action::TOKEN, [])
    }
}

impl Portal {
    /// Counts the devices that need attention.
    async fn attention(&self, person: &PortalUser) -> Result<Vec<Count>, Failure> {
        let request_for = |report: Report| v1::RunReportRequest {
            report: report.name().to_owned(),
            page_size: 1,
            ..Default::default()
        };
        let devices = || v1::RunReportRequest {
            state: v1::DeviceState::Active.into(),
            ..request_for(Report::Devices)
        };
        let path = |report: Report| format!("/reports/{}", report.name());
        let silent = format!(
            "/devices?status=active&silent={MAX_SILENT_DAYS}&sort=last-contact&reverse=yes"
        );
        let dead_keys = v1::RunReportRequest { reason: Some(ReasonCodes::KEY_LOST), ..devices() };

        let mut counts = Vec::new();
        for (label, request, href, tone) in [
            (
                "Encrypted without a working key",
                request_for(Report::NoKeyHere),
                path(Report::NoKeyHere),
                Tone::Bad,
            ),
            (
                "Will not boot unattended",
                v1::RunReportRequest { stranded_only: true, ..request_for(Report::KeyHealth) },
                format!("{}?stranded=yes", path(Report::KeyHealth)),
                Tone::Bad,
            ),
            (
                "Lost or stolen",
                v1::RunReportRequest {
                    state: v1::DeviceState::Lost.into(),
                    ..request_for(Report::Devices)
                },
                "/devices?status=lost".to_owned(),
                Tone::Warning,
            ),
            (
                "Key disclosed and not yet rotated",
                request_for(Report::NotRotated),
                path(Report::NotRotated),
                Tone::Warning,
            ),
            (
                "No report for 30 days",
                v1::RunReportRequest { silent_days: MAX_SILENT_DAYS, ..devices() },
                silent,
                Tone::Warning,
            ),
            (
                "Several machines share one ID",
                request_for(Report::IdConflicts),
                path(Report::IdConflicts),
                Tone::Warning,
            ),
        ] {
            let report = self.report(person, request).await?;
            let count = Count::new(label, report.total_devices, href, tone);
            counts.push(Count { is_upper_bound: report.total_is_upper_bound, ..count });
        }

        // These devices are among those of the first tile, so a tile of their own would count
        // twice.
        let dead = self.report(person, dead_keys).await?.total_devices;
        if dead > 0
            && let Some(keyless) = counts.first_mut()
        {
            keyless.note = format!("including {} whose key has stopped working", grouped(dead));
        }

        counts.retain(|count| count.number > 0);
        Ok(counts)
    }

    async fn compliance(
        &self,
        person: &PortalUser,
        counts: Counts,
        now_ms: u64,
    ) -> Result<ComplianceCard, Failure> {
        let count = |label, status: Compliance, counted| {
            Count::of_status(label, status, counts.of(counted))
        };
        let mut statuses = vec![
            count("Compliant", Compliance::Compliant, ComplianceStatus::Compliant),
            count("Non-compliant", Compliance::NonCompliant, ComplianceStatus::NonCompliant),
            count("No recovery key", Compliance::NoRecoveryKey, ComplianceStatus::NoRecoveryKey),
            count(
                "Policy not enforced",
                Compliance::PolicyNotEnforced,
                ComplianceStatus::PolicyNotEnforced,
            ),
            count(
                "Temporarily exempt",
                Compliance::TemporarilyExempt,
                ComplianceStatus::TemporarilyExempt,
            ),
            count("Exempt", Compliance::Exempt, ComplianceStatus::Exempt),
            count("Unknown", Compliance::Unknown, ComplianceStatus::Unknown),
            Count::of_status("Unmanaged", DeviceState::Unmanaged, counts.unmanaged),
            Count::of_status("Retired", DeviceState::Retired, counts.retired),
        ];
        statuses.retain(|count| count.number > 0);

        let rounded = |percent: f64| (percent * 10.0).round() / 10.0;
        let percent = rounded(counts.percent(counts.of(ComplianceStatus::Compliant)));
        let mut chart = None;
        if self.reads_all_devices(person)? {
            let report = Report::OverTime.name().to_owned();
            let days =
                self.report(person, v1::RunReportRequest { report, ..Default::default() }).await?;
            let points = days.trend.iter().map(|day| (day.day_ms, rounded(day.percent_compliant)));
            chart = Some(Chart::new(points, now_ms, percent));
        }

        let managed = counts.managed();
        let percent = format!("{percent:.1}");
        Ok(ComplianceCard {
            managed,
            has_unmanaged: counts.unmanaged > 0,
            percent,
            statuses,
            chart,
        })
    }
}

/// Summarises the servers, the last backup, the certificates and the mode.
fn health(
    raw: &v1::GetStatusResponse,
    status: &StatusView,
    now_ms: u64,
) -> Vec<(&'static str, Cell)> {
    let healthy = status.members.len();
    let servers = match status.faults.iter().find(|fault| fault.needs_attention()) {
        None => Cell::badge(format!("{healthy} of {healthy} healthy"), Tone::Good),
        Some(worst) => Cell::badge("Need attention", tone(worst.severity)),
    };

    let backups = raw.backups.clone().unwrap_or_default();
    let backup = match backups.newest_ms {
        _ if backups.location.is_empty() => Cell::badge("Not scheduled", Tone::Warning),
        0 => Cell::badge("None stored", Tone::Warning),
        at_ms if backups.overdue => Cell::badge(Cell::ago(at_ms, now_ms).text, Tone::Warning),
        at_ms => Cell::badge(Cell::ago(at_ms, now_ms).text, Tone::Good),
    };

    let certificates =
        match raw.certificates.iter().filter(|certificate| certificate.renewal_due).count() {
            0 => Cell::badge("None due", Tone::Good),
            due => Cell::badge(format!("{due} to renew"), Tone::Warning),
        };

    let facts = [
        ("Servers", servers),
        ("Last scheduled backup", backup),
        ("Expiring certificates", certificates),
    ];
    let mode = if raw.two_person_mode { "Two-person" } else { "Standard" };
    let mode = ("Mode", Cell::badge(mode, Tone::Neutral).to("/limits"));
    facts.into_iter().map(|(label, cell)| (label, cell.to("/cluster"))).chain([mode]).collect()
}

pub(super) async fn show(
    State(portal): State<Arc<Portal>>,
    Extension(via_proxy): Extension<ViaProxy>,
    person: PortalUser,
) -> HandlerResult {
    let (raw, status) = portal.cluster_status(&person).await?;
    let frame = portal.frame(&person)?;
    let sees_servers = frame.may(Operation::ListSettings);

    let mut attention = Vec::new();
    let mut compliance = None;
    let mut keys = None;
    let mut checklist = None;
    let mut destruction = None;
    // Without a majority, the state of the servers is all that can be shown.
    let is_unavailable = status.exit() == Exit::Unavailable;
    if !is_unavailable {
        if frame.reads_devices {
            attention = portal.attention(&person).await?;
            let counts = portal.counts(&person, v1::RunReportRequest::default()).await?;
            compliance = Some(portal.compliance(&person, counts, frame.now_ms).await?);

            // A directory's computers are in no device group.
            let syncs = if portal.reads_all_devices(&person)? { raw.syncs.as_slice() } else { &[] };
            let sources = SourceComputers::list(syncs, sees_servers);
            keys = (counts.with_key > 0 || !sources.is_empty())
                .then_some(KeysCard { with_key: counts.with_key, sources });
        }

        if frame.may(Operation::ListDeletions) {
            destruction = portal.destruction_summary(&person, &frame).await?;
        }

        let has_device = compliance.as_ref().is_some_and(|card| card.managed > 0);
        checklist = portal.checklist(&person, &frame, &raw, via_proxy, has_device).await?;
    }

    let health = if sees_servers { health(&raw, &status, frame.now_ms) } else { Vec::new() };
    let faults = sees_servers.then_some(FaultCard { faults: status.faults, shows_details: false });
    Ok(page(&HomePage {
        frame,
        faults,
        is_unavailable,
        checklist,
        destruction,
        keys,
        attention,
        compliance,
        health,
    }))
}
