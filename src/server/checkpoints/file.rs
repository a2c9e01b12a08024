//! The checkpoint file, which an external log shipper copies off the server.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use holdfast_client::evidence::{Checkpoint, EvidenceError};
use holdfast_core::domain::ClusterId;
use holdfast_core::faults::FaultKind;
use holdfast_core::fs::parent;

use super::{CheckpointFileError, CheckpointSink};

/// Maximum length of a line in the checkpoint file, in bytes, including its newline.
const MAX_LINE_BYTES: u64 = 64 * 1024 + 1;

/// The prefix of every line in the checkpoint file. Distinguishes a torn checkpoint from foreign
/// content.
const LINE_PREFIX: &[u8] = b"{\"format\":\"holdfast audit checkpoint ";

/// The file that checkpoints are appended to.
#[derive(Debug)]
pub(in super::super) struct CheckpointFile {
    path: PathBuf,
    cluster: ClusterId,
}

impl CheckpointFile {
    /// Opens this cluster's checkpoint file, creating it if it is missing. Also returns its newest
    /// checkpoint, which has not been verified yet.
    pub(in super::super) fn load(
        path: &Path,
        cluster: ClusterId,
    ) -> Result<(Self, Option<Checkpoint>), CheckpointFileError> {
        let file = Self { path: path.to_owned(), cluster };
        let (_, last) = file.open()?;
        Ok((file, last))
    }

    /// Opens and locks the checkpoint file for appending, and truncates a torn last line left by a
    /// crash or a full disk. Also returns the file's last checkpoint, if any.
    fn open(&self) -> Result<(File, Option<Checkpoint>), CheckpointFileError> {
        let opened = open_or_create(&self.path);
        let (mut file, created) = opened.map_err(|source| self.io(source))?;

        // If another process is appending, fail rather than truncate its line. The next attempt
        // follows in a second.
        file.try_lock().map_err(|error| self.io(error.into()))?;
        if created {
            return Ok((file, None));
        }

        let (tail, length) = read_tail(&mut file).map_err(|source| self.io(source))?;
        let complete_bytes =
            tail.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at.saturating_add(1));
        let (lines, torn) = tail.split_at_checked(complete_bytes).unwrap_or_default();
        let last = lines.strip_suffix(b"\n").and_then(|lines| lines.rsplit(|b| *b == b'\n').next());
        let last = last.map(|line| self.read(line)).transpose()?;

        if !torn.starts_with(LINE_PREFIX) && !LINE_PREFIX.starts_with(torn) {
            // The partial line is not a checkpoint, so it must not be truncated.
            return Err(self.content(EvidenceError::TruncatedLine));
        }
        if !torn.is_empty() {
            tracing::warn!(
                path = %self.path.display(),
                event = "checkpoint.torn_line_removed",
                "removed an incomplete last checkpoint"
            );
            let torn = u64::try_from(torn.len()).unwrap_or(0);
            file.set_len(length.saturating_sub(torn)).map_err(|source| self.io(source))?;
        }

        file.seek(SeekFrom::End(0)).map_err(|source| self.io(source))?;
        Ok((file, last))
    }

    fn read(&self, line: &[u8]) -> Result<Checkpoint, CheckpointFileError> {
        let checkpoint = Checkpoint::from_line(line).map_err(|source| self.content(source))?;
        if checkpoint.cluster != self.cluster {
            let path = self.path.clone();
            let actual = checkpoint.cluster;
            return Err(CheckpointFileError::WrongCluster { path, actual });
        }

        Ok(checkpoint)
    }

    fn io(&self, source: std::io::Error) -> CheckpointFileError {
        CheckpointFileError::Io { path: self.path.clone(), source }
    }

    fn content(&self, source: EvidenceError) -> CheckpointFileError {
        CheckpointFileError::Content { path: self.path.clone(), source }
    }
}

impl CheckpointSink for CheckpointFile {
    const FAULT_KIND: FaultKind = FaultKind::CheckpointFile;

    fn path(&self) -> &Path {
        &self.path
    }

    /// Appends a checkpoint to the file and syncs it to disk. Reopens the file on each call, so
    /// that the file can be rotated.
    fn append(&self, checkpoint: &Checkpoint) -> Result<(), CheckpointFileError> {
        let line = checkpoint.to_line().map_err(|error| self.io(error.into()))?;
        let (mut file, _) = self.open()?;
        file.write_all(line.as_bytes())
            .and_then(|()| file.sync_all())
            .map_err(|source| self.io(source))
    }
}

/// Opens or creates a file for appending. Also returns whether the file was created.
pub(in super::super) fn open_or_create(path: &Path) -> std::io::Result<(File, bool)> {
    let mut options = OpenOptions::new();
    options.read(true).append(true);
    match options.open(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        opened => return opened.map(|file| (file, false)),
    }

    // Unlike `create`, `create_new` follows no dangling link.
    let opened = match options.clone().create_new(true).mode(0o640).open(path) {
        // Another task, or another server on the same share, has just created the file.
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
            (options.open(path)?, false)
        }
        created => (created?, true),
    };

    File::open(parent(path))?.sync_all()?;
    Ok(opened)
}

/// Returns the tail of a file, long enough for one complete and one torn line, and the file's
/// length.
fn read_tail(file: &mut File) -> std::io::Result<(Vec<u8>, u64)> {
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(MAX_LINE_BYTES.saturating_mul(2))))?;

    let mut tail = Vec::new();
    file.read_to_end(&mut tail)?;
    Ok((tail, length))
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn file_that_two_threads_create_at_once_opens_for_both() {
        let directory = tempfile::tempdir().unwrap();
        let barrier = Barrier::new(2);

        let open_all = || {
            let open = |number: u32| {
                barrier.wait();
                open_or_create(&directory.path().join(number.to_string())).err()
            };
            let errors: Vec<_> = (0..200).filter_map(open).collect();
            assert!(errors.is_empty(), "{errors:?}");
        };

        std::thread::scope(|scope| {
            scope.spawn(open_all);
            open_all();
        });
    }
}
