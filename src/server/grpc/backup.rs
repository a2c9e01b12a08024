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
use super::authorizer::ask;
use super::decode;
use holdfast_service::{ServiceError, SignedBackup};

/// Maximum number of snapshot bytes in one message of a backup stream.
const CHUNK_BYTES: usize = 256 * 1024;

type ChunkStream = Pin<Box<dyn Stream<Item = Result<v1::CreateBackupResponse, Status>> + Send>>;

#[tonic::async_trait]
impl BackupService for Api {
    type CreateBackupStream = ChunkStream;

    async fn create_backup(
        &self,
        request: Request<v1::CreateBackupRequest>,
    ) -> Result<Response<ChunkStream>, Status> {
        let record = |permit: Permit, id| async move { self.backup.record(&permit, id).await };
        self.gate.call(request, Operation::CreateBackup, record).await?;
        let (gate, backup) = (Arc::clone(&self.gate), Arc::clone(&self.backup));
        let chunks = async_stream::try_stream! {
            let taken = backup.take().await.map_err(|error| gate.status(error))?;
            let file = taken.file.clone();
            yield v1::CreateBackupResponse { manifest: Some(manifest(taken)), data: Bytes::new() };
            let mut offset = 0;
            while offset < file.bytes() {
                let from = file.clone();
                let chunk = holdfast_core::runtime::blocking(move || from.read_chunk(offset, CHUNK_BYTES));
                let chunk = chunk.await.map_err(std::io::Error::other).flatten();
                let unread = |_| ServiceError::Unexpected("a snapshot can't be read back");
                let data = Bytes::from(chunk.map_err(unread).map_err(|error| gate.status(error))?);
                offset += data.len() as u64;
                yield v1::CreateBackupResponse { manifest: None, data };
            }
        };
        Ok(Response::new(Box::pin(chunks)))
    }
}

ask!(v1::CreateBackupRequest, RequestId, |request| {
    Ok(decode::request_id(&request.request_id)?)
});

/// Builds the manifest with which a backup begins.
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
