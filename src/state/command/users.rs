//! Commands about the users of a device.

use holdfast_core::domain::{DeviceId, User};

/// An administrator's decision to assign a user to a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserChange {
    /// The device to which the user is assigned.
    pub device: DeviceId,
    /// The user to assign.
    pub user: User,
}

/// An administrator's decision to remove a user from a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserRemoval {
    /// The device. The removal also covers the devices that have its restrictions.
    pub device: DeviceId,
    /// The user to remove. A name without a domain covers that name in every domain.
    pub user: User,
}
