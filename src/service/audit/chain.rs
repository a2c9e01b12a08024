//! Checks that this node's audit log is consistent with previously signed checkpoints.
//!
//! A node only signs what it has applied, and applied entries are committed. Every later audit log
//! of the cluster must therefore contain the signed record with the same hash. A log without that
//! record was rewritten or rolled back on enough servers for Raft to accept the result. No server
//! can repair that. Each server can only report it, and refuse to decrypt any key, because the
//! disclosure would be recorded in a log that cannot be trusted.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use holdfast_core::domain::{AuditPosition, AuditRecord, limits};
use holdfast_state::{StoreError, Table, query};

use crate::{Context, ServiceError};

/// The result of checking the audit log for an externally known record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordPresence {
    /// The audit log contains the expected record, with the same hash.
    Yes,
    /// Undecided: the local audit log ends before the expected record, and without a quorum this
    /// node cannot tell whether the other nodes' logs are longer.
    NotYet,
    /// The expected record was archived and dropped, so only the archives can confirm it.
    Archived,
    /// The audit log does not contain the expected record: it was rewritten or truncated.
    No(ChainMismatch),
}

/// How the audit log differs from an externally known record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChainMismatch {
    /// The audit record with the expected sequence number has a different hash, so the log was
    /// rewritten.
    #[error("that record has another hash here: the chain was rewritten at it or before it")]
    DifferentHash,
    /// The expected record is marked as archived, although no retention period is that short.
    #[error("that record is marked as archived, but it is too recent for that")]
    ArchivedEarly,
    /// The audit log ends before the expected record on a majority of the servers.
    #[error("the chain ends at record {ends}: the records after it are gone")]
    Truncated {
        /// Sequence number of the last record in the truncated audit log.
        ends: u64,
    },
}

/// Maximum number of audit records, appended while a command was being proposed, that are searched
/// for that command's record.
const MAX_CONCURRENT_RECORDS: usize = 100_000;

/// Maximum number of audit records of a disclosure's log entry: one for each key, and one for each
/// scheduled deletion that it cancels.
const MAX_ENTRY_RECORDS: usize = limits::MAX_BOOT_KEYS + limits::MAX_MERGED_DEVICES;

/// Tracks whether this node's audit log conflicts with a signed checkpoint. A conflict is never
/// cleared, because only an operator can determine what happened.
#[derive(Debug, Default)]
pub(crate) struct ChainConflict {
    reason: OnceLock<String>,
    /// Number of checkpoint destinations whose newest checkpoint has not been compared with the
    /// audit log since startup.
    pending_comparisons: AtomicUsize,
}

impl Context {
    /// Checks whether the audit log has the record at `position`. If the local log is too short,
    /// retries after a linearizable read.
    pub async fn chain_contains(
        &self,
        position: AuditPosition,
    ) -> Result<RecordPresence, ServiceError> {
        if let Some(presence) = self.has_record(position)? {
            return Ok(presence);
        }

        match self.read_barrier().await {
            Ok(_) => {}
            Err(error @ ServiceError::Store(_)) => return Err(error),
            // Without a quorum there is no proof that the other nodes' logs are not longer.
            Err(_) => return Ok(RecordPresence::NotYet),
        }

        let ends = self.state_meta()?.audit.sequence;
        Ok(self
            .has_record(position)?
            .unwrap_or(RecordPresence::No(ChainMismatch::Truncated { ends })))
    }

    /// Checks the local audit log for `position`. Returns `None` if the log is too short.
    fn has_record(&self, position: AuditPosition) -> Result<Option<RecordPresence>, StoreError> {
        let AuditPosition { sequence, hash } = position;
        let view = self.consensus().state_store();
        if holdfast_state::StateMeta::load(view)?.audit.sequence < sequence {
            return Ok(None);
        }

        let records = query::audit_records(view, sequence, sequence, 1)?;
        let start = holdfast_state::StateMeta::load(view)?.audit_start();
        let has_same_hash = match records.first() {
            Some(record) => record.hash() == hash,
            None if sequence == start.sequence => start.hash == hash,
            None if sequence < start.sequence => return Ok(Some(RecordPresence::Archived)),
            None => {
                let problem = format!("record {sequence} is missing");
                return Err(StoreError::Corrupt { table: Table::Audit, problem });
            }
        };

        if has_same_hash {
            Ok(Some(RecordPresence::Yes))
        } else {
            Ok(Some(RecordPresence::No(ChainMismatch::DifferentHash)))
        }
    }

    /// Verifies the audit record of a just-proposed command that releases a secret. So far only the
    /// leader has claimed that the record exists, and the leader could be an attacker with a stolen
    /// node key. The record must therefore be in this node's own audit log, after sequence number
    /// `before`.
    ///
    /// # Errors
    /// Returns [`ServiceError::Integrity`] if it is not.
    pub(crate) fn check_recorded(
        &self,
        before: u64,
        claimed: AuditPosition,
        is_expected: impl FnOnce(&AuditRecord) -> bool,
    ) -> Result<(), ServiceError> {
        let AuditPosition { sequence, hash } = claimed;
        let record =
            query::audit_records(self.consensus().state_store(), sequence, sequence, 1)?.pop();
        if let Some(record) = record
            && sequence > before
            && record.hash() == hash
            && is_expected(&record)
        {
            return Ok(());
        }
        Err(not_recorded())
    }

    /// Returns the records of the log entry whose last record is `claimed`, after verifying that
    /// record as [`Self::check_recorded`] does.
    pub(crate) fn records_of_entry(
        &self,
        before: u64,
        claimed: AuditPosition,
    ) -> Result<Vec<AuditRecord>, ServiceError> {
        self.check_recorded(before, claimed, |_| true)?;

        let earlier = claimed.sequence.saturating_sub(MAX_ENTRY_RECORDS as u64).max(before);
        let mut records = Vec::<AuditRecord>::new();
        // Search backwards from the entry's last record, and stop at the first record of another
        // entry. A forward search would be slow, because under load most records belong to other
        // entries.
        for sequence in (earlier.saturating_add(1)..=claimed.sequence).rev() {
            let record =
                query::audit_records(self.consensus().state_store(), sequence, sequence, 1)?.pop();
            let Some(record) = record else { break };
            if records.first().is_some_and(|last| last.log_index != record.log_index) {
                break;
            }
            records.push(record);
        }

        records.reverse();
        Ok(records)
    }

    /// Verifies that this node's own audit log has an expected record after sequence number
    /// `before`. Unlike [`Self::check_recorded`], it searches for the record: the command is
    /// audited only once however often it is proposed, so the response may refer to a later record.
    pub(crate) fn check_recorded_since(
        &self,
        before: u64,
        is_expected: impl Fn(&AuditRecord) -> bool,
    ) -> Result<(), ServiceError> {
        let head = self.state_meta()?.audit.sequence;
        let view = self.consensus().state_store();
        let records =
            query::audit_records(view, before.saturating_add(1), head, MAX_CONCURRENT_RECORDS)?;
        if records.iter().any(is_expected) { Ok(()) } else { Err(not_recorded()) }
    }

    /// Blocks key decryption until [`Context::chain_compared`] is called, because a checkpoint from
    /// before startup has yet to be compared. This costs no availability: only an unreachable
    /// quorum can delay the comparison, and no key is decrypted without a quorum anyway.
    pub fn expect_comparison(&self) {
        self.chain.pending_comparisons.fetch_add(1, Ordering::Release);
    }

    /// Marks one pending checkpoint comparison as successful: the audit log contains the
    /// checkpoint's record. Key decryption is unblocked once none is pending.
    pub fn chain_compared(&self) {
        self.chain.pending_comparisons.fetch_sub(1, Ordering::Release);
    }

    /// Returns true if a checkpoint from before startup has yet to be compared with the audit log.
    pub fn is_comparing_checkpoints(&self) -> bool {
        self.chain.pending_comparisons.load(Ordering::Acquire) > 0
    }

    /// Records that the audit log conflicts with a signed checkpoint, and why. Returns true on the
    /// first call.
    pub fn report_chain_conflict(&self, reason: String) -> bool {
        self.chain.reason.set(reason).is_ok()
    }

    /// Returns the reason why the audit log conflicts with a signed checkpoint, if a conflict is
    /// known.
    pub fn chain_conflict(&self) -> Option<&str> {
        self.chain.reason.get().map(String::as_str)
    }

    /// Checks that the audit log can be trusted, which is required before any key is decrypted.
    ///
    /// # Errors
    /// Returns [`ServiceError::ChainConflict`] if the log conflicts with a checkpoint, or
    /// [`ServiceError::CatchingUp`] if a comparison is still pending.
    pub(crate) fn check_chain(&self) -> Result<(), ServiceError> {
        match self.chain_conflict() {
            Some(reason) => Err(ServiceError::ChainConflict(reason.to_owned())),
            None if self.is_comparing_checkpoints() => Err(ServiceError::CatchingUp),
            None => Ok(()),
        }
    }
}

pub(crate) fn not_recorded() -> ServiceError {
    let problem = "the leader reported that the request was audited, but this node's audit log \
         has no such record";
    ServiceError::Integrity(problem.to_owned())
}
