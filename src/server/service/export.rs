//! All that reports are made of, as of one log index.

use std::sync::Arc;

use holdfast_auth::Permit;
use holdfast_core::domain::{ClusterId, Right, Text, Timestamp};
use holdfast_replication::storage::view::{Frozen, View};
use holdfast_state::report::{ExportLine, Exporter};
use holdfast_state::{CommandBody, StoreError, Table, query};
use tokio::sync::OwnedSemaphorePermit;

use super::context::new_request_id;
use super::{Context, ServiceError};

/// Records that are read at once.
const RECORDS: usize = 1000;

/// An export that has begun.
pub struct Export {
    context: Arc<Context>,
    /// What is still to be read: devices and keys, and the audit chain for who may see it.
    rest: Vec<Frozen>,
    exporter: Arc<Exporter>,
    _place: OwnedSemaphorePermit,
    /// Lines that are no record's of what is still to be read.
    first: Vec<ExportLine>,
}

impl Export {
    /// Begins an export, which takes a grant for all devices. The audit chain is part of it for whoever may read that, and the record says so.
    ///
    /// # Errors
    /// If no quorum answers, unless `stale`; if the caller's grants are limited to groups.
    pub async fn begin(
        context: Arc<Context>,
        permit: &Permit,
        stale: bool,
    ) -> Result<Self, ServiceError> {
        let read = context.read_permitted(permit, stale).await?;
        context.check_unlimited(permit)?;
        let place = Arc::clone(&context.exports).try_acquire_owned();
        let place = place.map_err(|_| ServiceError::TooManyExports)?;
        let roles = context.roles_of(permit.actor(), permit.caller().roles())?;
        let with_audit = Right::ReadAudit.roles().iter().any(|role| roles.contains(role));
        if with_audit && !stale {
            let detail = Text::free("detail", "all, for an export of reports")?;
            let body = CommandBody::AuditRead { detail };
            context.propose(permit, new_request_id(), body).await?;
        }
        let (now, cluster) = (context.now(), context.cluster());
        let begun = context.scan(move |view| begin(view, now, cluster, read.age));
        let (mut rest, exporter, first) = begun.await?;
        rest.truncate(if with_audit { 2 } else { 1 });
        Ok(Self { context, rest, exporter: Arc::new(exporter), _place: place, first })
    }

    /// The next lines, possibly none; `None` at the end.
    ///
    /// # Errors
    /// If the local store fails, or so much was written meanwhile that the state of the beginning is not kept any longer.
    pub async fn next_lines(&mut self) -> Result<Option<Vec<ExportLine>>, ServiceError> {
        if !self.first.is_empty() {
            return Ok(Some(std::mem::take(&mut self.first)));
        }
        if self.rest.is_empty() {
            return Ok(None);
        }
        let (mut rest, exporter) = (self.rest.remove(0), Arc::clone(&self.exporter));
        let read = self.context.scan(move |_| {
            let (mut lines, mut read) = (Vec::new(), 0);
            for record in rest.by_ref().take(RECORDS) {
                read += 1;
                let (table, (key, value)) = record?;
                let exported = query::exported(table, &key, &value)?;
                lines.extend(exported.iter().flat_map(|record| exporter.lines(record)));
            }
            Ok((lines, (read == RECORDS).then_some(rest)))
        });
        let (lines, rest) = read.await?;
        self.rest.splice(0..0, rest);
        Ok(Some(lines))
    }
}

/// Reads first what devices are judged by, which comes after them.
fn begin(
    view: &View,
    now: Timestamp,
    cluster: ClusterId,
    age: std::time::Duration,
) -> Result<(Vec<Frozen>, Exporter, Vec<ExportLine>), StoreError> {
    let [all, audit, rules] = view.freeze_parts([
        (Table::Meta, Some(Table::Keys)),
        (Table::Audit, Some(Table::Audit)),
        (Table::Enrolments, None),
    ])?;
    let (mut exporter, mut lines) = (Exporter::new(now), Vec::new());
    for record in rules {
        let (table, (key, value)) = record?;
        if let Some(record) = query::exported(table, &key, &value)? {
            lines.extend(exporter.learn(record));
        }
    }
    let position = all.heads().and_then(|heads| heads.position);
    let index = position.map_or(0, |position| position.index);
    lines.insert(0, exporter.begin(cluster, index, age)?);
    Ok((vec![all, audit], exporter, lines))
}
