//! A write barrier that briefly freezes a file system, so that another program can copy it.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::{RwLock, RwLockWriteGuard};

use super::{File, FileSystem, Fs, FsFile, OpenMode};

/// A write barrier. While it is closed, every mutating operation blocks.
#[derive(Debug, Clone, Default)]
pub struct WriteBarrier(Arc<RwLock<()>>);

impl WriteBarrier {
    /// Waits for in-flight mutations to finish, and blocks new ones until the guard is dropped.
    pub fn close(&self) -> RwLockWriteGuard<'_, ()> {
        self.0.write()
    }

    /// Wraps `inner` so that its mutations pass through this barrier.
    pub fn wrap(&self, inner: Fs) -> Fs {
        BarrierFs { inner, barrier: self.clone() }.into()
    }
}

#[derive(Debug)]
struct BarrierFs {
    inner: Fs,
    barrier: WriteBarrier,
}

#[derive(Debug)]
struct BarrierFile {
    inner: File,
    barrier: WriteBarrier,
}

impl FileSystem for BarrierFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<File> {
        let creates = matches!(mode, OpenMode::CreateNew | OpenMode::CreatePrivate);
        let _pass = if creates { Some(self.barrier.0.read()) } else { None };
        let inner = self.inner.open(path, mode)?;
        Ok(Box::new(BarrierFile { inner, barrier: self.barrier.clone() }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let _pass = self.barrier.0.read();
        self.inner.create_dir_all(path)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let _pass = self.barrier.0.read();
        self.inner.remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        let _pass = self.barrier.0.read();
        self.inner.remove_dir_all(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _pass = self.barrier.0.read();
        self.inner.rename(from, to)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let _pass = self.barrier.0.read();
        self.inner.sync_dir(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.inner.read_dir(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.inner.exists(path)
    }

    fn file_len(&self, path: &Path) -> io::Result<u64> {
        self.inner.file_len(path)
    }

    fn check_owner(&self, path: &Path) -> Result<(), super::OwnerError> {
        self.inner.check_owner(path)
    }

    fn available_bytes(&self, path: &Path) -> io::Result<u64> {
        self.inner.available_bytes(path)
    }
}

impl FsFile for BarrierFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.inner.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let _pass = self.barrier.0.read();
        self.inner.write_at(buf, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let _pass = self.barrier.0.read();
        self.inner.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let _pass = self.barrier.0.read();
        self.inner.allocate(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        let _pass = self.barrier.0.read();
        self.inner.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        let _pass = self.barrier.0.read();
        self.inner.sync_all()
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn try_lock_exclusive(&self) -> io::Result<bool> {
        self.inner.try_lock_exclusive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use super::*;
    use crate::fs::sim::SimFs;

    #[test]
    fn writes_block_while_the_barrier_is_closed_and_resume_afterwards() {
        let barrier = WriteBarrier::default();
        let below = Fs::from(SimFs::new());
        let fs = barrier.wrap(below.clone());
        fs.create_dir_all(Path::new("/d")).unwrap();
        fs.write_atomically(Path::new("/d/a"), b"old").unwrap();

        let (done, waiting) = channel();
        let closed = barrier.close();
        let writer = std::thread::spawn(move || {
            fs.write_atomically(Path::new("/d/a"), b"new").unwrap();
            done.send(()).unwrap();
        });

        assert!(waiting.recv_timeout(Duration::from_millis(50)).is_err());
        assert_eq!(below.read_file(Path::new("/d/a")).unwrap(), b"old");

        drop(closed);
        writer.join().unwrap();
        assert_eq!(below.read_file(Path::new("/d/a")).unwrap(), b"new");
    }
}
