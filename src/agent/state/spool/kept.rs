//! Delivered escrow requests that are kept, so that a key can be sent again after the servers were
//! restored from a backup that lacks it. The agent cannot decrypt them.

use std::path::PathBuf;

use holdfast_client::{SealedEscrow, new_request_id};
use holdfast_core::domain::{ProtectorId, VolumeId};
use holdfast_proto::v1;

use super::{KEPT_DIR, SEALED, Spool, SpoolError, SpooledEscrow};

impl Spool {
    /// Stores the copy of a delivered request.
    pub(super) fn keep(&mut self, entry: &SpooledEscrow) -> Result<(), SpoolError> {
        // The copy may be sent years later, and must not bring back a former host name or user.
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
        let read = self.read_small(&path).map_err(|error| error.to_string());
        let entry = read.and_then(|bytes| {
            SpooledEscrow::decode(0, &bytes, self.device).map_err(|damage| damage.to_string())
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
        let dir = self.dir.join(KEPT_DIR);
        let kept = self.kept_path(volume, key);

        let removed = self.fs.read_dir(&dir).and_then(|names| {
            let of_volume = names.iter().filter(|name| name.starts_with(&volume.to_string()));
            let mut others = of_volume.map(|name| dir.join(name)).filter(|path| *path != kept);
            others.try_for_each(|path| self.fs.remove_file(&path))
        });

        if let Err(error) = removed {
            tracing::warn!(
                %error,
                event = "agent.spool_entry_remove_failed",
                "a finished entry can't be removed from the spool"
            );
        }
    }

    fn kept_path(&self, volume: VolumeId, key: ProtectorId) -> PathBuf {
        self.dir.join(KEPT_DIR).join(format!("{volume}.{key}{SEALED}"))
    }
}
