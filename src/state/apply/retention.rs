//! The steps of retention that the leader proposes, and the dropping of archived audit records.

mod deletion;
mod erasure;
mod removal;
mod user_erasure;

use holdfast_core::domain::{AuditAction, AuditOutcome};

use super::{Batch, Context, RuleResult, require_node};
use crate::query::droppable_prefix_from;
use crate::records::keys;
use crate::{Accepted, ArchivedAudit, AuditArchive, Rejection, RetentionStep, Table};

impl Batch<'_> {
    /// Carries out one step of retention. Every step is idempotent, so none is remembered.
    pub(super) fn retention_step(
        &mut self,
        context: &Context<'_>,
        step: &RetentionStep,
    ) -> RuleResult<Accepted> {
        require_node(context)?;
        // Delete nothing while a restore is unconfirmed. The restore may have undone legal holds
        // and changes of the retention settings.
        if let Some(restored) = self.meta.unconfirmed_restore() {
            return Err(Rejection::RestoreUnconfirmed(restored.state_time).into());
        }

        let changed = match step {
            RetentionStep::CountDay => self.count_waiting_day(),
            RetentionStep::AdvanceDeletion(id) => self.advance_deletion(context, *id)?,
            RetentionStep::DropAudit(archive) => self.drop_audit(context, archive)?,
        };
        Ok(Accepted::Done { changed })
    }

    /// Drops the audit records that an archive holds, and keeps the hash of the last one. Returns
    /// false if they were dropped before.
    fn drop_audit(&mut self, context: &Context<'_>, archive: &AuditArchive) -> RuleResult<bool> {
        let start = self.meta.audit_start();
        if archive.last == start {
            return Ok(false);
        }

        let now = context.command.time;
        let prefix = droppable_prefix_from(&self.txn, &self.meta, &archive.feeds, now)?;
        let last = prefix
            .records
            .iter()
            .find(|record| record.sequence == archive.last.sequence)
            .filter(|last| last.head() == archive.last && archive.first == start.sequence + 1)
            .ok_or(Rejection::ArchiveNotDroppable)?;

        for sequence in archive.first..=last.sequence {
            self.txn.remove(Table::Audit, &keys::sequence(sequence))?;
        }
        let key = keys::archive_file(archive.file.name.as_str());
        self.txn.put(Table::Controls, &key, crate::codec::encode(&archive.file))?;
        self.meta.archived = Some(ArchivedAudit { last: archive.last });

        let audit_fields = context.command.body.audit_fields();
        self.record(context, AuditAction::AuditArchive, AuditOutcome::Ok, audit_fields);
        Ok(true)
    }
}
