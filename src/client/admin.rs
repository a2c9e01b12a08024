//! Grants and the deny-list.

use holdfast_core::domain::{DenialSubject, OperatorName, Reach, Role};
use holdfast_proto::v1;
use holdfast_proto::v1::admin_service_client::AdminServiceClient;

use super::error::ClientError;
use super::pages::{self, PAGE};
use super::wire;
use super::{Client, new_request_id};

impl Client {
    /// Grants a role for all devices. Answers whether that was new.
    ///
    /// # Errors
    /// If the caller is no administrator, or no server answers.
    pub async fn grant(&self, operator: &OperatorName, role: Role) -> Result<bool, ClientError> {
        self.grant_for(operator, role, &Reach::ALL).await
    }

    /// Grants a role for some devices, in the place of whichever it was granted for before. Answers whether that was new.
    ///
    /// # Errors
    /// If the caller is no administrator, the role is not about devices, or no server answers.
    pub async fn grant_for(
        &self,
        operator: &OperatorName,
        role: Role,
        reach: &Reach,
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

    /// Takes a role away. Answers whether there was one.
    ///
    /// # Errors
    /// If the caller is no administrator, the grant is the last administrator's, or no server answers.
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

    /// All grants, page by page.
    ///
    /// # Errors
    /// If the caller may not read them, or no server answers.
    pub async fn grants(&self) -> Result<Vec<v1::Grant>, ClientError> {
        pages::all(|page_token| async move {
            let message = v1::ListGrantsRequest { page_size: PAGE, page_token };
            let page = self.read(&message, |channel, request| async move {
                AdminServiceClient::new(channel).list_grants(request).await
            });
            let page = page.await?;
            Ok((page.grants, page.next_page_token))
        })
        .await
    }

    /// Confirms that denials, revoked roles and seals were repeated, which a restore has undone. Answers whether that was still to be confirmed.
    ///
    /// # Errors
    /// If the caller is no administrator, or no server answers.
    pub async fn confirm_restore(&self) -> Result<bool, ClientError> {
        let message = v1::ConfirmRestoreRequest { request_id: new_request_id() };
        let answer = self
            .call(&message, |channel, request| async move {
                AdminServiceClient::new(channel).confirm_restore(request).await
            })
            .await?;
        Ok(answer.changed)
    }

    /// Denies an identity or a certificate. Answers whether it was not denied before.
    ///
    /// # Errors
    /// If the caller is no administrator, nobody or no quorum would be left, or no server answers.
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

    /// Allows an identity or a certificate again. Answers whether it was denied.
    ///
    /// # Errors
    /// If the caller is no administrator, or no server answers.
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

    /// The whole deny-list, page by page.
    ///
    /// # Errors
    /// If the caller may not read it, or no server answers.
    pub async fn denials(&self) -> Result<Vec<v1::Denial>, ClientError> {
        pages::all(|page_token| async move {
            let message = v1::ListDenialsRequest { page_size: PAGE, page_token };
            let page = self.read(&message, |channel, request| async move {
                AdminServiceClient::new(channel).list_denials(request).await
            });
            let page = page.await?;
            Ok((page.denials, page.next_page_token))
        })
        .await
    }
}
