//! Times as bounds of a listing or an export of the audit chain.

use holdfast_client::console::read_time;
use holdfast_client::{AuditFilter, Client, ClientError};

/// From when to when.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct TimeArgs {
    /// Only at or after this time: 2026-11-22T08:00:00Z, or a day, which begins at midnight UTC
    #[arg(long, value_name = "TIME", value_parser = read_time)]
    since: Option<jiff::Timestamp>,
    /// Only before this time, itself excluded
    #[arg(long, value_name = "TIME", value_parser = read_time)]
    until: Option<jiff::Timestamp>,
}

impl TimeArgs {
    /// Both in milliseconds since the Unix epoch; 0 for no bound.
    pub fn millis(self) -> [u64; 2] {
        [self.since, self.until].map(|time| {
            time.map_or(0, |time| u64::try_from(time.as_millisecond()).unwrap_or(0).max(1))
        })
    }
}

/// Number of the first record at or after a time; the one after the newest if there is none.
pub(super) async fn first_at(
    client: &Client,
    since_ms: u64,
    newest: u64,
) -> Result<u64, ClientError> {
    let filter = AuditFilter { since_ms, last: newest, ..AuditFilter::default() };
    let found = client.audit_records(&filter).next().await?;
    let first = found.and_then(|records| records.first().map(|record| record.sequence));
    Ok(first.unwrap_or_else(|| newest.saturating_add(1)))
}
