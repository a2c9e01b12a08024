//! Exports all the data that reports are generated from, as of a single log index.

use std::sync::Arc;

use holdfast_auth::Permit;
use holdfast_core::domain::{AuditCode, AuditDetails, ClusterId, Detail, Right, Timestamp};
use holdfast_replication::storage::state_store::{FrozenState, StateStore, TableRange};
use holdfast_report::{ExportLine, Exporter};
use holdfast_state::{CommandBody, StoreError, Table, query};
use tokio::sync::OwnedSemaphorePermit;

use crate::context::new_request_id;
use crate::{Context, ServiceError};

/// Maximum number of state store records that an export reads per batch.
const RECORDS_PER_BATCH: usize = 1000;

pub struct Export {
    context: Arc<Context>,
    /// The frozen table ranges that the export has yet to read: devices and keys, then the audit
    /// log if the caller may read it.
    rest: Vec<FrozenState>,
    exporter: Arc<Exporter>,
    _slot: OwnedSemaphorePermit,
    /// The export's header and rule lines, which are returned before the records in `rest`.
    leading_lines: Vec<ExportLine>,
}

impl Export {
    /// Starts an export of the data behind reports, which requires a grant for all devices. If the
    /// caller may read the audit log, the export includes it, and that read is audited unless
    /// `stale` is set.
    ///
    /// # Errors
    /// Fails if no quorum is reachable and `stale` is not set, the caller's grants are limited to
    /// groups, or too many exports are running.
    pub async fn begin(
        context: Arc<Context>,
        permit: &Permit,
        stale: bool,
    ) -> Result<Self, ServiceError> {
        let read = context.read_permitted(permit, stale).await?;
        context.check_unlimited(permit)?;

        let slot = Arc::clone(&context.exports)
            .try_acquire_owned()
            .map_err(|_| ServiceError::TooManyExports)?;

        let roles = context.roles(permit.caller())?;
        let with_audit = Right::ReadAudit.roles().iter().any(|role| roles.contains(role));
        if with_audit && !stale {
            let details = AuditDetails::of(Detail::Event, AuditCode::ReportExport);
            let body = CommandBody::AuditRead { details };
            context.propose(permit, new_request_id(), body).await?;
        }

        let now = context.now();
        let cluster = context.cluster();
        let ExportStart { mut ranges, exporter, leading_lines } =
            context.scan(move |view| begin(view, now, cluster, read.age)).await?;

        // The second range is the audit log. Drop it if the caller may not read it.
        ranges.truncate(if with_audit { 2 } else { 1 });

        Ok(Self { context, rest: ranges, exporter: Arc::new(exporter), _slot: slot, leading_lines })
    }

    /// Returns the next lines of the export (possibly none), or `None` at the end.
    ///
    /// # Errors
    /// Fails if so much has been written since the export began that its snapshot is no longer
    /// retained.
    pub async fn next_lines(&mut self) -> Result<Option<Vec<ExportLine>>, ServiceError> {
        if !self.leading_lines.is_empty() {
            return Ok(Some(std::mem::take(&mut self.leading_lines)));
        }
        if self.rest.is_empty() {
            return Ok(None);
        }

        let mut rest = self.rest.remove(0);
        let exporter = Arc::clone(&self.exporter);
        let (lines, rest) = self
            .context
            .scan(move |view| {
                let mut lines = Vec::new();
                let mut records_read = 0;
                for record in rest.by_ref().take(RECORDS_PER_BATCH) {
                    records_read += 1;
                    let (table, (key, value)) = record?;
                    if let Some(record) = query::decode_for_export(table, &key, &value)? {
                        lines.extend(exporter.lines(view, &record)?);
                    }
                }
                let may_have_more = records_read == RECORDS_PER_BATCH;
                Ok((lines, may_have_more.then_some(rest)))
            })
            .await?;

        if let Some(rest) = rest {
            self.rest.insert(0, rest);
        }
        Ok(Some(lines))
    }
}

/// The frozen state from which an export starts.
struct ExportStart {
    /// The ranges to read: devices and keys, then the audit log.
    ranges: Vec<FrozenState>,
    exporter: Exporter,
    /// The header and the rule lines.
    leading_lines: Vec<ExportLine>,
}

/// Freezes the state for an export, and returns the ranges to read, the exporter and the leading
/// lines. The rules that devices are evaluated against are read first, because they are stored
/// after the devices.
fn begin(
    view: &StateStore,
    now: Timestamp,
    cluster: ClusterId,
    age: std::time::Duration,
) -> Result<ExportStart, StoreError> {
    let [records, audit, rules] = view.freeze_ranges([
        TableRange { first: Table::Meta, last: Some(Table::Keys) },
        TableRange { first: Table::Audit, last: Some(Table::Audit) },
        TableRange { first: Table::DeviceGroups, last: None },
    ])?;

    let mut exporter = Exporter::new(now, query::user_domains(view)?);
    let mut lines = Vec::new();
    for record in rules {
        let (table, (key, value)) = record?;
        if let Some(record) = query::decode_for_export(table, &key, &value)? {
            lines.extend(exporter.load(record));
        }
    }

    let position = records.state_meta().and_then(|meta| meta.position);
    let index = position.map_or(0, |position| position.index);
    lines.insert(0, exporter.begin(cluster, index, age)?);

    Ok(ExportStart { ranges: vec![records, audit], exporter, leading_lines: lines })
}
