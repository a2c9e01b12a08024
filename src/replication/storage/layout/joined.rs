//! The `JOINED` marker, which records whether a node has ever been a member.

use std::path::PathBuf;

use holdfast_core::domain::Incarnation;
use holdfast_core::fs::{self, Fs};

use super::LayoutError;
use super::checked::{field, read_checked, with_checksum};

/// A handle to the marker which records that a node has been a member. Once the marker is set, an
/// empty log means that the log was lost (I7). The handle holds no lock.
#[derive(Debug)]
pub struct JoinedMarker {
    pub(super) fs: Fs,
    pub(super) file: PathBuf,
    pub(super) ready: PathBuf,
    pub(super) incarnation: Incarnation,
}

impl JoinedMarker {
    /// Durably sets the `JOINED` marker, which records that the node has been a member.
    pub fn set(&self) -> Result<(), LayoutError> {
        if self.is_set()? {
            return Ok(());
        }

        self.fs.rename(&self.ready, &self.file)?;
        Ok(self.fs.sync_dir(fs::parent(&self.file))?)
    }

    /// Reserves disk space for the `JOINED` marker by writing it under its provisional name.
    pub(super) fn prepare(&self) -> Result<(), LayoutError> {
        if self.fs.exists(&self.file)? || self.fs.exists(&self.ready)? {
            return Ok(());
        }

        let text = with_checksum(format!("incarnation {}\n", self.incarnation));
        Ok(self.fs.write_atomically(&self.ready, &text)?)
    }

    /// Returns true if this node has ever been a member of the cluster.
    ///
    /// # Errors
    /// Fails if the marker cannot be read, is damaged, or belongs to another incarnation.
    pub fn is_set(&self) -> Result<bool, LayoutError> {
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
                problem: "it belongs to another incarnation",
            })
        }
    }
}
