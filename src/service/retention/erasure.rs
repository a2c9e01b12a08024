//! Use cases that erase a user's personal data.

use std::collections::BTreeMap;

use holdfast_auth::Permit;
use holdfast_core::domain::{AuditAction, RequestId};
use holdfast_state::query::ErasureCount;
use holdfast_state::{CommandBody, EraseUser, Erasure, ErasureStage, Rejection, query};

use crate::context::new_request_id;
use crate::{Changed, Context, ServiceError};

/// An erasure, and why it is not running if it has not finished.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErasureStatus {
    pub erasure: Erasure,
    /// Whether an earlier erasure has not finished.
    pub is_queued: bool,
    /// Whether the leader takes steps of the erasure. If it is neither running, queued nor
    /// finished, it waits for a destination of the audit log.
    pub is_running: bool,
}

impl Context {
    /// Requests the erasure of a user's personal data. The logins that have the user's account are
    /// added to the request, so that the approver sees them.
    ///
    /// # Errors
    /// Returns [`ServiceError::ChangePending`] for an accepted request. An unknown user is refused
    /// without an audit record, which would be the first record of that name.
    pub async fn erase_user(
        &self,
        permit: &Permit,
        request_id: RequestId,
        erase: EraseUser,
    ) -> Result<Changed, ServiceError> {
        let EraseUser { person: named, reason } = erase;
        let read = self.read_linearizable(permit, move |view| {
            let person = query::with_known_logins(view, named.clone())?;
            // A login that has the account is evidence enough that the account exists.
            let is_known = named.logins.is_empty() && !person.logins.is_empty();
            let known = if is_known { Ok(()) } else { query::check_person_is_known(view, &named)? };
            Ok(known.map(|()| person))
        });

        let erase = EraseUser { person: read.await??, reason };
        erase.check()?;
        self.change(permit, request_id, CommandBody::EraseUser(erase)).await
    }

    /// Counts, by action, the audit records that the pending erasure with the number `change`
    /// would change or keep.
    ///
    /// # Errors
    /// Fails with [`Rejection::UnknownChange`] unless that change is a pending erasure.
    pub async fn preview_erasure(
        &self,
        permit: &Permit,
        change: u64,
    ) -> Result<BTreeMap<AuditAction, ErasureCount>, ServiceError> {
        let read = self.read_linearizable(permit, move |view| {
            let next = query::pending_changes(view, change.saturating_sub(1), 1)?.pop();
            match next.filter(|next| next.id == change).map(|pending| pending.command.body) {
                Some(CommandBody::EraseUser(erase)) => {
                    query::preview_erasure(view, &erase.person).map(Some)
                }
                _ => Ok(None),
            }
        });
        Ok(read.await?.ok_or(Rejection::UnknownChange(change))?)
    }

    /// Returns the stored erasures, oldest first.
    pub async fn erasures(&self, permit: &Permit) -> Result<Vec<ErasureStatus>, ServiceError> {
        let read = self.read_linearizable(permit, |view| {
            Ok((query::due_erasure(view, &query::feeds(view)?)?, query::erasures(view)?))
        });
        let (due, erasures) = read.await?;

        let oldest = erasures.iter().find(|erasure| erasure.stage != ErasureStage::Finished);
        let due = due.map(|erasure| erasure.number);
        let oldest = oldest.map(|erasure| erasure.number);

        let status = |erasure: Erasure| ErasureStatus {
            is_queued: oldest.is_some_and(|oldest| oldest < erasure.number),
            is_running: due.is_some_and(|due| due <= erasure.number),
            erasure,
        };
        Ok(erasures.into_iter().map(status).collect())
    }

    /// Proposes the next step of an erasure, if one is due and this node is the leader. Returns
    /// whether a step was taken.
    ///
    /// # Errors
    /// The caller should retry after a failure.
    pub async fn continue_erasure(&self) -> Result<bool, ServiceError> {
        if !self.consensus().is_leader() {
            return Ok(false);
        }

        // No record is erased before it has arrived at every destination.
        let view = self.consensus().state_store();
        let feeds = query::feeds(view)?;
        if query::due_erasure(view, &feeds)?.is_none() {
            return Ok(false);
        }

        let body = CommandBody::ContinueErasure { feeds };
        self.propose_as(self.node_proposer(), new_request_id(), body).await.map(|_| true)
    }
}
