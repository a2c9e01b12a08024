//! Report pages. Every filter is part of the URL, so that a link can be shared.

use std::sync::Arc;

use askama::Template;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse as _, Response};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use holdfast_client::console::{parse_time, time};
use holdfast_client::views::{ReportView, describe_freshness, report_heading};
use holdfast_core::domain::FieldError;
use holdfast_proto::v1;
use http::HeaderValue;
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::Portal;
use super::frame::Frame;
use super::person::PortalUser;
use super::response::{Failure, HandlerResult, show};

/// Number of rows on one page of a report in the portal. With all columns, a page is about 40 kB.
const PAGE_SIZE: u32 = 80;
/// The periods without a check-in, in days, for which the overview counts devices.
const SILENT_DAYS: [u32; 3] = [7, 30, 90];
/// The reports that aggregate all devices, in total or per day. The others have one row per device
/// or volume.
const SUMMARIES: [&str; 2] = ["enterprise-compliance", "compliance-over-time"];
const DEVICE_COLUMN: &str = "Device ID";

type Parts = BoxStream<'static, Result<v1::RunReportResponse, Status>>;

/// The filter and display options of a report, taken from the query string.
#[derive(Debug, Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct ReportQuery {
    #[serde(skip_serializing_if = "String::is_empty")]
    computer: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    user: String,
    /// Compliance status to filter the report by, such as `non-compliant`; empty for any.
    #[serde(skip_serializing_if = "String::is_empty")]
    status: String,
    /// Reason for non-compliance to filter the report by, as a code from 0 to 17; empty
    /// for any.
    #[serde(skip_serializing_if = "String::is_empty")]
    error: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    group: String,
    /// Restricts the report to devices that have not checked in for at least this many days; empty
    /// for no restriction.
    #[serde(skip_serializing_if = "String::is_empty")]
    silent: String,
    /// Sort order of the report: `last-contact` or `status`. The default is to sort by name.
    #[serde(skip_serializing_if = "String::is_empty")]
    sort: String,
    /// Token of the report page to show; empty for the first page.
    #[serde(skip_serializing_if = "String::is_empty")]
    after: String,
    /// `yes` to generate the report from this server's local, possibly stale state, without
    /// contacting the other servers.
    #[serde(skip_serializing_if = "String::is_empty")]
    stale: String,
    /// Output format of the report: `csv` to download all rows as CSV.
    #[serde(skip_serializing)]
    format: String,
}

/// Parses the value of a numeric query parameter. Returns `None` if it is empty.
fn number(field: &'static str, text: &str) -> Result<Option<u32>, FieldError> {
    let bad = |_| FieldError::new(field, "must be a number");
    if text.is_empty() { Ok(None) } else { text.parse().map(Some).map_err(bad) }
}

/// Parses a value of an API enum from its name in the URL, such as `non-compliant`.
fn parse_enum(
    field: &'static str,
    text: &str,
    value: impl Fn(&str) -> Option<i32>,
) -> Result<i32, FieldError> {
    let name = text.to_ascii_uppercase().replace('-', "_");
    let unknown = || FieldError::new(field, "must be one of the named values");
    if text.is_empty() { Ok(0) } else { value(&name).ok_or_else(unknown) }
}

impl ReportQuery {
    fn request(&self, report: &str) -> Result<v1::RunReportRequest, FieldError> {
        let all = self.format == "csv" || SUMMARIES.contains(&report);
        Ok(v1::RunReportRequest {
            report: report.to_owned(),
            compliance_status: parse_enum("status", &self.status, |name| {
                let name = format!("COMPLIANCE_STATUS_{name}");
                v1::ComplianceStatus::from_str_name(&name).map(Into::into)
            })?,
            reason: number("error", &self.error)?,
            computer: self.computer.clone(),
            user: self.user.clone(),
            group: self.group.clone(),
            silent_days: number("silent", &self.silent)?.unwrap_or_default(),
            order: parse_enum("sort", &self.sort, |name| {
                let name = format!("REPORT_ORDER_{name}");
                v1::ReportOrder::from_str_name(&name).map(Into::into)
            })?,
            page_size: if all { 0 } else { PAGE_SIZE },
            page_token: self.after.clone(),
            stale: self.stale == "yes",
            policy: None,
            csv: self.format == "csv",
        })
    }

    /// Encodes the report's options as a URL query string with the page token `after`, optionally
    /// requesting CSV.
    fn query(&self, csv: bool, after: &str) -> String {
        let own = Self { after: after.to_owned(), ..self.clone() };
        let query = serde_urlencoded::to_string(own).unwrap_or_default();
        if csv { format!("{query}&format=csv") } else { query }
    }
}

#[derive(Template, Serialize)]
#[template(path = "report.html")]
struct ReportPage {
    #[serde(skip)]
    frame: Frame,
    #[serde(skip)]
    name: String,
    #[serde(flatten)]
    report: ReportView,
    #[serde(skip)]
    wanted: ReportQuery,
    /// The URL query string of the report's next page; empty on the last page.
    #[serde(skip)]
    next: String,
    /// The URL query string that downloads the report as CSV.
    #[serde(skip)]
    csv: String,
    /// Index of the device id column, which links to the device's page; `usize::MAX` if there is
    /// none.
    #[serde(skip)]
    device: usize,
}

/// A device count, with a link to the report that lists the devices.
struct DeviceCount {
    title: String,
    count: String,
    link: String,
}

#[derive(Template, Serialize)]
#[template(path = "overview.html")]
struct OverviewPage {
    #[serde(skip)]
    frame: Frame,
    summary: ReportView,
    days: ReportView,
    /// The SVG points of the line that plots the daily percentage of compliant devices, in a box of
    /// 600 by 100.
    #[serde(skip)]
    line: String,
    #[serde(skip)]
    counts: Vec<DeviceCount>,
}

#[derive(Template, Serialize)]
#[template(path = "audit.html")]
struct AuditPage {
    #[serde(skip)]
    frame: Frame,
    #[serde(flatten)]
    report: ReportView,
    /// Whether the audit page omits older rows that also match the filter.
    #[serde(skip)]
    more: bool,
    #[serde(skip)]
    wanted: RecoveryAuditQuery,
    #[serde(skip)]
    csv: String,
    /// Always `usize::MAX`, which means that no column of the audit page links to a device's page.
    #[serde(skip)]
    device: usize,
}

/// The filter of the Recovery Audit report.
#[derive(Debug, Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct RecoveryAuditQuery {
    helpdesk_user: String,
    end_user: String,
    computer: String,
    /// Result of the recovery request to filter by: `successful` or `failed`; empty for both.
    result: String,
    /// Type of the requested key information to filter by: `password` or `id`; empty for both.
    key_type: String,
    /// Start of the period that the Recovery Audit report covers, as a timestamp or a date; empty
    /// for no lower bound.
    since: String,
    until: String,
    #[serde(skip_serializing)]
    format: String,
}

impl RecoveryAuditQuery {
    fn is_empty(&self) -> bool {
        let Self { helpdesk_user, end_user, computer, result, key_type, since, until, format } =
            self;
        let all = [helpdesk_user, end_user, computer, result, key_type, since, until, format];
        all.into_iter().all(String::is_empty)
    }

    fn request(&self) -> Result<v1::RunRecoveryAuditRequest, FieldError> {
        let at = |field, text: &str| {
            let time = if text.is_empty() { Ok(None) } else { parse_time(text).map(Some) };
            let time = time.map_err(|what| FieldError::new(field, what))?;
            Ok(time.map_or(0, |time| u64::try_from(time.as_millisecond()).unwrap_or(0).max(1)))
        };
        Ok(v1::RunRecoveryAuditRequest {
            helpdesk_user: self.helpdesk_user.clone(),
            end_user: self.end_user.clone(),
            computer: self.computer.clone(),
            result: parse_enum("result", &self.result, |name| {
                v1::RecoveryResult::from_str_name(&format!("RECOVERY_RESULT_{name}"))
                    .map(Into::into)
            })?,
            key_type: parse_enum("key_type", &self.key_type, |name| {
                let name = format!("RECOVERY_KEY_TYPE_{name}");
                v1::RecoveryKeyType::from_str_name(&name).map(Into::into)
            })?,
            since_ms: at("since", &self.since)?,
            until_ms: at("until", &self.until)?,
            stale: false,
            csv: self.format == "csv",
        })
    }
}

/// Collects a streamed report for display, keeping only the last `most` rows. Also returns the next
/// page's token.
async fn read(
    mut parts: Parts,
    heading: impl Fn(&v1::RunReportResponse) -> String,
    most: usize,
) -> Result<(ReportView, String), Failure> {
    let head = parts.try_next().await?.unwrap_or_default();
    let (mut view, mut next) = (ReportView::new(&head, heading(&head)), String::new());
    while let Some(part) = parts.try_next().await? {
        view.extend(&part.lines);
        view.cells.drain(..view.cells.len().saturating_sub(most));
        next = part.next_page_token;
    }
    Ok((view, next))
}

/// Streams a report as a CSV download, without buffering it.
fn as_csv(name: &str, parts: Parts) -> Response {
    let lines = parts.map_ok(|part| part.csv).map_err(std::io::Error::other);
    let name = format!("attachment; filename=\"{name}.csv\"");
    let name = HeaderValue::from_str(&name).unwrap_or(HeaderValue::from_static("attachment"));
    let kind = HeaderValue::from_static("text/csv; charset=utf-8");
    ([(CONTENT_TYPE, kind), (CONTENT_DISPOSITION, name)], Body::from_stream(lines)).into_response()
}

impl Portal {
    async fn report(
        &self,
        person: &PortalUser,
        request: v1::RunReportRequest,
    ) -> Result<Parts, Failure> {
        Ok(self.reports().run_report(person.api_request(request)).await?.into_inner().boxed())
    }

    /// Returns a summary report: a single row, or one row per day.
    async fn summary(
        &self,
        person: &PortalUser,
        report: &str,
        silent_days: u32,
    ) -> Result<ReportView, Failure> {
        let report = report.to_owned();
        let request = v1::RunReportRequest { report, silent_days, ..Default::default() };
        let parts = self.report(person, request).await?;
        Ok(read(parts, report_heading, usize::MAX).await?.0)
    }
}

pub(super) async fn one(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Path(name): Path<String>,
    Query(wanted): Query<ReportQuery>,
) -> HandlerResult {
    let request = wanted.request(&name)?;
    let own = || {
        format!(
            "/reports/{name}?{}",
            ReportQuery { stale: "yes".into(), ..wanted.clone() }.query(false, &wanted.after)
        )
    };
    let parts = portal.report(&person, request).await.map_err(|failure| failure.or_stale(own()))?;
    if wanted.format == "csv" {
        return Ok(as_csv(&name, parts));
    }
    let (report, next) = read(parts, report_heading, usize::MAX).await?;
    let next = if next.is_empty() { next } else { wanted.query(false, &next) };
    let csv = wanted.query(true, "");
    let device =
        report.columns.iter().position(|column| column == DEVICE_COLUMN).unwrap_or(usize::MAX);
    let frame = portal.frame(&person)?;
    Ok(show(&person, &ReportPage { frame, name, report, wanted, next, csv, device }))
}

pub(super) async fn overview(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
) -> HandlerResult {
    let [all, over_time] = SUMMARIES;
    let summary = portal.summary(&person, all, 0).await;
    let summary =
        summary.map_err(|failure| failure.or_stale(format!("/reports/{all}?stale=yes")))?;
    let days = portal.summary(&person, over_time, 0).await?;
    let mut counts = Vec::new();
    for silent in SILENT_DAYS {
        let found = portal.summary(&person, all, silent).await?;
        let count = found.cells.first().and_then(|line| line.first().cloned());
        counts.push(DeviceCount {
            title: format!("silent for {silent} days"),
            count: count.unwrap_or_default(),
            link: format!("/reports/silent-devices?silent={silent}"),
        });
    }
    let line = trend(&days);
    Ok(show(&person, &OverviewPage { frame: portal.frame(&person)?, summary, days, line, counts }))
}

/// Returns the points of a line that shows the percentage of compliant devices per day.
fn trend(days: &ReportView) -> String {
    let at = days.columns.iter().position(|column| column == "% Compliant").unwrap_or_default();
    let shares = days.cells.iter().filter_map(|line| line.get(at)?.parse::<f64>().ok());
    let shares: Vec<_> = shares.collect();
    let step = 600.0 / f64::from(u32::try_from(shares.len()).unwrap_or(u32::MAX).max(2) - 1);
    let points = (0_u32..).zip(&shares);
    let points =
        points.map(|(day, share)| format!("{:.1},{:.1}", f64::from(day) * step, 100.0 - share));
    points.collect::<Vec<_>>().join(" ")
}

/// Maximum number of rows on the audit page. The CSV download has all rows.
const MAX_AUDIT_ROWS: usize = 500;
/// The period that the audit page shows without a filter, in milliseconds.
const DEFAULT_AUDIT_WINDOW_MS: u64 = 30 * 24 * 3600 * 1000;

pub(super) async fn audit(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Query(mut wanted): Query<RecoveryAuditQuery>,
) -> HandlerResult {
    if wanted.is_empty() {
        let since = portal.context.now().as_millis().saturating_sub(DEFAULT_AUDIT_WINDOW_MS);
        wanted.since = time(since).chars().take("2026-12-22".len()).collect();
    }
    let request = person.api_request(wanted.request()?);
    let parts = portal.reports().run_recovery_audit(request).await?.into_inner();
    let parts = parts.map_ok(|answer| answer.part.unwrap_or_default()).boxed();
    if wanted.format == "csv" {
        return Ok(as_csv("recovery-audit", parts));
    }
    let (mut report, _) = read(parts, describe_freshness, MAX_AUDIT_ROWS + 1).await?;
    report.cells.reverse();
    let more = report.cells.len() > MAX_AUDIT_ROWS;
    report.cells.truncate(MAX_AUDIT_ROWS);
    let csv = format!("{}&format=csv", serde_urlencoded::to_string(&wanted).unwrap_or_default());
    let (frame, device) = (portal.frame(&person)?, usize::MAX);
    Ok(show(&person, &AuditPage { frame, report, more, wanted, csv, device }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_are_encoded_in_the_url_and_an_invalid_one_is_named() {
        let wanted = ReportQuery {
            status: "non-compliant".to_owned(),
            silent: "30".to_owned(),
            ..ReportQuery::default()
        };
        let request = wanted.request("silent-devices").unwrap();
        assert_eq!(request.compliance_status(), v1::ComplianceStatus::NonCompliant);
        assert_eq!((request.silent_days, request.page_size), (30, PAGE_SIZE));
        assert_eq!(wanted.query(true, "x"), "status=non-compliant&silent=30&after=x&format=csv");
        let bad = ReportQuery { sort: "colour".to_owned(), ..ReportQuery::default() };
        assert_eq!(bad.request("silent-devices").unwrap_err().field, "sort");
        let bad =
            RecoveryAuditQuery { since: "yesterday".to_owned(), ..RecoveryAuditQuery::default() };
        assert_eq!(bad.request().unwrap_err().field, "since");
    }
}
