//! Pending changes. A call that becomes one fails with [`ClientError::is_pending`].

use holdfast_proto::v1;

use super::error::ClientError;
use super::pages::{self, PAGE_SIZE};
use super::{Client, new_request_id};
use crate::reason::ErrorReason;

impl ClientError {
    /// Returns whether the request was stored as a pending change instead of being applied.
    pub fn is_pending(&self) -> bool {
        self.has_reason(ErrorReason::ChangePending)
    }
}

impl Client {
    /// Returns all administrative changes that are still pending, ordered by change id.
    pub async fn pending_changes(&self) -> Result<Vec<v1::PendingChange>, ClientError> {
        pages::all(|page_token| async move {
            let message = v1::ListChangesRequest { page_size: PAGE_SIZE, page_token };
            let page = self.read(message).await?;
            Ok((page.changes, page.next_page_token))
        })
        .await
    }

    /// Approves and applies a pending change that another administrator has proposed.
    ///
    /// # Errors
    /// Fails if the caller is the proposer.
    pub async fn approve_change(&self, change_id: u64) -> Result<(), ClientError> {
        let message = v1::ApproveChangeRequest { request_id: new_request_id(), change_id };
        self.call(message).await.map(drop)
    }

    /// Cancels a pending administrative change, so that it is never applied.
    pub async fn cancel_change(&self, change_id: u64) -> Result<(), ClientError> {
        let message = v1::CancelChangeRequest { request_id: new_request_id(), change_id };
        self.call(message).await.map(drop)
    }
}
