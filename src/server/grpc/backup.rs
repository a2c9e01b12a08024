//! `holdfast.v1.BackupService`.

use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use holdfast_auth::{Operation, Permit};
use holdfast_core::domain::{FieldError, RequestId, Text};
use holdfast_proto::v1;
use holdfast_proto::v1::backup_service_server::BackupService;
use holdfast_state::CommandBody;
use tonic::{Request, Response, Status};

use super::api::Api;
use super::authorizer::{ChangeRequest, ask};
use super::{decode, encode};
use crate::backups::{BackupName, pieces};

type ChunkStream = Pin<Box<dyn Stream<Item = Result<v1::CreateBackupResponse, Status>> + Send>>;

#[tonic::async_trait]
impl BackupService for Api {
    type CreateBackupStream = ChunkStream;

    async fn create_backup(
        &self,
        request: Request<v1::CreateBackupRequest>,
    ) -> Result<Response<ChunkStream>, Status> {
        let record = |permit: Permit, id| async move {
            // The read makes a preceding rekey visible. A server without a key refuses before the
            // stream begins, so that the client tries another one.
            self.context.read_linearizable(&permit, |_| Ok(())).await?;
            let key = self.backup.key().await?;
            self.backup.record(&permit, id).await.map(|()| key)
        };
        let key = self.gate.call(request, Operation::CreateBackup, record).await?.into_inner();
        let (gate, backup) = (Arc::clone(&self.gate), Arc::clone(&self.backup));
        let chunks = async_stream::try_stream! {
            let taken = backup.take(&key).await.map_err(|error| gate.status(error))?;
            let manifest = Some(taken.manifest().clone());
            yield v1::CreateBackupResponse { manifest, ..Default::default() };
            let mut pieces = pieces(taken);
            while let Some(piece) = pieces.next().await {
                let data = piece.map_err(|error| gate.status(error))?;
                yield v1::CreateBackupResponse { data, ..Default::default() };
            }
            yield v1::CreateBackupResponse { complete: true, ..Default::default() };
        };
        Ok(Response::new(Box::pin(chunks)))
    }

    async fn record_rehearsal(
        &self,
        request: Request<v1::RecordRehearsalRequest>,
    ) -> Result<Response<v1::RecordRehearsalResponse>, Status> {
        let done = self.gate.change(request, Operation::RecordRehearsal).await?;
        let position = Some(encode::position(done.position));
        Ok(Response::new(v1::RecordRehearsalResponse { changed: done.changed, position }))
    }
}

ask!(v1::CreateBackupRequest, RequestId, |request| {
    Ok(decode::request_id(&request.request_id)?)
});

ask!(v1::RecordRehearsalRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let name = request.backup.parse::<BackupName>();
    name.map_err(|error| FieldError::new("backup", error.to_string()))?;
    Ok((id, CommandBody::RecordRehearsal(Text::name("backup", request.backup)?)))
});
