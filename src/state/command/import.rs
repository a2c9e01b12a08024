//! Commands that import keys from other systems.

use holdfast_core::domain::{
    DeviceId, ProtectorId, ProtectorKind, Sealed, Text, Timestamp, VolumeId, VolumeKind,
};

/// A key from another system. It is encrypted as version
/// [`holdfast_core::domain::KeyVersion::IMPORTED`], with the key id as the volume id, because no
/// other system knows the id that an agent gives the volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedKey {
    /// The device for which the key is encrypted: [`DeviceId::of_name`] if the source system has no
    /// UUID for it.
    pub device: DeviceId,
    pub protector: ProtectorId,
    pub protector_kind: ProtectorKind,
    pub volume_kind: VolumeKind,
    /// The encrypted recovery key.
    pub key: Sealed,
    /// The encrypted key package, if any.
    pub package: Option<Sealed>,
    /// The device's host name, including its domain.
    pub host_name: Text,
    /// The device's serial number; empty if unknown.
    pub serial_number: Text,
    /// The time at which the source system received the key; zero if unknown.
    pub created: Timestamp,
    /// Whether the key was disclosed in the source system and has not been rotated since.
    pub disclosed: bool,
    /// The volume's id in the source system; `None` if it has none.
    pub source_volume: Option<VolumeId>,
}
