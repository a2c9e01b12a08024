//! Backups.

use holdfast_proto::v1;
use holdfast_proto::v1::backup_service_client::BackupServiceClient;
use tonic::Streaming;

use super::call::stream_error;
use super::error::ClientError;
use super::{Client, new_request_id, wire};

/// A backup download in progress: its manifest and the stream of snapshot chunks.
pub struct IncomingBackup {
    client: Client,
    /// The signed description of the backup's contents.
    pub manifest: v1::BackupManifest,
    chunks: Streaming<v1::CreateBackupResponse>,
}

impl Client {
    /// Requests a backup of the cluster's state. A partial download is not a backup and cannot be
    /// resumed.
    ///
    /// # Errors
    /// Fails if the caller is not an administrator, no quorum records the call, or the server
    /// cannot take a snapshot.
    pub async fn create_backup(&self) -> Result<IncomingBackup, ClientError> {
        let request = v1::CreateBackupRequest { request_id: new_request_id() };
        let open = |channel, request| async move {
            BackupServiceClient::new(channel).create_backup(request).await
        };
        let mut pieces = self.read_stream(&request, open).await?;
        let first = pieces.message().await.map_err(|status| self.read_stream_error(&status))?;
        let manifest = wire::present(first.and_then(|first| first.manifest), "manifest")?;
        Ok(IncomingBackup { client: self.clone(), manifest, chunks: pieces })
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
    /// Returns the next chunk of the backup's snapshot, or `None` at the end.
    ///
    /// # Errors
    /// Fails if the server stopped or the connection broke.
    pub async fn next(&mut self) -> Result<Option<bytes::Bytes>, ClientError> {
        let piece =
            self.chunks.message().await.map_err(|status| self.client.read_stream_error(&status))?;
        Ok(piece.map(|piece| piece.data))
    }
}
