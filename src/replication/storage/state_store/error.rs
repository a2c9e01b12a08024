//! Errors of the state store.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_state::StoreError;

use super::engine::EngineError;

/// The reason why a state store cannot be opened, verified or replaced. None of these is fatal to
/// the node as long as the state store can be rebuilt.
#[derive(Debug, thiserror::Error)]
pub enum StateStoreError {
    /// The engine failed, or a record is invalid.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// An operation on one of the state store's files failed.
    #[error("can't {operation} {path}")]
    Io {
        /// The file operation that failed, as a verb phrase for the error message.
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The format marker (`CURRENT`) is damaged or has another version.
    #[error("{0} is damaged or of another format version")]
    Marker(PathBuf),
    /// The engine's files differ from those left by the clean shutdown.
    #[error("files of {0} changed after the state store was closed")]
    Changed(PathBuf),
    /// The state store cannot be closed cleanly, because its verification after a crash has not
    /// finished.
    #[error("its check after a crash had not ended")]
    Unchecked,
    /// The records do not match the checksums of their sections.
    #[error("the records do not match the checksums of their sections")]
    SectionChecksums,
    /// The records do not match the state metadata (I4).
    #[error(
        "the records do not match the state metadata: found {found_records} with digest \
         {found_digest}, expected {expected_records} with digest {expected_digest}"
    )]
    Digest {
        /// Number of records actually found in the state store.
        found_records: u64,
        /// Digest of the records found, in hexadecimal.
        found_digest: String,
        /// Number of records according to the state metadata.
        expected_records: u64,
        /// Digest according to the state metadata, in hexadecimal.
        expected_digest: String,
    },
}

impl StateStoreError {
    pub(super) fn io(
        operation: &'static str,
        path: &Path,
    ) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { operation, path, source }
    }
}

impl From<EngineError> for StateStoreError {
    fn from(error: EngineError) -> Self {
        Self::Store(error.into())
    }
}
