//! Whether a node has ever been a member.

use std::path::PathBuf;

use holdfast_core::domain::Incarnation;
use holdfast_core::fs::{self, Fs};

use super::LayoutError;
use super::checked::{field, read_checked, with_checksum};

/// The note that a node has been a member: from then on an empty log means a lost one (I7). Holds no lock.
#[derive(Debug)]
pub struct Joined {
    pub(super) fs: Fs,
    pub(super) file: PathBuf,
    pub(super) ready: PathBuf,
    pub(super) incarnation: Incarnation,
}

impl Joined {
    /// Makes it, durably.
    ///
    /// # Errors
    /// If it can't be written.
    pub fn note(&self) -> Result<(), LayoutError> {
        if self.is_noted()? {
            return Ok(());
        }
        self.fs.rename(&self.ready, &self.file)?;
        Ok(self.fs.sync_dir(fs::parent(&self.file))?)
    }

    /// Takes the room for it.
    pub(super) fn prepare(&self) -> Result<(), LayoutError> {
        if self.fs.exists(&self.file)? || self.fs.exists(&self.ready)? {
            return Ok(());
        }
        let text = with_checksum(format!("incarnation {}\n", self.incarnation));
        Ok(self.fs.write_atomically(&self.ready, &text)?)
    }

    /// Whether this node has ever been a member of the cluster.
    ///
    /// # Errors
    /// If the marker can't be read, is damaged, or stems from another incarnation.
    pub fn is_noted(&self) -> Result<bool, LayoutError> {
        if !self.fs.exists(&self.file)? {
            return Ok(false);
        }
        let text = read_checked(&self.fs, &self.file)?;
        let incarnation = field(&text, "incarnation");
        if incarnation == Some(self.incarnation) {
            Ok(true)
        } else {
            Err(LayoutError::Damaged {
                file: self.file.clone(),
                what: "it is of another incarnation",
            })
        }
    }
}
