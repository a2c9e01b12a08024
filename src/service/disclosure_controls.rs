//! Limits on disclosures: approval by a second person, the disclosure policy, and mass recovery.
//! The state machine enforces the rules; this module decides nothing.

use holdfast_auth::Permit;
use holdfast_core::domain::{ApprovalId, DeviceScope, RequestId, Timestamp, limits};
use holdfast_state::{
    Approval, CommandBody, DecideApproval, Mark, MassRecovery, PolicyRecord, Position, Store,
    StoreError, query,
};

use super::context::new_request_id;
use super::{Context, ServiceError};

/// The limits that currently apply to disclosures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DisclosureStatus {
    /// The disclosure policy in force, without the groups outside the caller's grants.
    pub policy: PolicyRecord,
    /// The most recently proposed mass recovery, if there is one.
    pub mass_recovery: Option<MassRecovery>,
    /// The current time: the later of the state's time and this node's clock. The state's time does
    /// not advance while nothing is written.
    pub time: Timestamp,
}

impl Context {
    /// Approves or denies a request to disclose a key under dual control. Returns the approval's
    /// expiry time (`None` if denied or already removed) and the log position.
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
        // By the time of a late retry, the approval may have expired and been removed.
        let found = query::approval(self.consensus().state_store(), id)?;
        let until = found.filter(|_| approve).map(|approval| approval.expires_at);
        Ok((until, done.position))
    }

    /// Lists at most `limit` approval requests in the caller's scope, ordered by number and
    /// starting after `after`, each with the lost mark that applies to its key.
    pub async fn approvals(
        &self,
        permit: &Permit,
        after: Option<ApprovalId>,
        limit: usize,
    ) -> Result<Vec<(Approval, Option<Mark>, holdfast_core::domain::Text)>, ServiceError> {
        self.read_permitted(permit, false).await?;
        let scope = self.scope(permit)?;
        self.scan(move |view| approvals_in_scope(view, after, limit, &scope)).await
    }

    /// Returns the disclosure policy in force and the most recently proposed mass recovery. Groups
    /// outside the caller's grants are omitted from the policy.
    pub async fn disclosure_status(
        &self,
        permit: &Permit,
    ) -> Result<DisclosureStatus, ServiceError> {
        self.read_permitted(permit, false).await?;
        let view = self.consensus().state_store();
        let record = query::disclosure_policy(view)?.ok_or(ServiceError::NotInitialised)?;
        Ok(DisclosureStatus {
            policy: PolicyRecord { policy: record.policy.within(&self.scope(permit)?), ..record },
            mass_recovery: query::mass_recovery(view)?,
            time: self.cluster_time(),
        })
    }

    /// Confirms a mass recovery, and returns the time until which quotas are lifted.
    pub async fn confirm_mass_recovery(
        &self,
        permit: &Permit,
        request_id: RequestId,
        number: u64,
    ) -> Result<(Timestamp, Position), ServiceError> {
        let body = CommandBody::ConfirmMassRecovery(number);
        let done = self.change(permit, request_id, body).await?;
        self.wait_applied(done.position).await?;
        let until = self.state_meta()?.mass_recovery_until;
        tracing::warn!(number, event = "disclosure.quotas_lifted", "disclosure quotas are lifted");
        Ok((until, done.position))
    }

    /// Proposes to apply the pending changes whose delay has passed, if there are any and this node
    /// is the leader.
    ///
    /// # Errors
    /// The caller should retry after a failure.
    pub async fn apply_due_changes(&self) -> Result<(), ServiceError> {
        if !self.consensus().is_leader() {
            return Ok(());
        }
        let oldest = query::pending_changes(self.consensus().state_store(), 0, 1)?.pop();
        if oldest.is_some_and(|change| change.is_due(&self.consensus().current_meta())) {
            self.propose_as(self.node_proposer(), new_request_id(), CommandBody::ApplyDueChanges)
                .await?;
        }
        Ok(())
    }
}

/// Returns the approval requests for devices in `scope`. Scans all stored requests, which never
/// exceed one page.
fn approvals_in_scope(
    view: &impl Store,
    after: Option<ApprovalId>,
    limit: usize,
    scope: &DeviceScope,
) -> Result<Vec<(Approval, Option<Mark>, holdfast_core::domain::Text)>, StoreError> {
    let max_scanned = usize::try_from(limits::MAX_APPROVALS).unwrap_or(usize::MAX);
    let mut found = Vec::new();
    for approval in query::approvals(view, after, max_scanned)? {
        if found.len() < limit && query::covers_key(view, scope, approval.key)? {
            let lost = query::lost_mark(view, approval.key)?;
            let key = query::key(view, approval.key.protector, approval.key.version)?;
            let host_name = key.map(|key| key.summary.host_name).unwrap_or_default();
            found.push((approval, lost, host_name));
        }
    }
    Ok(found)
}
