//! The pages of the disclosure limits, the pending changes and the servers.

pub(crate) mod approvals;
pub(crate) mod changes;
pub(crate) mod inbox;

use std::sync::Arc;

use axum::extract::State;
use axum::response::IntoResponse as _;
use holdfast_auth::Operation;
use holdfast_client::console::Exit;
use holdfast_client::views::{StatusView, server_addresses};
use holdfast_core::faults::FaultKind;
use holdfast_core::wording;
use holdfast_proto::v1;

use super::Portal;
use super::access::person::PortalUser;
use super::catalogue::Action;
use super::cluster::faults::{FaultCard, tone};
use super::layout::Page;
use super::layout::cell::{Cell, Tone, person_name, sentence};
use super::layout::frame::Frame;
use super::layout::table::{Row, Table};
use super::response::{Failure, HandlerResult};

impl Portal {
    /// Returns the disclosure limits and the state of mass recovery. Also adds the names of the
    /// people who set or approved them to `frame`.
    pub(super) async fn named_disclosure_status(
        &self,
        person: &PortalUser,
        frame: &mut Frame,
    ) -> Result<v1::GetDisclosureStatusResponse, Failure> {
        let status = self.disclosure_status(person).await?;
        self.add_names(frame, [(&status.set_by, status.set_at_ms)])?;
        if let Some(recovery) = &status.mass_recovery {
            let people = [&recovery.started_by, &recovery.approved_by]
                .map(|actor| (actor, recovery.started_at_ms));
            self.add_names(frame, people)?;
        }

        Ok(status)
    }
}

/// Describes the disclosure limits that are in force.
pub(super) fn limit_facts(
    status: &v1::GetDisclosureStatusResponse,
    frame: &Frame,
) -> Vec<(&'static str, Cell)> {
    let policy = status.policy.clone().unwrap_or_default();
    let mut groups = policy.dual_control_groups.join(", ");
    if groups.is_empty() {
        groups.push_str("None");
    }

    let mut facts = vec![
        ("Keys per person and hour", Cell::number(policy.requester_per_hour.into())),
        ("Keys per person and day", Cell::number(policy.requester_per_day.into())),
        ("Keys per hour in total", Cell::number(policy.cluster_per_hour.into())),
        ("Minutes for which an approval is valid", Cell::number(policy.approval_ms / 60_000)),
        ("Groups under dual control", Cell::text(groups)),
    ];

    if !status.set_by.is_empty() {
        facts.push(("Set by", frame.person(&status.set_by)));
        facts.push(("Set", frame.ago(status.set_at_ms)));
    }

    facts
}

/// Describes an active mass recovery.
pub(super) fn mass_recovery_facts(
    recovery: &v1::MassRecovery,
    frame: &Frame,
) -> Vec<(&'static str, Cell)> {
    let mut facts = vec![
        ("Reason", Cell::text(&recovery.reason)),
        ("Ends", frame.ago(recovery.until_ms)),
        ("Started by", frame.person(&recovery.started_by)),
    ];
    if !recovery.approved_by.is_empty() {
        facts.push(("Approved by", frame.person(&recovery.approved_by)));
    }

    facts
}

fn show_mode(page: &mut Page, status: &v1::GetDisclosureStatusResponse) {
    let (title, switch, text) = if status.two_person_mode {
        (
            "Two-person mode",
            Action::STANDARD_MODE,
            "Sensitive changes need a second administrator, and a proposal expires after 7 days. \
             The mode does not bind the holders of the root key or of the CA keys.",
        )
    } else {
        (
            "Standard mode",
            Action::TWO_PERSON_MODE,
            "Changes apply at once, and only deletions wait. This mode protects against \
             mistakes and records what happens, but does not stop an administrator.",
        )
    };

    page.heading(title, page.frame.action(switch, []));
    page.text(text);
    if status.two_person_mode && !status.has_two_administrators {
        let text = "Fewer than two administrators have a certificate, so no change can be \
             approved without a login. See “Replace a missing administrator” in the manual.";
        page.notice(Tone::Bad, text);
    }
}

/// Shows the mode, the quotas, dual control and the mass recovery.
pub(super) async fn limits(State(portal): State<Arc<Portal>>, person: PortalUser) -> HandlerResult {
    let intro = "How many keys can be disclosed, and when a second person has to approve.";
    let mut page = Page::new(portal.frame(&person)?, "Disclosure limits", intro);
    let status = portal.named_disclosure_status(&person, &mut page.frame).await?;
    let frame = page.frame.clone();
    let now_ms = status.time_ms;

    show_mode(&mut page, &status);
    page.heading("Quotas and dual control", frame.action(Action::QUOTAS, []));
    page.facts(limit_facts(&status, &frame));

    let Some(recovery) =
        status.mass_recovery.filter(|recovery: &v1::MassRecovery| now_ms < recovery.until_ms)
    else {
        page.heading("Mass recovery", frame.action(Action::MASS_RECOVERY, []));
        page.text(
            "The quotas apply. If many computers are locked at once, a mass recovery lifts \
             them for up to 24 hours.",
        );
        return Ok(page.into_response());
    };

    let number = recovery.number.to_string();
    let end = frame.action(Action::MASS_RECOVERY_END, [("number", &number)]);
    page.heading("Mass recovery", end);
    let status = [("Status", Cell::badge("The quotas are lifted", Tone::Warning))];
    page.facts(status.into_iter().chain(mass_recovery_facts(&recovery, &frame)));

    Ok(page.into_response())
}

/// Adds the source of each server's root key, and the notices about the holders of keys, to a page.
fn show_custody(page: &mut Page, status: &StatusView) {
    page.heading("Root key and CA keys", None);
    for notice in &status.notices {
        page.notice(Tone::Warning, format!("Notice: {}.", notice.summary));
    }

    let rows = status.members.iter().map(|member| {
        let server = Cell::text(format!("Server {}", member.label()));
        Row::new([server, Cell::text(sentence(member.root_key_source))])
    });
    page.table(Table::new("Sources of the root key", ["Server", "Source of the root key"], rows));
}

/// Shows the servers and the certificates.
pub(super) async fn cluster(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
) -> HandlerResult {
    // The API tells roles without this permission only the health of the servers, and the home page
    // already shows that.
    portal.require(&person, Operation::ListSettings)?;
    let (response, status) = portal.cluster_status(&person).await?;

    let intro = "The root key and the cluster's members are managed on the command line.";
    let mut page = Page::new(portal.frame(&person)?, "Servers", intro);
    if status.exit() == Exit::Ok {
        page.notice(Tone::Good, "All servers are healthy.");
    }
    page.faults(FaultCard { faults: status.faults.clone(), shows_details: true });

    let rows = status.members.iter().map(|member| {
        let health = match status.faults_of(member.node_id).next() {
            None if !member.reachable => Cell::badge("Unknown", Tone::Neutral),
            None => Cell::badge("Healthy", Tone::Good),
            Some(_) if !member.reachable => Cell::badge("Unreachable", Tone::Bad),
            Some(worst) => Cell::badge("Needs attention", tone(worst.severity)),
        };
        let server = Cell::text(format!("Server {}", member.label()));
        Row::new([server, health, Cell::text(sentence(member.role)), Cell::text(&member.version)])
    });
    page.table(Table::new("Members", ["Server", "Health", "Role", "Version"], rows));

    if status.faults.iter().any(|fault| fault.kind == FaultKind::UpgradeUnfinished.as_str()) {
        page.heading("Upgrade", page.frame.action(Action::FINISH_UPGRADE, []));
        page.text("Until the upgrade is finished, each server can go back to the older program.");
    }

    show_custody(&mut page, &status);
    show_certificates(&mut page, &response);
    Ok(page.into_response())
}

fn show_certificates(page: &mut Page, raw: &v1::GetStatusResponse) {
    let address = server_addresses(&raw.members).remove(&raw.node_id).unwrap_or_default();
    let server = wording::server(raw.node_id, &address);
    page.heading(&format!("Certificates, as server {server} has them"), None);

    let has_browser_certificate = raw
        .certificates
        .iter()
        .any(|certificate| certificate.kind() == v1::CertificateKind::UserInBrowser);
    if has_browser_certificate {
        let remedy = "A certificate in a browser cannot be renewed there. On the machine with the \
             CAs, create a new certificate with the same name, and give the user the new .p12 \
             file and its password. Their roles stay the same.";
        page.notice(Tone::Warning, remedy);
    }

    let rows = raw.certificates.iter().map(|certificate| certificate_row(certificate, &page.frame));
    let table = Table::new("Certificates", ["Certificate", "Status", "Expires"], rows);
    page.table(table);
}

/// Returns the row with the name, the status and the expiry of a certificate.
fn certificate_row(certificate: &v1::CertificateExpiry, frame: &Frame) -> Row {
    let status = if certificate.not_after_ms <= frame.now_ms {
        Cell::badge("Not valid", Tone::Bad)
    } else if certificate.renewal_due {
        Cell::badge("Renew now", Tone::Warning)
    } else {
        Cell::badge("Valid", Tone::Good)
    };
    Row::new([
        Cell::text(certificate_label(certificate)),
        status,
        frame.ago(certificate.not_after_ms),
    ])
}

/// Returns the name of a certificate. A user's name is kept exact, because commands need it.
fn certificate_label(certificate: &v1::CertificateExpiry) -> String {
    let user = person_name(&certificate.name);
    match certificate.kind() {
        v1::CertificateKind::User => format!("User {user}"),
        v1::CertificateKind::UserInBrowser => format!("User {user}, in a browser"),
        _ => sentence(&certificate.name),
    }
}
