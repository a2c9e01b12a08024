//! What may be wrong with a view.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_state::StoreError;

use super::engine::EngineError;

/// Why a view can't be opened, checked or replaced. None is fatal for the node as long as the view can be rebuilt.
#[derive(Debug, thiserror::Error)]
pub enum ViewError {
    /// The engine or a record failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A file operation failed.
    #[error("can't {what} {path}")]
    Io {
        /// What was tried.
        what: &'static str,
        /// On which file or directory.
        path: PathBuf,
        /// Why it failed.
        #[source]
        source: io::Error,
    },
    /// The marker of the format is damaged, or of another version.
    #[error("{0} is damaged or of another format version")]
    Marker(PathBuf),
    /// The engine's files are not those that an orderly stop left.
    #[error("files of {0} changed after the view was closed")]
    Changed(PathBuf),
    /// It was closed while it was being checked.
    #[error("its check after a crash had not ended")]
    Unchecked,
    /// The records are not those that the sums of their sections describe.
    #[error("the records do not match the checksums of their sections")]
    Sums,
    /// The records are not those that the heads describe (I4).
    #[error(
        "the records do not match the heads: found {found_records} with digest {found_digest}, expected \
         {expected_records} with digest {expected_digest}"
    )]
    Digest {
        /// Records counted.
        found_records: u64,
        /// Their digest, in hexadecimal.
        found_digest: String,
        /// Records that the heads say.
        expected_records: u64,
        /// The digest that the heads say.
        expected_digest: String,
    },
}

impl ViewError {
    pub(super) fn io(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { what, path, source }
    }
}

impl From<EngineError> for ViewError {
    fn from(error: EngineError) -> Self {
        Self::Store(error.into())
    }
}
