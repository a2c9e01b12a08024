//! Pending changes. If the servers store a request as a pending change instead of applying it, the
//! call fails with an error for which [`ClientError::is_pending`] is true.

use holdfast_core::crypto::RootKey;
use holdfast_core::domain::Mode;
use holdfast_proto::v1;

use crate::cluster::zeroizing_bytes;
use crate::error::ClientError;
use crate::pages::{self, PAGE_SIZE};
use crate::reason::ErrorReason;
use crate::{Client, new_request_id};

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

    /// Approves another administrator's proposal. If the change takes effect only after a waiting
    /// period, returns the end of that period, in milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// Fails if the caller is the proposer.
    pub async fn approve_change(&self, change_id: u64) -> Result<Option<u64>, ClientError> {
        let message = v1::ApproveChangeRequest { request_id: new_request_id(), change_id };
        let effective_at_ms = self.call(message).await?.effective_at_ms;
        let has_waiting_period = effective_at_ms != 0;
        Ok(has_waiting_period.then_some(effective_at_ms))
    }

    /// Proposes to switch the mode.
    ///
    /// # Errors
    /// Unless the cluster is already in this mode, fails with an error for which
    /// [`ClientError::is_pending`] is true.
    pub async fn set_mode(&self, mode: Mode) -> Result<(), ClientError> {
        let two_person = mode.is_two_person();
        self.call(v1::SetModeRequest { request_id: new_request_id(), two_person }).await?;
        Ok(())
    }

    /// Grants the administrator role to an identity. The root key takes the place of a second
    /// administrator's approval. `link` is empty, or lists all credentials of that person.
    ///
    /// # Errors
    /// Fails in standard mode, and while two administrators remain.
    pub async fn appoint_administrator(
        &self,
        administrator: String,
        link: Vec<String>,
        root: &RootKey,
    ) -> Result<(), ClientError> {
        let request_id = new_request_id();
        let root_key = zeroizing_bytes(root.expose_secret());
        let message = v1::AppointAdministratorRequest { request_id, administrator, link, root_key };
        self.call(message).await?;
        Ok(())
    }

    /// Cancels a pending administrative change, so that it is never applied.
    pub async fn cancel_change(&self, change_id: u64) -> Result<(), ClientError> {
        let message = v1::CancelChangeRequest { request_id: new_request_id(), change_id };
        self.call(message).await?;
        Ok(())
    }
}
