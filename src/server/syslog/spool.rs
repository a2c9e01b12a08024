//! On-disk queue of checkpoints for the syslog server, so that neither a restart nor an outage of
//! the syslog server skips one.
//!
//! The spool is a directory with one file per checkpoint, named by an increasing number:
//! `NNNNNNNNNNNNNNNNNNNN.waiting`. The newest sent checkpoint is kept as `.sent`, so that the
//! server knows where to resume after a restart. Only this process writes to the directory.
//!
//! An offset into `audit.checkpoint_file` cannot replace the spool: a log shipper may move or
//! truncate that file at any time, which would lose the checkpoints that have not been sent yet.

use std::collections::VecDeque;
use std::fs::{DirBuilder, File};
use std::io::{ErrorKind, Read as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_client::evidence::Checkpoint;
use holdfast_core::domain::{ClusterId, Timestamp};
use holdfast_core::faults::FaultKind;
use holdfast_core::fs::{FileSystem as _, StdFs, parent};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::super::checkpoints::{CheckpointFileError, CheckpointSink};

/// Maximum number of checkpoints waiting in the syslog spool: a week's worth at one per minute.
const MAX_WAITING: usize = 10_000;
/// Maximum length of the checkpoint line in a spool file, in bytes.
const MAX_LINE_BYTES: u64 = 64 * 1024;

const WAITING: &str = "waiting";
const SENT: &str = "sent";
const DAMAGED: &str = "damaged";

/// Index entry of a spooled checkpoint that is waiting to be sent to the syslog server.
#[derive(Debug, Clone, Copy)]
struct Waiting {
    number: u64,
    /// When the checkpoint was signed.
    signed: Timestamp,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    /// Spool file number of the newest checkpoint that was sent; `None` if none was.
    sent: Option<u64>,
    /// Spool file number that the next checkpoint gets.
    next: u64,
}

/// A checkpoint that was read from the spool.
#[derive(Debug)]
pub(super) struct SpooledCheckpoint {
    /// The number of its spool file.
    pub(super) number: u64,
    pub(super) checkpoint: Checkpoint,
}

/// The numbers of the checkpoints in the spool directory.
struct SpoolFiles {
    /// The waiting checkpoints, in ascending order.
    waiting: Vec<u64>,
    /// The newest checkpoint that was sent; `None` if none was.
    sent: Option<u64>,
}

/// Exclusive lock on the spool directory, held until it is dropped.
#[derive(Debug)]
pub(in super::super) struct Lock(
    #[expect(dead_code, reason = "held only to release the lock on drop")] File,
);

/// On-disk queue of checkpoints for the syslog server: the spool directory and its in-memory index.
#[derive(Debug)]
pub(in super::super) struct Spool {
    dir: PathBuf,
    cluster: ClusterId,
    /// Maximum number of checkpoints waiting in the spool. When it is reached, a new checkpoint
    /// replaces the newest waiting one.
    pub(super) limit: usize,
    queue: Mutex<Queue>,
    /// Watch channel that publishes the number of checkpoints waiting in the spool.
    count: watch::Sender<usize>,
    replaced: AtomicU64,
    lost: AtomicU64,
    lock: Mutex<Option<Lock>>,
}

impl Spool {
    /// Opens this cluster's spool, creating it if it is missing. Also returns its newest
    /// checkpoint, whether or not that was sent.
    pub(in super::super) fn open(
        dir: &Path,
        cluster: ClusterId,
    ) -> Result<(Self, Option<Checkpoint>), CheckpointFileError> {
        create_dir(dir).map_err(|source| io_error(dir, source))?;
        let lock = lock(dir)?;
        let spool = Self {
            dir: dir.to_owned(),
            cluster,
            limit: MAX_WAITING,
            queue: Mutex::default(),
            count: watch::Sender::new(0),
            replaced: AtomicU64::new(0),
            lost: AtomicU64::new(0),
            lock: Mutex::new(Some(lock)),
        };

        let SpoolFiles { waiting, sent } = spool.list()?;
        let mut newest = None;
        let mut queue = Queue { next: 1, ..Queue::default() };
        if let Some(number) = sent {
            newest = Some(spool.read(&spool.path_of(number, SENT))?);
            queue.sent = Some(number);
            queue.next = number.saturating_add(1);
        }
        for number in waiting {
            if let Some(checkpoint) = spool.load(number)? {
                queue.waiting.push_back(Waiting { number, signed: checkpoint.fields.time });
                newest = Some(checkpoint);
            }
            queue.next = queue.next.max(number.saturating_add(1));
        }

        spool.count.send_replace(queue.waiting.len());
        *spool.queue.lock() = queue;
        Ok((spool, newest))
    }

    /// Lists the checkpoints in the spool directory. Removes the leftovers of a crash.
    fn list(&self) -> Result<SpoolFiles, CheckpointFileError> {
        let directory_error = |source| io_error(&self.dir, source);
        let mut waiting = Vec::new();
        let mut sent = Vec::new();

        for entry in std::fs::read_dir(&self.dir).map_err(directory_error)? {
            let path = entry.map_err(directory_error)?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let (stem, kind) = name.rsplit_once('.').unwrap_or((name, ""));

            // `path_of` pads the number to 20 digits.
            let number = if stem.len() == 20 { stem.parse::<u64>().ok() } else { None };
            match (number, kind) {
                (Some(number), WAITING) => waiting.push(number),
                (Some(number), SENT) => sent.push((number, path)),
                (Some(_), DAMAGED) => {}
                (None, "tmp") => {
                    std::fs::remove_file(&path).map_err(|source| io_error(&path, source))?
                }
                _ => {
                    let problem = "not a spool file: give the spool a directory of its own";
                    return Err(io_error(&path, std::io::Error::other(problem)));
                }
            }
        }

        waiting.sort_unstable();
        sent.sort_unstable();
        let newest = sent.pop();
        for (_, path) in sent {
            remove(&path)?;
        }

        Ok(SpoolFiles { waiting, sent: newest.map(|(number, _)| number) })
    }

    fn path_of(&self, number: u64, kind: &str) -> PathBuf {
        self.dir.join(format!("{number:020}.{kind}"))
    }

    fn read(&self, path: &Path) -> Result<Checkpoint, CheckpointFileError> {
        let mut line = Vec::new();
        File::open(path)
            .and_then(|file| file.take(MAX_LINE_BYTES.saturating_add(2)).read_to_end(&mut line))
            .map_err(|source| io_error(path, source))?;

        let line = line.strip_suffix(b"\n").unwrap_or(&line);
        let checkpoint = Checkpoint::from_line(line)
            .map_err(|source| CheckpointFileError::Content { path: path.to_owned(), source })?;
        if checkpoint.cluster != self.cluster {
            let path = path.to_owned();
            let actual = checkpoint.cluster;
            return Err(CheckpointFileError::WrongCluster { path, actual });
        }

        Ok(checkpoint)
    }

    /// Loads a waiting checkpoint. Logs an error and returns `None` if its file was deleted or is
    /// corrupt.
    fn load(&self, number: u64) -> Result<Option<Checkpoint>, CheckpointFileError> {
        let path = self.path_of(number, WAITING);
        match self.read(&path) {
            Ok(checkpoint) => Ok(Some(checkpoint)),
            Err(CheckpointFileError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {
                tracing::error!(
                    path = %path.display(),
                    event = "syslog.spool_file_deleted",
                    "a checkpoint in the syslog spool has been deleted"
                );
                self.lost.fetch_add(1, Ordering::Relaxed);
                Ok(None)
            }
            Err(error @ CheckpointFileError::Content { .. }) => {
                tracing::error!(
                    %error,
                    event = "syslog.spool_file_corrupt",
                    "a checkpoint in the syslog spool is corrupt; renaming its file"
                );
                let damaged_path = self.path_of(number, DAMAGED);
                std::fs::rename(&path, &damaged_path).map_err(|source| io_error(&path, source))?;
                self.lost.fetch_add(1, Ordering::Relaxed);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns up to `limit` of the oldest waiting checkpoints, with their numbers.
    pub(super) fn oldest(
        &self,
        limit: usize,
    ) -> Result<Vec<SpooledCheckpoint>, CheckpointFileError> {
        let numbers: Vec<u64> =
            self.queue.lock().waiting.iter().take(limit).map(|entry| entry.number).collect();

        let mut checkpoints = Vec::with_capacity(numbers.len());
        for number in numbers {
            match self.load(number)? {
                Some(checkpoint) => checkpoints.push(SpooledCheckpoint { number, checkpoint }),
                None => self.forget(&[number]),
            }
        }
        Ok(checkpoints)
    }

    /// Marks the checkpoints with these numbers as sent. Until this returns, they may be sent
    /// again.
    pub(super) fn mark_sent(&self, numbers: &[u64]) -> Result<(), CheckpointFileError> {
        let Some(newest) = numbers.iter().copied().max() else { return Ok(()) };

        let from = self.path_of(newest, WAITING);
        let to = self.path_of(newest, SENT);
        std::fs::rename(&from, &to).map_err(|source| io_error(&from, source))?;

        let previous = self.queue.lock().sent.replace(newest);
        for number in numbers.iter().filter(|number| **number != newest) {
            remove(&self.path_of(*number, WAITING))?;
        }
        if let Some(previous) = previous {
            remove(&self.path_of(previous, SENT))?;
        }

        self.forget(numbers);
        Ok(())
    }

    fn forget(&self, numbers: &[u64]) {
        let mut queue = self.queue.lock();
        queue.waiting.retain(|entry| !numbers.contains(&entry.number));
        self.count.send_replace(queue.waiting.len());
    }

    /// Hands the directory lock to the caller, who keeps it with the spool's tasks. The lock is
    /// then released when the server stops, even if the metrics still refer to the spool.
    pub(in super::super) fn take_lock(&self) -> Option<Lock> {
        self.lock.lock().take()
    }

    /// Returns a receiver that tracks the number of waiting checkpoints.
    pub(super) fn count(&self) -> watch::Receiver<usize> {
        self.count.subscribe()
    }

    /// Returns the number of waiting checkpoints.
    pub(super) fn waiting(&self) -> usize {
        *self.count.borrow()
    }

    /// Returns when the oldest checkpoint waiting in the spool was signed, or `None` if none is
    /// waiting.
    pub(super) fn oldest_signed(&self) -> Option<Timestamp> {
        self.queue.lock().waiting.front().map(|entry| entry.signed)
    }

    /// Returns the number of checkpoints that were replaced by a newer one since startup because
    /// the spool was full.
    pub(super) fn replaced(&self) -> u64 {
        self.replaced.load(Ordering::Relaxed)
    }

    /// Returns the number of checkpoints that were found corrupt or deleted since startup.
    pub(super) fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }
}

impl CheckpointSink for Spool {
    const FAULT_KIND: FaultKind = FaultKind::SyslogSpool;

    fn path(&self) -> &Path {
        &self.dir
    }

    /// Adds a checkpoint. If the spool is full, the new checkpoint replaces the newest waiting
    /// checkpoint, because it covers all the audit records that the replaced checkpoint covered.
    fn append(&self, checkpoint: &Checkpoint) -> Result<(), CheckpointFileError> {
        let number = {
            let mut queue = self.queue.lock();
            let number = queue.next;
            queue.next = number.saturating_add(1);
            number
        };

        let path = self.path_of(number, WAITING);
        let line = checkpoint.to_line().map_err(|error| io_error(&path, error.into()))?;
        // Write outside the lock, so that readers of the queue never wait for the disk.
        StdFs.write_atomically(&path, line.as_bytes()).map_err(|source| io_error(&path, source))?;

        let displaced = {
            let mut queue = self.queue.lock();
            let is_full = queue.waiting.len() >= self.limit;
            let displaced = if is_full { queue.waiting.pop_back() } else { None };
            queue.waiting.push_back(Waiting { number, signed: checkpoint.fields.time });
            self.count.send_replace(queue.waiting.len());
            displaced
        };
        if let Some(displaced) = displaced {
            self.replaced.fetch_add(1, Ordering::Relaxed);
            remove(&self.path_of(displaced.number, WAITING))?;
        }
        Ok(())
    }
}

/// Creates the directory if it is missing. Its parent must exist.
fn create_dir(dir: &Path) -> std::io::Result<()> {
    match DirBuilder::new().mode(0o750).create(dir) {
        Ok(()) => File::open(parent(dir))?.sync_all(),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}

/// Locks the directory itself instead of a lock file. A lock file would stay open, and closing a
/// file on a mount that hangs blocks the exit of the process and the start of its children. Closing
/// a directory does not block.
fn lock(dir: &Path) -> Result<Lock, CheckpointFileError> {
    let file = File::open(dir).map_err(|source| io_error(dir, source))?;
    file.try_lock().map_err(|error| io_error(dir, error.into()))?;
    Ok(Lock(file))
}

/// Removes a spool file. Succeeds if the file does not exist.
fn remove(path: &Path) -> Result<(), CheckpointFileError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(io_error(path, error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn io_error(path: &Path, source: std::io::Error) -> CheckpointFileError {
    CheckpointFileError::Io { path: path.to_owned(), source }
}
