//! `holdfast.v1.BackupService`.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use holdfast_auth::{Operation, Permit};
use holdfast_core::domain::RequestId;
use holdfast_proto::v1;
use holdfast_proto::v1::backup_service_server::BackupService;
use tonic::{Request, Response, Status};

use super::api::Api;
use super::decode;
use super::gate::ask;
use crate::service::{ServiceError, SignedBackup};

/// Bytes of the snapshot in one message.
const PIECE_BYTES: usize = 256 * 1024;

type Pieces = Pin<Box<dyn Stream<Item = Result<v1::CreateBackupResponse, Status>> + Send>>;

#[tonic::async_trait]
impl BackupService for Api {
    type CreateBackupStream = Pieces;

    async fn create_backup(
        &self,
        request: Request<v1::CreateBackupRequest>,
    ) -> Result<Response<Pieces>, Status> {
        let record = |permit: Permit, id| async move { self.backup.record(&permit, id).await };
        self.gate.call(request, Operation::CreateBackup, record).await?;
        let (gate, backup) = (Arc::clone(&self.gate), Arc::clone(&self.backup));
        let pieces = async_stream::try_stream! {
            let taken = backup.take().await.map_err(|error| gate.status(error))?;
            let file = taken.file.clone();
            yield v1::CreateBackupResponse { manifest: Some(manifest(taken)), data: Bytes::new() };
            let mut offset = 0;
            while offset < file.bytes() {
                let from = file.clone();
                let piece = holdfast_core::runtime::blocking(move || from.read_chunk(offset, PIECE_BYTES));
                let piece = piece.await.map_err(std::io::Error::other).flatten();
                let unread = |_| ServiceError::Unexpected("a snapshot can't be read back");
                let data = Bytes::from(piece.map_err(unread).map_err(|error| gate.status(error))?);
                offset += data.len() as u64;
                yield v1::CreateBackupResponse { manifest: None, data };
            }
        };
        Ok(Response::new(Box::pin(pieces)))
    }
}

ask!(v1::CreateBackupRequest, RequestId, |request| {
    Ok(decode::request_id(&request.request_id)?)
});

/// What stands at the beginning of a backup.
pub fn manifest(taken: SignedBackup) -> v1::BackupManifest {
    let SignedBackup { file, cluster, facts, node, signature, signer_chain, free_node, audit } =
        taken;
    v1::BackupManifest {
        cluster_id: cluster.to_string(),
        size_bytes: file.bytes(),
        sha256: Bytes::copy_from_slice(&facts.sha256),
        created_at_ms: facts.created_at.as_millis(),
        node_id: node.get(),
        signature,
        signer_chain,
        free_node_id: free_node.get(),
        audit_sequence: audit.sequence,
        audit_hash: Bytes::copy_from_slice(&audit.hash),
    }
}
