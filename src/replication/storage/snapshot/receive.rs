//! Receives a snapshot from another node, and loads it into a second state store while it arrives.
//!
//! The loader reads the growing file and not the chunks. A slow state store therefore neither
//! delays the transfer nor makes chunks accumulate in memory.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use holdfast_core::fs::{File, OpenMode};
use parking_lot::{Condvar, Mutex};

use super::{
    IncomingPhase, IncomingProgress, SnapshotError, SnapshotFile, SnapshotReader, Snapshots,
    StagedSnapshot,
};
use crate::storage::state_store::{StagedState, StateStore};

/// Number of bytes written to the file between syncs. While a snapshot is being received, the WAL
/// writes only votes, so a large sync delays little.
pub(super) const SYNC_BYTES: u64 = 8 * 1024 * 1024;

/// A function that waits for background work, and returns its result.
type Join<T> = Box<dyn FnOnce() -> Result<T, SnapshotError> + Send>;

/// Starts `work` on a new thread. A simulation has no threads, so it runs `work` when it is joined.
fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SnapshotError> + Send + 'static,
) -> Result<Join<T>, SnapshotError> {
    if holdfast_core::runtime::simulated() {
        return Ok(Box::new(work));
    }

    let thread = std::thread::Builder::new()
        .name("snapshot".to_owned())
        .spawn(work)
        .map_err(|_| SnapshotError::Thread("can't be started"))?;
    Ok(Box::new(move || thread.join().map_err(|_| SnapshotError::Thread("panicked"))?))
}

/// A file that one thread reads while another thread appends to it.
struct GrowingFile {
    file: File,
    /// Number of bytes written, or `None` after the transfer was cancelled.
    length: Mutex<Option<u64>>,
    changed: Condvar,
}

impl GrowingFile {
    fn set_length(&self, length: Option<u64>) {
        *self.length.lock() = length;
        self.changed.notify_one();
    }
}

/// A read position in a [`GrowingFile`]. A read waits until its bytes have been written.
struct GrowingFileCursor {
    growing: Arc<GrowingFile>,
    offset: u64,
}

impl io::Read for GrowingFileCursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let end = self.offset + buffer.len() as u64;
        let mut length = self.growing.length.lock();
        while length.ok_or(io::ErrorKind::UnexpectedEof)? < end {
            self.growing.changed.wait(&mut length);
        }
        drop(length);

        self.growing.file.read_at(buffer, self.offset)?;
        self.offset = end;
        Ok(buffer.len())
    }
}

/// The receiver of a snapshot from another node. If it is dropped before it is finished, it deletes
/// the temporary file and the records that were loaded. Dropping it blocks.
pub struct SnapshotReceiver {
    snapshots: Snapshots,
    path: PathBuf,
    growing: Arc<GrowingFile>,
    offset: u64,
    size_bytes: u64,
    /// The sync of earlier chunks, which runs while the next ones arrive.
    sync: Option<Join<()>>,
    loader: Option<Join<StagedState>>,
}

impl std::fmt::Debug for SnapshotReceiver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotReceiver")
            .field("path", &self.path)
            .field("offset", &self.offset)
            .finish()
    }
}

impl Snapshots {
    /// Starts receiving a snapshot of `size_bytes` from another node. The snapshot is verified in
    /// full by staging its records in `store`.
    pub fn receiver(
        &self,
        size_bytes: u64,
        store: Arc<StateStore>,
    ) -> Result<SnapshotReceiver, SnapshotError> {
        let snapshots = self.clone();
        let path = self.temporary_path("receive");
        let file = self.fs.open(&path, OpenMode::CreateNew).map_err(SnapshotError::Io)?;
        let growing =
            Arc::new(GrowingFile { file, length: Mutex::new(Some(0)), changed: Condvar::new() });
        let cursor = GrowingFileCursor { growing: Arc::clone(&growing), offset: 0 };

        let mut receiver = SnapshotReceiver {
            snapshots: self.clone(),
            path: path.clone(),
            growing,
            offset: 0,
            size_bytes,
            sync: None,
            loader: None,
        };

        let loader = spawn(move || {
            let reader = SnapshotReader::new(Box::new(cursor), size_bytes, &path)?;
            snapshots.stage(reader, &store)
        })?;
        receiver.loader = Some(loader);
        Ok(receiver)
    }
}

impl SnapshotReceiver {
    /// Writes the next chunk to the temporary file, and publishes the progress. Blocks.
    ///
    /// # Errors
    /// Returns [`SnapshotError::OutOfOrder`] if `offset` is not the end of the previous chunk.
    pub fn write_chunk(&mut self, offset: u64, data: &[u8]) -> Result<(), SnapshotError> {
        if offset != self.offset {
            return Err(SnapshotError::OutOfOrder { expected: self.offset, got: offset });
        }

        self.growing.file.write_at(data, offset).map_err(SnapshotError::Io)?;
        self.offset += data.len() as u64;
        *self.snapshots.incoming.lock() = Some(IncomingProgress {
            phase: IncomingPhase::Receiving,
            done_bytes: self.offset,
            size_bytes: self.size_bytes,
        });
        self.growing.set_length(Some(self.offset));

        // Start a sync each time the file grows past a multiple of `SYNC_BYTES`.
        if offset / SYNC_BYTES != self.offset / SYNC_BYTES {
            self.wait_for_sync()?;
            let growing = Arc::clone(&self.growing);
            let sync = spawn(move || growing.file.sync_data().map_err(SnapshotError::Io))?;
            self.sync = Some(sync);
        }
        Ok(())
    }

    /// Waits for the running sync, if any, and returns its result. The result must be checked,
    /// because a later sync would not report the same failure again.
    fn wait_for_sync(&mut self) -> Result<(), SnapshotError> {
        let Some(join) = self.sync.take() else { return Ok(()) };
        join()
    }

    /// Syncs the file, waits until all its records are staged, and publishes the file. The staged
    /// state is kept for [`Snapshots::install`]. Blocks.
    ///
    /// # Errors
    /// Returns [`SnapshotError::Damaged`] if the file is corrupt, or lacks the announced size.
    pub fn finish(mut self) -> Result<SnapshotFile, SnapshotError> {
        self.wait_for_sync()?;
        self.growing.file.sync_all().map_err(SnapshotError::Io)?;

        let join_loader = if self.offset == self.size_bytes { self.loader.take() } else { None };
        let Some(join_loader) = join_loader else {
            return Err(SnapshotError::damaged(&self.path, "it does not have the announced size"));
        };
        let state = join_loader()?;

        let file = SnapshotFile::open(&self.snapshots.fs, &self.path)?;
        let file = self.snapshots.publish(&self.path, &file)?;
        let staged = StagedSnapshot { file: file.clone(), state };

        // Bind the previous staged state to a name, so that it is dropped, and thereby deleted,
        // after the lock has been released.
        let _deleted_after_the_lock = self.snapshots.staged.lock().replace(staged);
        Ok(file)
    }
}

impl Drop for SnapshotReceiver {
    fn drop(&mut self) {
        // Cancel the transfer first, because the loader may be waiting for more bytes.
        self.growing.set_length(None);
        if let Some(join_loader) = self.loader.take()
            && let Err(error) = join_loader()
        {
            tracing::debug!(?error, "stopped loading an unfinished snapshot");
        }

        if let Err(error) = self.wait_for_sync() {
            tracing::warn!(
                ?error,
                event = "snapshot.receive_sync_failed",
                "an unfinished snapshot can't be synced: check the disk"
            );
        }
        *self.snapshots.incoming.lock() = None;

        let fs = &self.snapshots.fs;
        // If the snapshot was published, the temporary file has been renamed and no longer exists.
        // A file that cannot be deleted now is deleted when the snapshot directory is next opened.
        if fs.exists(&self.path).unwrap_or(false)
            && let Err(error) = fs.remove_file(&self.path)
        {
            tracing::warn!(
                %error,
                event = "snapshot.receive_cleanup_failed",
                "an unfinished snapshot can't be removed now"
            );
        }
    }
}
