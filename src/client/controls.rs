//! The limits on disclosures: approvals, the policy, mass recovery.

mod change;

use std::time::Duration;

use holdfast_core::domain::{
    ApprovalId, DisclosurePolicy, KeyVersion, ProtectorId, Reason, Text, User,
};
use holdfast_proto::v1;

use super::error::ClientError;
use super::pages::{self, PAGE_SIZE};
use super::{Client, new_request_id, wire};

/// A request for approval to disclose one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApprovalRequest {
    pub protector: ProtectorId,
    /// The version of the key to disclose; [`KeyVersion::NONE`] for the newest or an earlier
    /// import.
    pub version: KeyVersion,
    pub reason: Reason,
    /// The user who needs the key. Required for the help-desk role.
    pub user: Option<User>,
    /// The help-desk ticket number for the disclosure; may be empty.
    pub ticket: Text,
}

impl Client {
    /// Requests approval to disclose one key.
    ///
    /// # Errors
    /// Fails if the caller has too many open requests.
    pub async fn request_approval(
        &self,
        approval: &ApprovalRequest,
    ) -> Result<v1::RequestApprovalResponse, ClientError> {
        let message = v1::RequestApprovalRequest {
            request_id: new_request_id(),
            protector_id: approval.protector.to_string(),
            version: approval.version.get(),
            reason: Some(wire::reason(&approval.reason)),
            user: approval.user.as_ref().map(wire::user),
            ticket: approval.ticket.as_str().to_owned(),
        };
        self.call(message).await
    }

    /// Approves or denies another user's request to disclose a key. Returns the approval's expiry
    /// time, in milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// Fails if the caller is the requester, or the request was already decided or has expired.
    pub async fn decide_approval(
        &self,
        approval: ApprovalId,
        approve: bool,
        reason: &str,
    ) -> Result<u64, ClientError> {
        let message = v1::DecideApprovalRequest {
            only_if_waiting: false,
            request_id: new_request_id(),
            approval_id: approval.get(),
            approve,
            reason: reason.to_owned(),
        };
        Ok(self.call(message).await?.expires_at_ms)
    }

    /// Returns all retained requests for approval to disclose a key, following pagination.
    pub async fn approvals(&self) -> Result<Vec<v1::Approval>, ClientError> {
        pages::all(|page_token| async move {
            let message = v1::ListApprovalsRequest { page_size: PAGE_SIZE, page_token };
            let page = self.read(message).await?;
            Ok((page.approvals, page.next_page_token))
        })
        .await
    }

    /// Returns the current disclosure policy and whether quotas are lifted.
    pub async fn disclosure_status(&self) -> Result<v1::GetDisclosureStatusResponse, ClientError> {
        self.read(v1::GetDisclosureStatusRequest {}).await
    }

    /// Sets the disclosure policy, replacing revision `revision`. Returns whether the policy
    /// changed.
    ///
    /// # Errors
    /// Fails if the policy was changed concurrently.
    pub async fn set_disclosure_policy(
        &self,
        revision: u64,
        policy: &DisclosurePolicy,
    ) -> Result<bool, ClientError> {
        let message = v1::SetDisclosurePolicyRequest {
            request_id: new_request_id(),
            revision,
            policy: Some(wire::disclosure_policy(policy)),
        };
        Ok(self.call(message).await?.changed)
    }

    /// Starts a mass recovery, which lifts the disclosure quotas for `duration`.
    pub async fn start_mass_recovery(
        &self,
        duration: Duration,
        reason: &str,
    ) -> Result<(), ClientError> {
        let message = v1::StartMassRecoveryRequest {
            request_id: new_request_id(),
            duration_ms: u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
            reason: reason.to_owned(),
        };
        self.call(message).await?;
        Ok(())
    }

    /// Ends a mass recovery early.
    pub async fn end_mass_recovery(&self, number: u64) -> Result<(), ClientError> {
        let message = v1::EndMassRecoveryRequest { request_id: new_request_id(), number };
        self.call(message).await?;
        Ok(())
    }
}
