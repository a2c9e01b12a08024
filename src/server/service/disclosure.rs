//! The limits on disclosures: approvals by a second person, the policy, and mass recovery. The rules are those of apply; nothing
//! here decides anything.

use holdfast_auth::Permit;
use holdfast_core::domain::{ApprovalId, Reach, RequestId, Timestamp, limits};
use holdfast_state::{
    Approval, CommandBody, DecideApproval, MassRecovery, PolicyRecord, Position, Store, StoreError,
    query,
};

use super::context::new_request_id;
use super::{Context, ServiceError};

/// What bounds disclosures now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DisclosureStatus {
    /// The policy in force.
    pub policy: PolicyRecord,
    /// The mass recovery that was proposed last.
    pub mass_recovery: Option<MassRecovery>,
    /// The time: that of the state, or this node's if it is later, since the state's stands still while nothing is written.
    pub time: Timestamp,
}

impl Context {
    /// Approves or refuses a request; answers until when the approval may be used, if it is one.
    ///
    /// # Errors
    /// If it was refused, or nobody knows whether it was done.
    pub async fn decide_approval(
        &self,
        permit: &Permit,
        request_id: RequestId,
        decide: DecideApproval,
    ) -> Result<(Option<Timestamp>, Position), ServiceError> {
        let (id, approve) = (decide.approval, decide.approve);
        let body = CommandBody::DecideApproval(decide);
        let done = self.change(permit, request_id, body).await?;
        self.wait_applied(done.position).await?;
        // It may be over and gone by the time of a late retry.
        let found = query::approval(self.consensus().view(), id)?;
        let until = found.filter(|_| approve).map(|approval| approval.expires_at);
        Ok((until, done.position))
    }

    /// At most `limit` requests for approval that the caller's grants reach, in the order of their numbers; the first, or those
    /// after `after`.
    ///
    /// # Errors
    /// If no quorum answers.
    pub async fn approvals(
        &self,
        permit: &Permit,
        after: Option<ApprovalId>,
        limit: usize,
    ) -> Result<Vec<Approval>, ServiceError> {
        self.read_permitted(permit, false).await?;
        let reach = self.reach(permit)?;
        self.scan(move |view| reached(view, after, limit, &reach)).await
    }

    /// The policy in force, and the mass recovery that was proposed last. Groups outside the
    /// caller's grants are left out of the policy.
    ///
    /// # Errors
    /// If no quorum answers.
    pub async fn disclosure_status(
        &self,
        permit: &Permit,
    ) -> Result<DisclosureStatus, ServiceError> {
        self.read_permitted(permit, false).await?;
        let view = self.consensus().view();
        let record = query::disclosure_policy(view)?.ok_or(ServiceError::NotInitialised)?;
        Ok(DisclosureStatus {
            policy: PolicyRecord { policy: record.policy.within(&self.reach(permit)?), ..record },
            mass_recovery: query::mass_recovery(view)?,
            time: self.now().max(self.heads()?.time),
        })
    }

    /// Confirms a mass recovery; answers until when quotas are lifted.
    ///
    /// # Errors
    /// If it was refused, or nobody knows whether it was done.
    pub async fn confirm_mass_recovery(
        &self,
        permit: &Permit,
        request_id: RequestId,
        number: u64,
    ) -> Result<(Timestamp, Position), ServiceError> {
        let body = CommandBody::ConfirmMassRecovery(number);
        let done = self.change(permit, request_id, body).await?;
        self.wait_applied(done.position).await?;
        let until = self.heads()?.mass_recovery_until;
        tracing::warn!(number, "disclosure quotas are lifted");
        Ok((until, done.position))
    }

    /// Proposes to apply the pending changes whose delay has passed, if there are any and this
    /// node is the leader.
    ///
    /// # Errors
    /// If the local store fails, or no quorum commits the command: call again.
    pub async fn apply_due_changes(&self) -> Result<(), ServiceError> {
        if !self.consensus().leads() {
            return Ok(());
        }
        let oldest = query::pending_changes(self.consensus().view(), 0, 1)?.pop();
        if oldest.is_some_and(|change| change.effective_at() <= self.now()) {
            self.propose_as(self.own(), new_request_id(), CommandBody::ApplyDueChanges).await?;
        }
        Ok(())
    }
}

/// Requests for approval of devices that are in reach. All that are kept are looked at: there are never more than a page holds.
fn reached(
    view: &impl Store,
    after: Option<ApprovalId>,
    limit: usize,
    reach: &Reach,
) -> Result<Vec<Approval>, StoreError> {
    let most = usize::try_from(limits::APPROVALS).unwrap_or(usize::MAX);
    let mut found = Vec::new();
    for approval in query::approvals(view, after, most)? {
        if found.len() < limit && query::covers_key(view, reach, approval.key)? {
            found.push(approval);
        }
    }
    Ok(found)
}
