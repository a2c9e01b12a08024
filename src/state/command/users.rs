//! Commands about the users of an installation.

use holdfast_core::domain::{DeviceId, Fingerprint, User};

/// An administrator's decision to assign a user to an installation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserChange {
    /// The device that has the installation.
    pub device: DeviceId,
    /// The installation. It is always explicit, because the device may be re-imaged while an
    /// assignment is pending.
    pub installation: Fingerprint,
    /// The user to assign.
    pub user: User,
}

/// An administrator's decision to remove a user from all present and future installations of a
/// device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserRemoval {
    /// The device. The removal also covers the records that were merged into it.
    pub device: DeviceId,
    /// The user to remove. A name without a domain covers that name in every domain.
    pub user: User,
}
