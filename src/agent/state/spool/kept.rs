//! Delivered escrow requests that are kept, so that a key can be sent again after the servers were
//! restored from a backup that lacks it. The agent cannot decrypt them.

use std::io;
use std::path::PathBuf;

use holdfast_client::{SealedEscrow, new_request_id};
use holdfast_core::domain::{ProtectorId, VolumeId};
use holdfast_proto::v1;

use super::{KEPT_DIR, SEALED, Spool, SpoolError, SpooledEscrow};

/// The entry number with which a kept copy is decoded. A copy is not queued, so it has no number.
const NO_ENTRY_NUMBER: u64 = 0;

impl Spool {
    /// Stores the copy of a delivered request.
    pub(super) fn store_kept_copy(&mut self, entry: &SpooledEscrow) -> Result<(), SpoolError> {
        // The host name and the users are left out. The copy may be sent years later, and must not
        // overwrite the current values with outdated ones.
        let request = v1::EscrowRecoveryKeyRequest {
            request_id: new_request_id(),
            host_name: String::new(),
            users: Vec::new(),
            ..entry.sealed.message().clone()
        };
        let copy = SealedEscrow::from_message(entry.sealed.cluster(), request)?;

        let path = self.kept_path(copy.volume(), copy.protector());
        self.write(&path, &SpooledEscrow::encode(&copy, entry.created_at))
    }

    /// Returns the request with which a key was escrowed; `None` if there is no usable copy.
    pub fn kept(&self, volume: VolumeId, key: ProtectorId) -> Option<SealedEscrow> {
        let path = self.kept_path(volume, key);
        let entry = self.read_small(&path).map_err(|error| error.to_string()).and_then(|bytes| {
            SpooledEscrow::decode(NO_ENTRY_NUMBER, &bytes, self.device)
                .map_err(|damage| damage.to_string())
        });

        match entry {
            Ok(entry) => Some(entry.sealed),
            Err(error) => {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    event = "agent.kept_escrow_unusable",
                    "a key that the servers lack can't be sent again: the volume needs a new key"
                );
                None
            }
        }
    }

    /// Removes the kept requests of a volume, except that of the key that is verified on it.
    pub fn keep_only(&self, volume: VolumeId, key: ProtectorId) {
        if let Err(error) = self.remove_other_copies(volume, key) {
            tracing::warn!(
                %error,
                event = "agent.spool_entry_remove_failed",
                "a finished entry can't be removed from the spool"
            );
        }
    }

    /// Removes the copies of a volume's other keys, and stops at the first failure.
    fn remove_other_copies(&self, volume: VolumeId, key: ProtectorId) -> io::Result<()> {
        let dir = self.dir.join(KEPT_DIR);
        let current_path = self.kept_path(volume, key);
        let prefix = volume.to_string();

        for name in self.fs.read_dir(&dir)? {
            let path = dir.join(&name);
            if name.starts_with(&prefix) && path != current_path {
                self.fs.remove_file(&path)?;
            }
        }
        Ok(())
    }

    fn kept_path(&self, volume: VolumeId, key: ProtectorId) -> PathBuf {
        self.dir.join(KEPT_DIR).join(format!("{volume}.{key}{SEALED}"))
    }
}
