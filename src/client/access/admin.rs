//! The deny-list, and confirmations that concern the whole cluster.

use holdfast_core::domain::DenialSubject;
use holdfast_proto::v1;

use crate::error::ClientError;
use crate::pages::{self, PAGE_SIZE};
use crate::{Client, new_request_id};

impl Client {
    /// Accepts the servers' clocks as correct. Returns false if they are not in doubt.
    ///
    /// # Errors
    /// In two-person mode, [`ClientError::is_pending`] is true.
    pub async fn accept_clock(&self) -> Result<bool, ClientError> {
        let message = v1::AcceptClockRequest { request_id: new_request_id() };
        Ok(self.call(message).await?.changed)
    }

    /// Confirms that the deny-list entries, role revocations and seals that a restore undid have
    /// been repeated. Returns whether the confirmation was still outstanding.
    pub async fn confirm_restore(&self) -> Result<bool, ClientError> {
        let message = v1::ConfirmRestoreRequest { request_id: new_request_id() };
        Ok(self.call(message).await?.changed)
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
        Ok(self.call(message).await?.changed)
    }

    /// Removes an identity or a certificate from the deny-list. Returns whether it was listed.
    pub async fn allow(&self, subject: &DenialSubject) -> Result<bool, ClientError> {
        let message = v1::AllowCertificateRequest {
            request_id: new_request_id(),
            subject: subject.to_string(),
        };
        Ok(self.call(message).await?.changed)
    }

    /// Returns the whole deny-list, following pagination.
    pub async fn denials(&self) -> Result<Vec<v1::Denial>, ClientError> {
        pages::all(|page_token| async move {
            let message = v1::ListDenialsRequest { page_size: PAGE_SIZE, page_token };
            let page = self.read(message).await?;
            Ok((page.denials, page.next_page_token))
        })
        .await
    }
}
