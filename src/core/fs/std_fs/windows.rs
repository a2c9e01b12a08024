//! What is specific to Windows. Compiled for the agent, and never run there by us.

use std::fs::{File, Metadata, TryLockError};
use std::io;
use std::os::windows::fs::FileExt as _;
use std::path::Path;

use super::access;

pub(super) fn read_exact_at(file: &File, mut buf: &mut [u8], mut offset: u64) -> io::Result<()> {
    while !buf.is_empty() {
        match file.seek_read(buf, offset) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read) => {
                buf = buf.get_mut(read..).unwrap_or_default();
                offset = offset.saturating_add(read as u64);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

pub(super) fn write_all_at(file: &File, mut buf: &[u8], mut offset: u64) -> io::Result<()> {
    while !buf.is_empty() {
        match file.seek_write(buf, offset) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                buf = buf.get(written..).unwrap_or_default();
                offset = offset.saturating_add(written as u64);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// There is no way to it in the standard library: zeros take the space as well.
pub(super) const fn allocate(_: &File, _: u64) -> io::Result<bool> {
    Ok(false)
}

pub(super) fn try_lock_exclusive(file: &File) -> io::Result<bool> {
    match file.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Windows has no documented way to make names durable (`FlushFileBuffers` takes no directory). NTFS has a journal: after a power cut the names are
/// in order, and the last ones may be missing. The agent loses nothing by that: what it has spooled for BitLocker it can read off the volume
/// again, and what it knows of volumes costs one new key.
pub(super) fn sync_dir(path: &Path) -> io::Result<()> {
    path.read_dir().map(drop)
}

/// Only servers ask for it, and they don't run on Windows.
pub(super) fn available_bytes(_: &Path) -> io::Result<u64> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Windows has access lists and no modes. That of a file is not looked at: what the agent keeps lies in a directory that
/// [`create_private_dir`] has made.
pub(super) const fn exposed_mode(_: &Metadata) -> Option<u32> {
    None
}

pub(super) fn create_private_dir(path: &Path) -> io::Result<()> {
    std::fs::create_dir_all(path)?;
    access::restrict(path)
}
