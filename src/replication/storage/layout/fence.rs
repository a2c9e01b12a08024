//! The files with the fence orders that a server has accepted.
//!
//! Only a file's name decides whether its order is in force. A damaged file therefore neither lifts
//! a fence nor prevents undoing it. Undoing is a single rename, which lifts the fence and also
//! prevents the same order from being accepted again.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_core::crypto::FenceOrder;
use holdfast_core::fs::Fs;

use super::LayoutError;

const FENCED: &str = "FENCED";
const UNFENCED: &str = "UNFENCED";

/// A handle to the fence orders in a data directory. It does not need the directory's lock.
#[derive(Debug)]
pub struct FenceMarkers {
    fs: Fs,
    path: PathBuf,
}

impl FenceMarkers {
    /// Creates a handle for the data directory at `path`.
    pub fn new(fs: Fs, path: &Path) -> Self {
        Self { fs, path: path.to_owned() }
    }

    /// Fences the directory durably. Returns false, and changes nothing, if the order was undone.
    pub fn set(&self, order: &FenceOrder) -> io::Result<bool> {
        let file = self.path.join(order.fields().id.to_string());
        if self.fs.exists(&file.with_extension(UNFENCED))? {
            return Ok(false);
        }

        self.fs.write_atomically(&file.with_extension(FENCED), &order.to_bytes())?;
        Ok(true)
    }

    /// Returns an order that is in force, or `None` if the directory is not fenced.
    pub fn order(&self) -> Result<Option<FenceOrder>, LayoutError> {
        let Some(file) = self.list_orders_in_force()?.pop() else { return Ok(None) };
        let bytes = self.fs.read_file(&file)?;
        let order = FenceOrder::from_bytes(&bytes)
            .map_err(|_| LayoutError::Damaged { file, problem: "it is not a fence order" })?;
        Ok(Some(order))
    }

    /// Makes all orders that are in force permanently void. Returns false if there was none.
    pub fn undo(&self) -> io::Result<bool> {
        let files = self.list_orders_in_force()?;
        for file in &files {
            self.fs.rename(file, &file.with_extension(UNFENCED))?;
        }

        self.fs.sync_dir(&self.path)?;
        Ok(!files.is_empty())
    }

    /// Fails if the directory is fenced.
    pub(super) fn check(&self) -> Result<(), LayoutError> {
        if self.list_orders_in_force()?.is_empty() { Ok(()) } else { Err(LayoutError::Fenced) }
    }

    fn list_orders_in_force(&self) -> io::Result<Vec<PathBuf>> {
        let files = self
            .fs
            .read_dir(&self.path)?
            .into_iter()
            .map(|name| self.path.join(name))
            .filter(|file| file.extension().is_some_and(|ending| ending == FENCED))
            .collect();
        Ok(files)
    }
}
