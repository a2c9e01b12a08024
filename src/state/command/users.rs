//! Commands about the users of an installation.

use holdfast_core::domain::{DeviceId, Fingerprint, User};

/// An administrator's decision to assign a user to an installation, or to remove one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserChange {
    /// The device that has the installation.
    pub device: DeviceId,
    /// The installation. It is always explicit, because the device may be re-imaged while an
    /// assignment is pending.
    pub installation: Fingerprint,
    /// The user to assign or remove.
    pub user: User,
}
