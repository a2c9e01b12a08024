//! The newest escrow key epoch that this device has seen, persisted across restarts.
//!
//! An attacker who has the private key of an old epoch can read everything encrypted to it. A
//! server that presents an older escrow key than one seen before therefore gets no recovery key,
//! and waiting for the agent to restart must not defeat this check.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_client::EscrowEpoch;
use holdfast_core::domain::{ClusterId, Epoch};
use holdfast_core::fs::{FileSystem as _, StdFs};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const FORMAT: &str = "holdfast agent escrow key v1";

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EpochFile {
    format: String,
    cluster: ClusterId,
    epoch: u32,
}

/// The newest escrow key epoch seen so far.
#[derive(Debug)]
pub(super) struct NewestEpoch {
    file: PathBuf,
    seen: Mutex<Option<EscrowEpoch>>,
}

impl NewestEpoch {
    /// Loads the saved epoch. An unreadable file is treated as missing: keys can still be escrowed,
    /// to whichever escrow key the servers present next.
    pub(super) fn open(state_dir: &Path) -> Self {
        let file = state_dir.join("escrow-key.json");
        let seen = read(&file).unwrap_or_else(|error| {
            tracing::error!(path = %file.display(), %error, event = "agent.escrow_epoch_unreadable", "the saved epoch of the newest escrow key can't be read: the next one that a server presents is accepted");
            None
        });
        Self { file, seen: Mutex::new(seen) }
    }

    /// Returns the newest epoch seen for the cluster that issued the device's certificate, or epoch
    /// 0 if there is none. Epochs of a cluster that the device has left are ignored.
    pub(super) fn of(&self, cluster: ClusterId) -> EscrowEpoch {
        let seen = self.seen.lock().filter(|seen| seen.cluster == cluster);
        seen.unwrap_or(EscrowEpoch { cluster, epoch: Epoch::new(0) })
    }

    /// Saves the epoch that the servers now present, which has been checked against the previous
    /// one. A write failure must not leave a volume without a key, so it is only logged, and the
    /// write is retried with the next key.
    pub(super) fn save(&self, named: EscrowEpoch) {
        *self.seen.lock() = Some(named);
        let is_kept = read(&self.file).is_ok_and(|kept| kept == Some(named));
        if !is_kept && let Err(error) = write(&self.file, named) {
            tracing::warn!(path = %self.file.display(), %error, event = "agent.escrow_epoch_save_failed", "the epoch of the newest escrow key can't be saved");
        }
    }
}

fn read(file: &Path) -> io::Result<Option<EscrowEpoch>> {
    let text = match std::fs::read(file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let kept: EpochFile = serde_json::from_slice(&text).map_err(io::Error::other)?;
    if kept.format != FORMAT {
        return Err(io::Error::other(format!("its format is {:?}", kept.format)));
    }
    Ok(Some(EscrowEpoch { cluster: kept.cluster, epoch: Epoch::new(kept.epoch) }))
}

fn write(file: &Path, named: EscrowEpoch) -> io::Result<()> {
    let (format, cluster) = (FORMAT.to_owned(), named.cluster);
    let kept = EpochFile { format, cluster, epoch: named.epoch.get() };
    let text = serde_json::to_vec_pretty(&kept).map_err(io::Error::other)?;
    StdFs.write_atomically(file, &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

    fn epoch(number: u32) -> EscrowEpoch {
        EscrowEpoch { cluster: CLUSTER, epoch: Epoch::new(number) }
    }

    #[test]
    fn newest_epoch_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let first = NewestEpoch::open(dir.path());
        assert_eq!(first.of(CLUSTER), epoch(0));
        for number in [1, 2] {
            first.save(epoch(number));
            for newest in [&first, &NewestEpoch::open(dir.path())] {
                assert_eq!(newest.of(CLUSTER), epoch(number));
            }
        }
        let other = ClusterId::from_bytes([8; 16]);
        assert_eq!(first.of(other), EscrowEpoch { cluster: other, epoch: Epoch::new(0) });
    }

    #[test]
    fn damaged_or_newer_format_file_is_ignored_and_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let newest = NewestEpoch::open(dir.path());
        newest.save(epoch(3));
        let good = std::fs::read_to_string(&newest.file).unwrap();
        for bad in ["", "{", &good.replace("v1", "v2"), &good.replace("3", "-3")] {
            crate::config::tests::write(&newest.file, bad);
            let again = NewestEpoch::open(dir.path());
            assert_eq!(again.of(CLUSTER), epoch(0), "{bad}");
            again.save(epoch(1));
            assert_eq!(NewestEpoch::open(dir.path()).of(CLUSTER), epoch(1));
        }
    }
}
