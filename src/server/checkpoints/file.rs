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
        let OpenedFile { mut file, is_new } =
            open_or_create(&self.path).map_err(|source| self.io_error(source))?;

        // If another process is appending, its unfinished line would look torn and be truncated.
        // Fail instead; the writer tries again in a second.
        file.try_lock().map_err(|error| self.io_error(error.into()))?;
        if is_new {
            return Ok((file, None));
        }

        let Tail { bytes: tail, file_length } =
            read_tail(&mut file).map_err(|source| self.io_error(source))?;

        // Split the tail after its last newline, into the complete lines and a torn remainder.
        let complete_bytes =
            tail.iter().rposition(|byte| *byte == b'\n').map_or(0, |index| index.saturating_add(1));

        let (lines, torn) = tail.split_at(complete_bytes);
        let last = lines
            .strip_suffix(b"\n")
            .and_then(|lines| lines.rsplit(|byte| *byte == b'\n').next())
            .map(|line| self.parse_line(line))
            .transpose()?;

        // A torn checkpoint either starts with the prefix, or ends inside it.
        if !torn.starts_with(LINE_PREFIX) && !LINE_PREFIX.starts_with(torn) {
            // The partial line is not a checkpoint, so it must not be truncated.
            return Err(self.content_error(EvidenceError::TruncatedLine));
        }
        if !torn.is_empty() {
            tracing::warn!(
                path = %self.path.display(),
                event = "checkpoint.torn_line_removed",
                "removed an incomplete last checkpoint"
            );

            file.set_len(file_length.saturating_sub(torn.len() as u64))
                .map_err(|source| self.io_error(source))?;
        }

        file.seek(SeekFrom::End(0)).map_err(|source| self.io_error(source))?;
        Ok((file, last))
    }

    fn parse_line(&self, line: &[u8]) -> Result<Checkpoint, CheckpointFileError> {
        let checkpoint =
            Checkpoint::from_line(line).map_err(|source| self.content_error(source))?;
        if checkpoint.cluster != self.cluster {
            let path = self.path.clone();
            let actual = checkpoint.cluster;
            return Err(CheckpointFileError::WrongCluster { path, actual });
        }

        Ok(checkpoint)
    }

    fn io_error(&self, source: std::io::Error) -> CheckpointFileError {
        CheckpointFileError::Io { path: self.path.clone(), source }
    }

    fn content_error(&self, source: EvidenceError) -> CheckpointFileError {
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
        let line = checkpoint.to_line().map_err(|error| self.io_error(error.into()))?;
        let (mut file, _) = self.open()?;
        file.write_all(line.as_bytes()).map_err(|source| self.io_error(source))?;
        file.sync_all().map_err(|source| self.io_error(source))
    }
}

/// A file that is open for appending.
pub(in super::super) struct OpenedFile {
    pub(in super::super) file: File,
    /// Whether this call has created the file.
    is_new: bool,
}

/// Opens or creates a file for appending.
pub(in super::super) fn open_or_create(path: &Path) -> std::io::Result<OpenedFile> {
    let mut options = OpenOptions::new();
    options.read(true).append(true);
    match options.open(path) {
        Ok(file) => return Ok(OpenedFile { file, is_new: false }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }

    // Use `create_new`, because `create` would follow a dangling symbolic link.
    let opened_file = match options.clone().create_new(true).mode(0o640).open(path) {
        Ok(file) => OpenedFile { file, is_new: true },
        // Another task, or another server on the same share, has just created the file.
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
            OpenedFile { file: options.open(path)?, is_new: false }
        }
        Err(error) => return Err(error),
    };

    File::open(parent(path))?.sync_all()?;
    Ok(opened_file)
}

/// The end of a file.
struct Tail {
    bytes: Vec<u8>,
    /// The length of the whole file, in bytes.
    file_length: u64,
}

/// Returns the tail of a file, long enough for one complete and one torn line.
fn read_tail(file: &mut File) -> std::io::Result<Tail> {
    let file_length = file.metadata()?.len();
    file.seek(SeekFrom::Start(file_length.saturating_sub(MAX_LINE_BYTES.saturating_mul(2))))?;

    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(Tail { bytes, file_length })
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
