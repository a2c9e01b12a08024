//! Sends a snapshot to a member in chunks.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use holdfast_proto::peer::v1 as pb;

use crate::storage::snapshot::SnapshotFile;

/// Maximum number of snapshot bytes in one message.
const CHUNK_BYTES: usize = 256 * 1024;

/// Timeout for the connection to accept one chunk. A connection can stay open without accepting any
/// data.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a member to verify and install a small snapshot after the last chunk was sent.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);
/// The slowest supported speed of verifying and installing a snapshot. The timeout is extended by
/// the time that the snapshot takes at this speed.
const MIN_INSTALL_BYTES_PER_SECOND: u64 = 1024 * 1024;

/// Reads a snapshot file and sends it in chunks. Stops early if the receiver is put on the
/// deny-list.
///
/// # Errors
/// Fails with [`io::ErrorKind::TimedOut`] if the connection does not accept a chunk within 20 s.
pub(super) async fn send_chunks(
    file: SnapshotFile,
    header: pb::SnapshotHeader,
    sender: tokio::sync::mpsc::Sender<pb::SnapshotChunk>,
    denied: impl Fn() -> bool,
) -> io::Result<()> {
    let size = file.bytes();

    // Only the first chunk carries the header.
    let mut header = Some(header);
    let mut offset = 0u64;

    loop {
        let length =
            CHUNK_BYTES.min(usize::try_from(size.saturating_sub(offset)).unwrap_or(usize::MAX));
        let reader = file.clone();
        let data = holdfast_core::runtime::blocking(move || reader.read_chunk(offset, length))
            .await
            .map_err(io::Error::other)??;

        let next = offset.saturating_add(data.len() as u64);
        let chunk = pb::SnapshotChunk {
            header: header.take(),
            offset,
            data: Bytes::from(data),
            done: next >= size,
        };
        let is_last = chunk.done;

        if denied() {
            return Ok(());
        }
        let is_accepted = send_chunk(&sender, chunk).await?;
        if !is_accepted || is_last {
            return Ok(());
        }

        offset = next;
    }
}

/// Passes one snapshot chunk to the connection. Returns false if the call was cancelled, in which
/// case nothing is left to do.
async fn send_chunk<T>(sender: &tokio::sync::mpsc::Sender<T>, chunk: T) -> io::Result<bool> {
    match tokio::time::timeout(CHUNK_TIMEOUT, sender.send(chunk)).await {
        Ok(result) => Ok(result.is_ok()),
        Err(_) => {
            Err(io::Error::new(io::ErrorKind::TimedOut, "timed out sending a snapshot chunk"))
        }
    }
}

/// Resolves to the error that the sending side observes if the snapshot transfer fails or times
/// out. Stays pending while the transfer makes progress.
pub(super) async fn wait_for_send_error(
    sending: tokio::task::JoinHandle<io::Result<()>>,
    size_bytes: u64,
) -> io::Error {
    let extra = Duration::from_secs(size_bytes / MIN_INSTALL_BYTES_PER_SECOND);
    match sending.await {
        Ok(Err(error)) => return error,

        // All chunks were sent. The caller stops waiting for this function when the member
        // responds.
        Ok(Ok(())) => tokio::time::sleep(INSTALL_TIMEOUT.saturating_add(extra)).await,
        Err(error) => return io::Error::other(error),
    }

    let message = "timed out waiting for the member to install the snapshot";
    io::Error::new(io::ErrorKind::TimedOut, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stalled_connection_times_out_and_cancelled_call_is_not_an_error() {
        let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
        assert!(send_chunk(&sender, 1).await.unwrap());

        let began = tokio::time::Instant::now();
        let stuck = send_chunk(&sender, 2).await.unwrap_err();
        assert_eq!((stuck.kind(), began.elapsed()), (io::ErrorKind::TimedOut, CHUNK_TIMEOUT));

        assert_eq!(receiver.recv().await, Some(1));
        assert!(send_chunk(&sender, 3).await.unwrap());

        drop(receiver);
        assert!(!send_chunk(&sender, 4).await.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn install_times_out_if_member_never_responds_after_last_chunk() {
        let began = tokio::time::Instant::now();
        let late = wait_for_send_error(tokio::spawn(async { Ok(()) }), 0).await;
        assert_eq!((late.kind(), began.elapsed()), (io::ErrorKind::TimedOut, INSTALL_TIMEOUT));

        let began = tokio::time::Instant::now();
        wait_for_send_error(tokio::spawn(async { Ok(()) }), 5 << 30).await;
        assert_eq!(began.elapsed(), INSTALL_TIMEOUT + Duration::from_secs(5 * 1024));

        let broken = async { Err(io::Error::from(io::ErrorKind::InvalidData)) };
        assert_eq!(
            wait_for_send_error(tokio::spawn(broken), 0).await.kind(),
            io::ErrorKind::InvalidData
        );
    }
}
