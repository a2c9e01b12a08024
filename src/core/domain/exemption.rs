//! The subjects of exemptions from the compliance policy.

use super::{User, VolumeId};

/// What an exemption releases from the compliance policy. If the subject is a device or a volume,
/// the device's id is not part of this value: the command or record has it in a separate field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExemptionSubject {
    /// A user. A device is exempt if all its users are.
    User(User),
    /// A whole device, for all its users.
    Device,
    /// One volume of a device.
    Volume(VolumeId),
}

impl ExemptionSubject {
    /// Returns the user, or `None` for a device or a volume.
    pub const fn user(&self) -> Option<&User> {
        match self {
            Self::User(user) => Some(user),
            Self::Device | Self::Volume(_) => None,
        }
    }

    /// Returns the volume, or `None` for a user or a whole device.
    pub const fn volume(&self) -> Option<VolumeId> {
        match self {
            Self::Volume(volume) => Some(*volume),
            Self::User(_) | Self::Device => None,
        }
    }
}
