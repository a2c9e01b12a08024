//! Limits on disclosures: approval by a second person, the disclosure policy, and mass recovery.
//! The state machine enforces the rules; this module decides nothing.

pub(crate) mod inbox;

use holdfast_auth::Permit;
use holdfast_core::domain::{ApprovalId, DeviceScope, Mode, RequestId, Text, Timestamp, limits};
use holdfast_state::{
    Approval, CommandBody, DecideApproval, Mark, MassRecovery, NamedKey, PolicyRecord, Position,
    Store, StoreError, query,
};

use super::context::new_request_id;
use super::{Context, ServiceError};

/// The limits that currently apply to disclosures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DisclosureStatus {
    /// The disclosure policy in force.
    pub policy: PolicyRecord,
    /// The most recent mass recovery, if there is one.
    pub mass_recovery: Option<MassRecovery>,
    /// The current time: the later of the state's time and this node's clock. The state's time does
    /// not advance while nothing is written.
    pub time: Timestamp,
    pub mode: Mode,
    /// Whether two administrators have a certificate, and so can act without the login provider.
    pub has_two_administrators: bool,
}

/// An approval request, with the facts that an approver needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedApproval {
    pub approval: Approval,
    /// The lost mark that applies to the keys, if any.
    pub lost: Option<Mark>,
    /// The host name that the device of the keys last reported.
    pub host_name: Text,
    /// The keys to which the approval applies, in boot order.
    pub keys: Vec<NamedKey>,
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
        let id = decide.approval;
        let approve = decide.approve;
        let body = CommandBody::DecideApproval(decide);
        let change = self.change(permit, request_id, body).await?;
        self.wait_applied(change.position).await?;

        // By the time of a late retry, the approval may have expired and been removed.
        let stored = query::approval(self.consensus().state_store(), id)?;
        let until = match stored {
            Some(approval) if approve => Some(approval.expires_at),
            Some(_) | None => None,
        };
        Ok((until, change.position))
    }

    /// Lists at most `limit` approval requests in the caller's scope, ordered by number and
    /// starting after `after`.
    pub async fn approvals(
        &self,
        permit: &Permit,
        after: Option<ApprovalId>,
        limit: usize,
    ) -> Result<Vec<ListedApproval>, ServiceError> {
        self.read_barrier_permitted(permit).await?;
        let scope = self.scope(permit)?;
        self.scan(move |view| approvals_in_scope(view, after, limit, &scope)).await
    }

    /// Returns the disclosure policy in force and the most recent mass recovery.
    pub async fn disclosure_status(
        &self,
        permit: &Permit,
    ) -> Result<DisclosureStatus, ServiceError> {
        self.read_barrier_permitted(permit).await?;

        let view = self.consensus().state_store();
        let record = query::disclosure_policy(view)?.ok_or(ServiceError::NotInitialised)?;
        Ok(DisclosureStatus {
            policy: record,
            mass_recovery: query::mass_recovery(view)?,
            time: self.cluster_time(),
            mode: self.state_meta()?.mode,
            has_two_administrators: self.scan(query::has_two_administrators).await?,
        })
    }

    /// Proposes to apply or discard the pending changes that are due, if there are any and this
    /// node is the leader.
    ///
    /// # Errors
    /// The caller should retry after a failure.
    pub async fn apply_due_changes(&self) -> Result<(), ServiceError> {
        if !self.consensus().is_leader() {
            return Ok(());
        }

        let store = self.consensus().state_store();
        let meta = self.consensus().current_meta();
        let pending = query::pending_changes(store, 0, limits::MAX_PENDING_CHANGES)?;
        if pending.iter().any(|change| change.is_due(&meta)) {
            self.propose_as(self.node_proposer(), new_request_id(), CommandBody::ApplyDueChanges)
                .await?;
        }
        Ok(())
    }
}

/// Returns the approval requests whose keys are all in `scope`. Scans all stored requests, which
/// never exceed one page.
fn approvals_in_scope(
    view: &impl Store,
    after: Option<ApprovalId>,
    limit: usize,
    scope: &DeviceScope,
) -> Result<Vec<ListedApproval>, StoreError> {
    let max_scanned = usize::try_from(limits::MAX_APPROVALS).unwrap_or(usize::MAX);
    let mut approvals = Vec::new();
    for approval in query::approvals(view, after, max_scanned)? {
        let mut is_listed = approvals.len() < limit;
        for key_ref in approval.keys() {
            is_listed = is_listed && query::covers_key(view, scope, key_ref)?;
        }
        if !is_listed {
            continue;
        }

        let mut summaries = Vec::new();
        for key_ref in approval.keys() {
            if let Some(key) = query::key(view, key_ref.protector, key_ref.version)? {
                summaries.push((key_ref, key.summary));
            }
        }

        let host_name = summaries.first().map(|(_, key)| key.host_name.clone()).unwrap_or_default();
        summaries.sort_by_key(|(_, key)| key.boot_order);
        let keys = summaries
            .into_iter()
            .map(|(key, summary)| NamedKey { key, mount_point: summary.mount_point })
            .collect();

        let lost = query::lost_mark(view, approval.keys())?;
        approvals.push(ListedApproval { approval, lost, host_name, keys });
    }

    Ok(approvals)
}
