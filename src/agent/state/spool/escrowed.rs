//! Evidence that a recovery key is escrowed. A BitLocker volume is encrypted or protected only with
//! this evidence.

use holdfast_core::domain::{KeyVersion, ProtectorId, VolumeId};
use serde::Deserialize;

use super::{Spool, SpoolError};

/// Evidence that the servers' receipt for a recovery key is on disk. The fields are private, and
/// only [`Spool::escrowed_key`] creates a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EscrowedKey {
    volume: VolumeId,
    protector: ProtectorId,
}

impl EscrowedKey {
    /// Returns the volume that the receipt names.
    pub const fn volume(&self) -> VolumeId {
        self.volume
    }

    /// Returns the id of the key that the receipt names.
    pub const fn protector(&self) -> ProtectorId {
        self.protector
    }
}

/// The fields of a receipt file that identify its key.
#[derive(Deserialize)]
struct ReceiptSubject {
    volume_id: VolumeId,
    protector_id: ProtectorId,
}

impl Spool {
    /// Returns the key that the receipt for this version names; `None` if the receipt is missing or
    /// damaged. Receipts are verified before they are stored.
    pub fn escrowed_key(
        &self,
        volume: VolumeId,
        version: KeyVersion,
    ) -> Result<Option<EscrowedKey>, SpoolError> {
        let Some(file) = self.receipt(volume, version)? else { return Ok(None) };
        let Ok(subject) = serde_json::from_slice::<ReceiptSubject>(&file) else { return Ok(None) };
        Ok(Some(EscrowedKey { volume: subject.volume_id, protector: subject.protector_id }))
    }
}
