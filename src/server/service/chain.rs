//! Whether the audit chain of this node is the one that was signed before.
//!
//! What a node signs it has applied, and what is applied is committed: every later chain of the cluster has that record, with
//! that hash. A chain without it was rewritten, or put back to an older state, on so many servers that the consensus takes it for
//! its own. No server can mend that; what each can do is to say it, and to open no key whose record would stand in such a
//! chain.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use holdfast_core::domain::{AuditPosition, AuditRecord};
use holdfast_state::{StoreError, Table, query};

use super::{Context, ServiceError};

/// Whether a chain has a record that is known from elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contained {
    /// It has.
    Yes,
    /// This node does not reach that far, and has no proof that nobody does.
    NotYet,
    /// It has not.
    No(Missing),
}

/// What a chain has in the place of a record that is known from elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Missing {
    /// The record is another one.
    #[error("that record has another hash here: the chain was rewritten at it or before it")]
    Another,
    /// The chain ends before, on a majority of the servers.
    #[error("the chain ends at record {ends}: the records after it are gone")]
    Beyond {
        /// Its last record.
        ends: u64,
    },
}

/// Most records among which one is looked for: what is recorded meanwhile.
const MEANWHILE: usize = 100_000;

/// Notes that the chain of this node is not the one that was signed before. Once set it stays: only a person can tell what
/// happened.
#[derive(Debug, Default)]
pub(super) struct ChainConflict {
    why: OnceLock<String>,
    /// Places whose newest checkpoint the chain was not held against yet since the start.
    open: AtomicUsize,
}

impl Context {
    /// Whether the chain has this record. If it does not reach so far here, a quorum is asked.
    ///
    /// # Errors
    /// If the local store fails.
    pub async fn chain_contains(&self, known: AuditPosition) -> Result<Contained, ServiceError> {
        if let Some(found) = self.has_record(known)? {
            return Ok(found);
        }
        match self.read(false).await {
            Ok(_) => {}
            Err(error @ ServiceError::Store(_)) => return Err(error),
            // No proof that the others don't reach further.
            Err(_) => return Ok(Contained::NotYet),
        }
        let ends = self.heads()?.audit.sequence;
        Ok(self.has_record(known)?.unwrap_or(Contained::No(Missing::Beyond { ends })))
    }

    /// `None` if the chain does not reach so far here.
    fn has_record(&self, known: AuditPosition) -> Result<Option<Contained>, StoreError> {
        let AuditPosition { sequence, hash } = known;
        let view = self.consensus().view();
        if holdfast_state::Heads::load(view)?.audit.sequence < sequence {
            return Ok(None);
        }
        let found = query::audit_records(view, sequence, sequence, 1)?;
        let Some(record) = found.first() else {
            let what = format!("record {sequence} is missing");
            return Err(StoreError::Corrupt { table: Table::Audit, what });
        };
        let same = record.hash() == hash;
        Ok(Some(if same { Contained::Yes } else { Contained::No(Missing::Another) }))
    }

    /// Checks what was just proposed for its record, which opens something. So far it is only the leader that says so, and that may be a
    /// thief with the key of a node: the record has to stand in this node's own chain, after the last one that was there `before`.
    ///
    /// # Errors
    /// [`ServiceError::Integrity`] if it does not.
    pub(super) fn check_recorded(
        &self,
        before: u64,
        claimed: AuditPosition,
        is_it: impl FnOnce(&AuditRecord) -> bool,
    ) -> Result<(), ServiceError> {
        let AuditPosition { sequence, hash } = claimed;
        let found = query::audit_records(self.consensus().view(), sequence, sequence, 1)?.pop();
        if found.is_some_and(|found| sequence > before && found.hash() == hash && is_it(&found)) {
            return Ok(());
        }
        Err(not_recorded())
    }

    /// The same for what leaves one record however often it is proposed, so that the answer may name a later one.
    pub(super) fn check_recorded_since(
        &self,
        before: u64,
        is_it: impl Fn(&AuditRecord) -> bool,
    ) -> Result<(), ServiceError> {
        let head = self.heads()?.audit.sequence;
        let view = self.consensus().view();
        let records = query::audit_records(view, before.saturating_add(1), head, MEANWHILE)?;
        if records.iter().any(is_it) { Ok(()) } else { Err(not_recorded()) }
    }

    /// No key is opened before [`Context::chain_compared`]: somebody has a checkpoint from before the start. Only a quorum that does
    /// not answer keeps them from comparing, and without one no key is opened anyway.
    pub fn expect_comparison(&self) {
        self.chain.open.fetch_add(1, Ordering::Release);
    }

    /// The chain has the record of a checkpoint that was expected to be compared.
    pub fn chain_compared(&self) {
        self.chain.open.fetch_sub(1, Ordering::Release);
    }

    /// Notes that the chain is not the one that was signed before, and why; true the first time.
    pub fn report_chain_conflict(&self, why: String) -> bool {
        self.chain.why.set(why).is_ok()
    }

    /// Why the chain is not the one that was signed before, if that is known.
    pub fn chain_conflict(&self) -> Option<&str> {
        self.chain.why.get().map(String::as_str)
    }

    /// # Errors
    /// [`ServiceError::ChainConflict`] if no key may be opened here for want of a chain that can be believed;
    /// [`ServiceError::NoQuorumContact`] if that is not known yet.
    pub(super) fn check_chain(&self) -> Result<(), ServiceError> {
        match self.chain_conflict() {
            Some(why) => Err(ServiceError::ChainConflict(why.to_owned())),
            None if self.chain.open.load(Ordering::Acquire) > 0 => {
                Err(ServiceError::NoQuorumContact { age: Duration::MAX })
            }
            None => Ok(()),
        }
    }
}

fn not_recorded() -> ServiceError {
    let what =
        "the leader says that it was recorded, and this node's audit chain has no such record";
    ServiceError::Integrity(what.to_owned())
}
