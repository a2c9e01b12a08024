//! Time bounds for listing or exporting the audit log.

use holdfast_client::console::parse_time;
use holdfast_client::{AuditFilter, Client, ClientError};

/// A time range.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct TimeArgs {
    /// Include only records at or after this time
    ///
    /// Give a timestamp such as 2026-11-22T08:00:00Z, or a date, which means midnight UTC.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<jiff::Timestamp>,
    /// Include only records before this time (exclusive)
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<jiff::Timestamp>,
}

impl TimeArgs {
    /// Returns `[since, until]` in milliseconds since the Unix epoch; 0 means unbounded.
    pub(crate) fn millis(self) -> [u64; 2] {
        // A given time becomes at least 1, so that it is not mistaken for "unbounded".
        [self.since, self.until].map(|time| {
            time.map_or(0, |time| u64::try_from(time.as_millisecond()).unwrap_or(0).max(1))
        })
    }
}

/// Returns the sequence number of the first audit record at or after `since_ms`, or `newest + 1` if
/// there is none.
pub(super) async fn find_first_record_since(
    client: &Client,
    since_ms: u64,
    newest: u64,
) -> Result<u64, ClientError> {
    let filter = AuditFilter { since_ms, last: newest, ..AuditFilter::default() };
    let page = client.audit_records(&filter).next().await?;
    let first = page.and_then(|records| records.first().map(|record| record.sequence));
    Ok(first.unwrap_or_else(|| newest.saturating_add(1)))
}
