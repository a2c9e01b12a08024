//! Backups.

use futures::TryStreamExt as _;
use holdfast_proto::v1;

use super::call::stream_error;
use super::error::ClientError;
use super::rpc::ResponseStream;
use super::{Client, new_request_id, wire};

/// A backup download in progress: its manifest and the stream of the file's bytes.
pub struct IncomingBackup {
    client: Client,
    /// The description of the backup.
    pub manifest: v1::BackupManifest,
    chunks: ResponseStream<v1::CreateBackupResponse>,
}

impl Client {
    /// Requests a backup of the cluster's state. A partial download is not a backup and cannot be
    /// resumed.
    pub async fn create_backup(&self) -> Result<IncomingBackup, ClientError> {
        let request = v1::CreateBackupRequest { request_id: new_request_id() };
        let mut pieces = self.read_stream(request).await?;
        let first = pieces.try_next().await.map_err(|status| self.read_stream_error(&status))?;
        let manifest = wire::present(first.and_then(|first| first.manifest), "manifest")?;
        Ok(IncomingBackup { client: self.clone(), manifest, chunks: pieces })
    }

    /// Records that the restore of the backup with this file name was rehearsed successfully.
    pub async fn record_rehearsal(&self, backup: String) -> Result<(), ClientError> {
        let message = v1::RecordRehearsalRequest { request_id: new_request_id(), backup };
        self.call(message).await.map(drop)
    }

    /// Converts the status of a broken read-only stream into an error.
    pub(super) fn read_stream_error(&self, status: &tonic::Status) -> ClientError {
        match self.pool().preferred() {
            Some(endpoint) => stream_error(status, endpoint).0.for_read_only_call(),
            None => ClientError::BadResponse("there is no endpoint to call".to_owned()),
        }
    }
}

impl IncomingBackup {
    /// Returns the next bytes of the backup file, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<bytes::Bytes>, ClientError> {
        let piece = self
            .chunks
            .try_next()
            .await
            .map_err(|status| self.client.read_stream_error(&status))?;
        let cut_off = "the server ended before the backup was complete";
        let piece = piece.ok_or_else(|| ClientError::BadResponse(cut_off.to_owned()))?;
        Ok((!piece.complete).then_some(piece.data))
    }
}
