//! The `FROZEN` marker, which exists while a server is frozen so that a tool can copy its data
//! directory. The copy contains the marker too: a server started from that copy may lack entries
//! that the original has acknowledged since.

use std::io;
use std::path::Path;
use std::time::Duration;

use holdfast_core::domain::Timestamp;
use holdfast_core::fs::Fs;

use super::layout::{DataDir, Identity, LayoutError, field, read_checked, with_checksum};

const FROZEN_FILE: &str = "FROZEN";

impl DataDir {
    /// Writes the `FROZEN` marker, which records the node's identity, the time and maximum duration
    /// of the freeze, and the last log index.
    pub fn mark_frozen(&self, now: Timestamp, last: u64, at_most: Duration) -> io::Result<()> {
        let Identity { cluster, node, incarnation } = self.identity();
        let text = format!(
            "cluster {cluster}\nnode {node}\nincarnation {incarnation}\n\
             frozen_at_ms {}\nat_most_ms {}\nlast_log_index {last}\n",
            now.as_millis(),
            at_most.as_millis(),
        );

        self.fs().write_atomically(&self.path().join(FROZEN_FILE), &with_checksum(text))
    }

    /// Removes the `FROZEN` marker.
    pub fn clear_frozen_marker(&self) -> io::Result<()> {
        self.fs().remove_file(&self.path().join(FROZEN_FILE))?;
        self.fs().sync_dir(self.path())
    }

    /// Returns true if the data directory has the `FROZEN` marker: the node is frozen, was killed
    /// while frozen, or the directory was copied during a freeze.
    pub fn is_frozen(&self) -> io::Result<bool> {
        self.fs().exists(&self.path().join(FROZEN_FILE))
    }

    /// Returns when the directory's server was frozen, or `None` if it is not frozen. Reads only
    /// the marker.
    pub fn frozen_since(fs: &Fs, path: &Path) -> Result<Option<Timestamp>, LayoutError> {
        let file = path.join(FROZEN_FILE);
        if !fs.exists(&file)? {
            return Ok(None);
        }

        let text = read_checked(fs, &file)?;
        let millis = field(&text, "frozen_at_ms")
            .ok_or(LayoutError::Damaged { file, problem: "it has no time" })?;
        Ok(Some(Timestamp::from_millis(millis)))
    }
}
