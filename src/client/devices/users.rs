//! The users of a device.

use holdfast_core::domain::{DeviceId, User};
use holdfast_proto::v1;

use crate::error::ClientError;
use crate::{Client, new_request_id, wire};

impl Client {
    /// Returns the users of a device, including removed ones.
    pub async fn device_users(&self, device: DeviceId) -> Result<Vec<v1::DeviceUser>, ClientError> {
        let message = v1::ListDeviceUsersRequest { device_id: device.to_string() };
        self.call(message).await.map(|response| response.users)
    }

    /// Proposes to assign a user to a device. Returns false if the user is assigned already.
    ///
    /// # Errors
    /// In two-person mode, [`ClientError::is_pending`] is true.
    pub async fn assign_user(&self, device: DeviceId, user: &User) -> Result<bool, ClientError> {
        let message = v1::AssignUserRequest {
            request_id: new_request_id(),
            device_id: device.to_string(),
            user: Some(wire::user(user)),
        };
        self.call(message).await.map(|response| response.changed)
    }

    /// Removes a user from a device and from those that inherit from it.
    pub async fn remove_user(
        &self,
        device: DeviceId,
        user: &User,
    ) -> Result<v1::RemoveUserResponse, ClientError> {
        let message = v1::RemoveUserRequest {
            request_id: new_request_id(),
            device_id: device.to_string(),
            user: Some(wire::user(user)),
        };
        self.call(message).await
    }
}
