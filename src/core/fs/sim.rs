//! An in-memory disk that simulates power cuts, torn writes, exhausted space, bit flips and
//! ineffective syncs.
//!
//! It models the following, so that tests face the same faults as on a real disk:
//! - **Directory entries, separately from contents.** A created, removed or renamed entry is
//!   durable only once its directory is synced. At a power cut, any subset of the unsynced entry
//!   changes survives; a rename is one change.
//! - **Sectors.** At a power cut, each 512-byte sector written since the last sync independently
//!   holds its last synced content or any content that it had since. The same applies to the file
//!   length.
//! - **Failed fsync.** The call returns EIO once. As on Linux, the bytes stay readable and are
//!   marked clean, and a second fsync returns `Ok` although they are not on the disk.
//! - **Full disk.** Capacity is a byte budget. A file's length counts, whether allocated or
//!   written.
//! - **Power cut.** Every operation fails from the n-th mutating one onwards. [`SimFs::crash`] then
//!   returns a possible state of the disk after the reboot. [`SimFs::restart`] simulates a process
//!   crash only, which loses nothing.
//!
//! The simulation is deterministic: the same calls and seeds produce the same disk. It never
//! touches the real file system.

mod disk;
mod nodes;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use self::disk::{Disk, errno};
use super::{File, FileSystem, FsFile, OpenMode, with_path};

/// Sector size in bytes: the unit of atomic writes.
pub const SECTOR: usize = 512;

/// Selects which unsynced changes survive a power cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Survivors {
    /// Only synced data survives the simulated power cut.
    None,
    /// All changes survive the simulated power cut, as if they had been synced in time.
    All,
    /// Each sector, length and directory entry survives independently, as determined by this seed.
    Random(u64),
}

impl From<u64> for Survivors {
    fn from(seed: u64) -> Self {
        Self::Random(seed)
    }
}

/// A simulated disk. Clones refer to the same disk.
#[derive(Debug, Clone, Default)]
pub struct SimFs(Arc<Mutex<Disk>>);

/// A file of [`SimFs`].
#[derive(Debug)]
struct SimFile {
    disk: Arc<Mutex<Disk>>,
    node: u64,
    handle: u64,
    path: PathBuf,
    writable: bool,
}

impl SimFs {
    /// Creates an empty disk without limits or faults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of mutating operations so far: writes, syncs, and changes of lengths and
    /// directory entries.
    pub fn operations(&self) -> u64 {
        self.0.lock().operations
    }

    /// Cuts the power just before the `n`-th mutating operation, counted from 0 since the disk was
    /// created.
    pub fn power_cut_at(&self, n: u64) {
        self.0.lock().faults.power_cut_at = Some(n);
    }

    /// Simulates a power cut now: all further operations on this disk fail.
    pub fn power_cut(&self) {
        self.0.lock().dead = true;
    }

    /// Returns the disk as it is after power returns. `self` and its handles are unaffected, so
    /// several outcomes can be tried.
    pub fn crash(&self, survivors: impl Into<Survivors>) -> Self {
        Self(Arc::new(Mutex::new(self.0.lock().crash(survivors.into()))))
    }

    /// Returns the disk as a new process sees it after a process crash: injected faults are cleared
    /// and no data is lost.
    pub fn restart(&self) -> Self {
        Self(Arc::new(Mutex::new(self.0.lock().restart())))
    }

    /// Sets the simulated disk's capacity in bytes; `None` means unlimited.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.0.lock().faults.capacity = bytes;
    }

    pub fn used_bytes(&self) -> u64 {
        self.0.lock().used()
    }

    /// Makes the `n`-th sync from now (1 is the next) fail with EIO and lose the data that it
    /// should have persisted.
    pub fn fail_sync(&self, n: u64) {
        self.0.lock().faults.fail_sync = Some(n);
    }

    /// Makes the `n`-th write from now (1 is the next) fail with EIO without writing anything.
    pub fn fail_write(&self, n: u64) {
        self.0.lock().faults.fail_write = Some(n);
    }

    /// Makes the `n`-th write from now (1 is the next) write only its first `bytes` bytes, and then
    /// cuts the power.
    pub fn tear_write(&self, n: u64, bytes: usize) {
        self.0.lock().faults.tear_write = Some(disk::TornWrite { countdown: n, kept_bytes: bytes });
    }

    /// Cancels the faults set by [`Self::fail_sync`], [`Self::fail_write`] and [`Self::tear_write`]
    /// that have not fired yet.
    pub fn disarm(&self) {
        let mut inner = self.0.lock();
        inner.faults.fail_sync = None;
        inner.faults.fail_write = None;
        inner.faults.tear_write = None;
    }

    /// Makes syncs return `Ok` without persisting anything. This models a disk that ignores
    /// flushes, or a program that omits them.
    pub fn set_lying_sync(&self, lying: bool) {
        self.0.lock().faults.lying_sync = lying;
    }

    /// Returns the number of syncs so far, successful or not.
    pub fn syncs(&self) -> u64 {
        self.0.lock().syncs
    }

    /// Returns the number of syncs that failed because of [`Self::fail_sync`].
    pub fn failed_syncs(&self) -> u64 {
        self.0.lock().failed_syncs
    }

    /// Returns true if a torn write set by [`Self::tear_write`] has occurred.
    pub fn torn(&self) -> bool {
        self.0.lock().torn
    }

    /// Simulates corruption by flipping one bit of a file, both in the cache and on the disk.
    pub fn flip_bit(&self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        self.0.lock().flip_bit(path, offset, bit).map_err(|e| with_path(path, "flip a bit of", e))
    }

    fn run_on_disk<T>(
        &self,
        path: &Path,
        operation: &'static str,
        f: impl FnOnce(&mut Disk) -> io::Result<T>,
    ) -> io::Result<T> {
        f(&mut self.0.lock()).map_err(|e| with_path(path, operation, e))
    }
}

impl FileSystem for SimFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<File> {
        let disk::OpenFile { node, handle } =
            self.run_on_disk(path, "open", |disk| disk.open(path, mode))?;
        Ok(Box::new(SimFile {
            disk: Arc::clone(&self.0),
            node,
            handle,
            path: path.to_owned(),
            writable: mode != OpenMode::Read,
        }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.run_on_disk(path, "create directory", |disk| disk.create_dir_all(path))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.run_on_disk(path, "remove", |disk| disk.remove(path, disk::NodeKind::File))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.run_on_disk(path, "remove directory", |disk| disk.remove(path, disk::NodeKind::Dir))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run_on_disk(from, "rename", |disk| disk.rename(from, to))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.run_on_disk(path, "sync directory", |disk| disk.sync_dir(path))
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.run_on_disk(path, "list directory", |disk| disk.read_dir(path))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.run_on_disk(path, "check the existence of", |disk| disk.exists(path))
    }

    fn file_len(&self, path: &Path) -> io::Result<u64> {
        self.run_on_disk(path, "get the length of", |disk| disk.file_len(path))
    }

    fn available_bytes(&self, path: &Path) -> io::Result<u64> {
        self.run_on_disk(path, "get the free space of", |disk| disk.available())
    }
}

impl SimFile {
    fn run_on_disk<T>(
        &self,
        operation: &'static str,
        f: impl FnOnce(&mut Disk) -> io::Result<T>,
    ) -> io::Result<T> {
        f(&mut self.disk.lock()).map_err(|e| with_path(&self.path, operation, e))
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.writable { Ok(()) } else { Err(errno(rustix::io::Errno::BADF)) }
    }
}

impl FsFile for SimFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.run_on_disk("read", |disk| disk.read(self.node, buf, offset))
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.run_on_disk("write", |disk| {
            self.check_writable()?;
            disk.write(self.node, buf, offset)
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.run_on_disk("set the length of", |disk| {
            self.check_writable()?;
            disk.set_len(self.node, len)
        })
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.run_on_disk("allocate", |disk| {
            self.check_writable()?;
            disk.allocate(self.node, len)
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.run_on_disk("fdatasync", |disk| disk.sync_file(self.node))
    }

    fn sync_all(&self) -> io::Result<()> {
        self.run_on_disk("fsync", |disk| disk.sync_file(self.node))
    }

    fn len(&self) -> io::Result<u64> {
        self.run_on_disk("get the length of", |disk| disk.len_of(self.node))
    }

    fn try_lock_exclusive(&self) -> io::Result<bool> {
        self.run_on_disk("lock", |disk| disk.lock(self.node, self.handle))
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        self.disk.lock().unlock(self.node, self.handle);
    }
}
