//! Grants and the deny-list.

use holdfast_core::domain::{DenialSubject, DeviceScope, OperatorName, Role};
use holdfast_proto::v1;
use holdfast_proto::v1::admin_service_client::AdminServiceClient;

use super::error::ClientError;
use super::pages::{self, PAGE_SIZE};
use super::wire;
use super::{Client, new_request_id};

impl Client {
    /// Grants a user a role for all devices. Returns whether the grant changed.
    pub async fn grant(&self, operator: &OperatorName, role: Role) -> Result<bool, ClientError> {
        self.grant_for(operator, role, &DeviceScope::ALL).await
    }

    /// Grants a user a role within a scope of devices, replacing the scope of any earlier grant of
    /// that role. Returns whether the grant changed.
    ///
    /// # Errors
    /// Fails if the role cannot be limited to devices.
    pub async fn grant_for(
        &self,
        operator: &OperatorName,
        role: Role,
        reach: &DeviceScope,
    ) -> Result<bool, ClientError> {
        let message = v1::GrantRoleRequest {
            request_id: new_request_id(),
            operator: operator.to_string(),
            role: wire::role(role).into(),
            groups: reach.groups().map(ToString::to_string).collect(),
        };
        let answer = self
            .call(&message, |channel, request| async move {
                AdminServiceClient::new(channel).grant_role(request).await
            })
            .await?;
        Ok(answer.changed)
    }

    /// Revokes a role. Returns whether the user had the role.
    ///
    /// # Errors
    /// Fails if the grant is the last administrator's.
    pub async fn revoke(&self, operator: &OperatorName, role: Role) -> Result<bool, ClientError> {
        let message = v1::RevokeRoleRequest {
            request_id: new_request_id(),
            operator: operator.to_string(),
            role: wire::role(role).into(),
        };
        let answer = self
            .call(&message, |channel, request| async move {
                AdminServiceClient::new(channel).revoke_role(request).await
            })
            .await?;
        Ok(answer.changed)
    }

    /// Returns all role grants, following pagination.
    pub async fn grants(&self) -> Result<Vec<v1::Grant>, ClientError> {
        pages::all(|page_token| async move {
            let message = v1::ListGrantsRequest { page_size: PAGE_SIZE, page_token };
            let page = self.read(&message, |channel, request| async move {
                AdminServiceClient::new(channel).list_grants(request).await
            });
            let page = page.await?;
            Ok((page.grants, page.next_page_token))
        })
        .await
    }

    /// Confirms that the deny-list entries, role revocations and seals that a restore undid have
    /// been repeated. Returns whether the confirmation was still outstanding.
    pub async fn confirm_restore(&self) -> Result<bool, ClientError> {
        let message = v1::ConfirmRestoreRequest { request_id: new_request_id() };
        let answer = self
            .call(&message, |channel, request| async move {
                AdminServiceClient::new(channel).confirm_restore(request).await
            })
            .await?;
        Ok(answer.changed)
    }

    /// Adds an identity or a certificate to the deny-list. Returns whether the entry is new.
    ///
    /// # Errors
    /// Fails if no administrator or no quorum would be left.
    pub async fn deny(&self, subject: &DenialSubject, reason: &str) -> Result<bool, ClientError> {
        let message = v1::DenyCertificateRequest {
            request_id: new_request_id(),
            subject: subject.to_string(),
            reason: reason.to_owned(),
        };
        let answer = self
            .call(&message, |channel, request| async move {
                AdminServiceClient::new(channel).deny_certificate(request).await
            })
            .await?;
        Ok(answer.changed)
    }

    /// Removes an identity or a certificate from the deny-list. Returns whether it was listed.
    pub async fn allow(&self, subject: &DenialSubject) -> Result<bool, ClientError> {
        let message = v1::AllowCertificateRequest {
            request_id: new_request_id(),
            subject: subject.to_string(),
        };
        let answer = self
            .call(&message, |channel, request| async move {
                AdminServiceClient::new(channel).allow_certificate(request).await
            })
            .await?;
        Ok(answer.changed)
    }

    /// Returns the whole deny-list, following pagination.
    pub async fn denials(&self) -> Result<Vec<v1::Denial>, ClientError> {
        pages::all(|page_token| async move {
            let message = v1::ListDenialsRequest { page_size: PAGE_SIZE, page_token };
            let page = self.read(&message, |channel, request| async move {
                AdminServiceClient::new(channel).list_denials(request).await
            });
            let page = page.await?;
            Ok((page.denials, page.next_page_token))
        })
        .await
    }
}
