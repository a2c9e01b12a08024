//! Commands that bring keys in from other systems.

use holdfast_core::domain::{
    DeviceId, ProtectorId, ProtectorKind, Sealed, Text, Timestamp, VolumeKind,
};

/// A key from another system. It is sealed as [`holdfast_core::domain::KeyVersion::IMPORTED`], and for the volume that has the key's own id: no other
/// system has the volume's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedKey {
    /// The device that it is sealed for: [`DeviceId::of_name`] where the other system has no UUID of it.
    pub device: DeviceId,
    /// The key's id.
    pub protector: ProtectorId,
    /// What kind of secret it is.
    pub protector_kind: ProtectorKind,
    /// What the volume is used for.
    pub volume_kind: VolumeKind,
    /// The key.
    pub key: Sealed,
    /// The key package, if there is one.
    pub package: Option<Sealed>,
    /// Name of the device, with its domain.
    pub host_name: Text,
    /// When the other system got it; zero if it doesn't say.
    pub created: Timestamp,
    /// Whether somebody has got it there, and no newer one was made since.
    pub disclosed: bool,
}
