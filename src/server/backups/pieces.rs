//! A new backup as an asynchronous stream.

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use holdfast_replication::storage::backup::BackupStream;
use holdfast_service::ServiceError;

/// Returns the bytes of a backup file, each piece with the number of the snapshot's bytes that have
/// been read. They are read, compressed and encrypted on a blocking thread.
pub(crate) fn pieces(
    backup: BackupStream,
) -> BoxStream<'static, Result<(Bytes, u64), ServiceError>> {
    let next = |mut backup: BackupStream| async move {
        let read = holdfast_core::runtime::blocking(move || {
            let Some(piece) = backup.next().transpose()? else { return Ok(None) };
            let item = (Bytes::from(piece), backup.done_bytes());
            Ok(Some((item, backup)))
        });

        let read = read.await.map_err(std::io::Error::other).flatten();
        read.map_err(|_| ServiceError::Unexpected("a snapshot can't be read back"))
    };

    futures::stream::try_unfold(backup, next).boxed()
}
