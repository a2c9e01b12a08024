//! A new backup as an asynchronous stream.

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use holdfast_replication::storage::backup::BackupStream;
use holdfast_service::ServiceError;

/// A part of a backup file.
pub(crate) struct Piece {
    pub(crate) data: Bytes,
    /// The number of the snapshot's bytes that have been read so far.
    pub(crate) done_bytes: u64,
}

/// Returns the bytes of a backup file in pieces.
pub(crate) fn pieces(backup: BackupStream) -> BoxStream<'static, Result<Piece, ServiceError>> {
    futures::stream::try_unfold(backup, read_piece).boxed()
}

/// Reads, compresses and encrypts the next piece on a blocking thread, and hands the backup back.
async fn read_piece(
    mut backup: BackupStream,
) -> Result<Option<(Piece, BackupStream)>, ServiceError> {
    holdfast_core::runtime::blocking(move || {
        let Some(data) = backup.next().transpose()? else { return Ok(None) };
        let piece = Piece { data: Bytes::from(data), done_bytes: backup.done_bytes() };
        Ok(Some((piece, backup)))
    })
    .await
    .map_err(std::io::Error::other)
    .flatten()
    .map_err(|_| ServiceError::Unexpected("a snapshot can't be read back"))
}
