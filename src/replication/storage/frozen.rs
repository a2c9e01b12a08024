//! The mark in a data directory whose server holds still, so that a tool copies it. The copy has it too: whoever starts with that may lack what the
//! server has acknowledged since.

use std::io;
use std::path::Path;
use std::time::Duration;

use holdfast_core::domain::Timestamp;
use holdfast_core::fs::Fs;

use super::layout::{DataDir, Identity, LayoutError, field, read_checked, with_checksum};

const FROZEN_FILE: &str = "FROZEN";

impl DataDir {
    /// Notes that the node holds still, and what is on its disk then.
    ///
    /// # Errors
    /// If that can't be written.
    pub fn note_frozen(&self, now: Timestamp, last: u64, at_most: Duration) -> io::Result<()> {
        let Identity { cluster, node, incarnation } = self.identity();
        let text = format!(
            "cluster {cluster}\nnode {node}\nincarnation {incarnation}\nfrozen_at_ms {}\nat_most_ms {}\nlast_log_index {last}\n",
            now.as_millis(),
            at_most.as_millis(),
        );
        self.fs().write_atomically(&self.path().join(FROZEN_FILE), &with_checksum(text))
    }

    /// Removes that note.
    ///
    /// # Errors
    /// If it is still there.
    pub fn forget_frozen(&self) -> io::Result<()> {
        self.fs().remove_file(&self.path().join(FROZEN_FILE))?;
        self.fs().sync_dir(self.path())
    }

    /// Whether the directory is as it was while the node held still.
    ///
    /// # Errors
    /// If that can't be seen.
    pub fn is_frozen(&self) -> io::Result<bool> {
        self.fs().exists(&self.path().join(FROZEN_FILE))
    }

    /// When the server of a directory began to hold still; `None` if it does not. Reads nothing else.
    ///
    /// # Errors
    /// If the note can't be read.
    pub fn frozen_since(fs: &Fs, path: &Path) -> Result<Option<Timestamp>, LayoutError> {
        let file = path.join(FROZEN_FILE);
        if !fs.exists(&file)? {
            return Ok(None);
        }
        let text = read_checked(fs, &file)?;
        let missing = LayoutError::Damaged { file, what: "it has no time" };
        field(&text, "frozen_at_ms").map(Timestamp::from_millis).map(Some).ok_or(missing)
    }
}
