//! The users of a device's installations.

use holdfast_core::domain::{DeviceId, User};
use holdfast_proto::v1;

use super::error::ClientError;
use super::{Client, new_request_id, wire};

impl Client {
    /// Returns the installations of a device with their users, the current installation first.
    pub async fn device_users(
        &self,
        device: DeviceId,
    ) -> Result<Vec<v1::Installation>, ClientError> {
        let message = v1::ListDeviceUsersRequest { device_id: device.to_string() };
        self.call(message).await.map(|response| response.installations)
    }

    /// Proposes to assign a user to an installation. Returns false if the user is assigned already.
    ///
    /// # Errors
    /// In two-person mode, [`ClientError::is_pending`] is true.
    pub async fn assign_user(
        &self,
        device: DeviceId,
        installation: &str,
        user: &User,
    ) -> Result<bool, ClientError> {
        let message = v1::AssignUserRequest {
            request_id: new_request_id(),
            device_id: device.to_string(),
            installation_id: installation.to_owned(),
            user: Some(wire::user(user)),
        };
        self.call(message).await.map(|response| response.changed)
    }

    /// Removes a user from all present and future installations of a device. Returns false if the
    /// user was removed already.
    pub async fn remove_user(&self, device: DeviceId, user: &User) -> Result<bool, ClientError> {
        let message = v1::RemoveUserRequest {
            request_id: new_request_id(),
            device_id: device.to_string(),
            user: Some(wire::user(user)),
        };
        self.call(message).await.map(|response| response.changed)
    }
}
