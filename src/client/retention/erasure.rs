//! Erasure of a user's personal data.

use holdfast_core::domain::{Actor, User};
use holdfast_proto::v1;

use crate::error::ClientError;
use crate::{Client, new_request_id};

impl Client {
    /// Requests the erasure of the personal data of `user`, who also acted as `logins`.
    ///
    /// # Errors
    /// An accepted request always becomes a pending change, so it fails with an error for which
    /// [`ClientError::is_pending`] is true. The request is refused while a login of the user still
    /// has a role.
    pub async fn erase_user(
        &self,
        user: &User,
        logins: &[Actor],
        reason: &str,
    ) -> Result<(), ClientError> {
        let message = v1::EraseUserRequest {
            request_id: new_request_id(),
            user: Some(v1::User { domain: user.domain().to_owned(), name: user.name().to_owned() }),
            logins: logins.iter().map(ToString::to_string).collect(),
            reason: reason.to_owned(),
        };
        self.call(message).await?;
        Ok(())
    }

    /// Counts, by action, the audit records that the pending erasure `change_id` would change.
    pub async fn preview_erasure(
        &self,
        change_id: u64,
    ) -> Result<Vec<v1::ErasureCount>, ClientError> {
        let response = self.read(v1::PreviewErasureRequest { change_id }).await?;
        Ok(response.counts)
    }

    /// Returns the last 100 erasures with their progress, oldest first.
    pub async fn erasures(&self) -> Result<Vec<v1::Erasure>, ClientError> {
        let response = self.read(v1::ListErasuresRequest {}).await?;
        Ok(response.erasures)
    }
}
