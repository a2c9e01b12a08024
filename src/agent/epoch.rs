//! The newest escrow key that servers have named to this device, also over restarts.
//!
//! Whoever has the private key of an old epoch reads what is sealed to it. So a server that names an older key than another one did gets
//! no recovery key; and it must not be enough to wait until the agent starts anew.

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
struct Kept {
    format: String,
    cluster: ClusterId,
    epoch: u32,
}

/// Which escrow key was the newest.
#[derive(Debug)]
pub(super) struct NewestEpoch {
    file: PathBuf,
    seen: Mutex<Option<EscrowEpoch>>,
}

impl NewestEpoch {
    /// Reads it. A file that can't be read is as good as none: keys can be escrowed all the same, to whatever key the servers name next.
    pub(super) fn open(state_dir: &Path) -> Self {
        let file = state_dir.join("escrow-key.json");
        let seen = read(&file).unwrap_or_else(|error| {
            tracing::error!(path = %file.display(), %error, "the saved epoch of the newest escrow key can't be read: the next one that a server names is accepted");
            None
        });
        Self { file, seen: Mutex::new(seen) }
    }

    /// The newest one of this cluster, which the device has its certificate from; epoch 0 if none was seen. Of a cluster that the device
    /// has left nothing counts any more.
    pub(super) fn of(&self, cluster: ClusterId) -> EscrowEpoch {
        let seen = self.seen.lock().filter(|seen| seen.cluster == cluster);
        seen.unwrap_or(EscrowEpoch { cluster, epoch: Epoch::new(0) })
    }

    /// Keeps which one servers name now, which was checked against the one before. A disk that doesn't take it is no reason to leave a
    /// volume without a key: it is tried again with the next one.
    pub(super) fn keep(&self, named: EscrowEpoch) {
        *self.seen.lock() = Some(named);
        let is_kept = read(&self.file).is_ok_and(|kept| kept == Some(named));
        if !is_kept && let Err(error) = write(&self.file, named) {
            tracing::warn!(path = %self.file.display(), %error, "the epoch of the newest escrow key can't be saved");
        }
    }
}

fn read(file: &Path) -> io::Result<Option<EscrowEpoch>> {
    let text = match std::fs::read(file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let kept: Kept = serde_json::from_slice(&text).map_err(io::Error::other)?;
    if kept.format != FORMAT {
        return Err(io::Error::other(format!("its format is {:?}", kept.format)));
    }
    Ok(Some(EscrowEpoch { cluster: kept.cluster, epoch: Epoch::new(kept.epoch) }))
}

fn write(file: &Path, named: EscrowEpoch) -> io::Result<()> {
    let (format, cluster) = (FORMAT.to_owned(), named.cluster);
    let kept = Kept { format, cluster, epoch: named.epoch.get() };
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
    fn the_newest_escrow_key_is_known_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let first = NewestEpoch::open(dir.path());
        assert_eq!(first.of(CLUSTER), epoch(0));
        for number in [1, 2] {
            first.keep(epoch(number));
            for newest in [&first, &NewestEpoch::open(dir.path())] {
                assert_eq!(newest.of(CLUSTER), epoch(number));
            }
        }
        let other = ClusterId::from_bytes([8; 16]);
        assert_eq!(first.of(other), EscrowEpoch { cluster: other, epoch: Epoch::new(0) });
    }

    #[test]
    fn a_file_that_is_damaged_or_of_a_later_version_is_as_good_as_none_and_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let newest = NewestEpoch::open(dir.path());
        newest.keep(epoch(3));
        let good = std::fs::read_to_string(&newest.file).unwrap();
        for bad in ["", "{", &good.replace("v1", "v2"), &good.replace("3", "-3")] {
            crate::config::tests::write(&newest.file, bad);
            let again = NewestEpoch::open(dir.path());
            assert_eq!(again.of(CLUSTER), epoch(0), "{bad}");
            again.keep(epoch(1));
            assert_eq!(NewestEpoch::open(dir.path()).of(CLUSTER), epoch(1));
        }
    }
}
