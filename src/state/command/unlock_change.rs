//! A device's report that unlock methods of a volume were added or removed.

use holdfast_core::domain::{DeviceId, Timestamp, UnlockMethod, User, VolumeId};

/// A LUKS2 key slot or a BitLocker key protector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeySlot {
    /// How the key slot unlocks its volume.
    pub method: UnlockMethod,
    /// The number of the LUKS2 key slot; `None` for BitLocker.
    pub number: Option<u32>,
}

/// A change of a volume's unlock methods, as its device claims it. It grants nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnlockChange {
    /// The device that reports the change.
    pub device: DeviceId,
    /// The volume whose unlock methods have changed.
    pub volume: VolumeId,
    /// The added key slots. A replaced slot is both added and removed.
    pub added: Vec<KeySlot>,
    /// The removed key slots.
    pub removed: Vec<KeySlot>,
    /// The account that requested the change from the agent; `None` if it is unknown.
    pub account: Option<User>,
    /// Whether the agent made the change without a request.
    pub is_automatic: bool,
    /// When the agent detected the change, by the device's clock.
    pub detected_at: Timestamp,
}
