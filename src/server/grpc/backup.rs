//! `holdfast.v1.BackupService`.

use std::sync::Arc;

use futures::StreamExt as _;
use holdfast_auth::Permit;
use holdfast_core::domain::{FieldError, RequestId, Text};
use holdfast_proto::v1;
use holdfast_service::ServiceError;
use holdfast_state::CommandBody;

use super::api::{Api, handlers};
use super::authorizer::{ChangeRequest, parser};
use super::decode;
use super::dispatch::Responses;
use crate::backups::{BackupName, pieces};

handlers! {
    CreateBackup(CreateBackupRequest) => stream create_backup;
    RecordRehearsal(RecordRehearsalRequest);
}

impl Api {
    async fn create_backup(
        &self,
        permit: Permit,
        id: RequestId,
    ) -> Result<Responses<v1::CreateBackupResponse>, ServiceError> {
        // The read makes a preceding rekey visible. A server without a key refuses before the
        // stream begins, so that the client tries another one.
        self.context.read_linearizable(&permit, |_| Ok(())).await?;
        let key = self.backup.key().await?;
        self.backup.record(&permit, id).await?;
        let backup = Arc::clone(&self.backup);
        Ok(Box::pin(async_stream::try_stream! {
            let taken = backup.take(&key).await?;
            let manifest = Some(taken.manifest().clone());
            yield v1::CreateBackupResponse { manifest, ..Default::default() };
            let mut pieces = pieces(taken);
            while let Some(piece) = pieces.next().await {
                let data = piece?;
                yield v1::CreateBackupResponse { data, ..Default::default() };
            }
            yield v1::CreateBackupResponse { complete: true, ..Default::default() };
        }))
    }
}

parser!(v1::CreateBackupRequest, RequestId, |request| {
    Ok(decode::request_id(&request.request_id)?)
});

parser!(v1::RecordRehearsalRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let name = request.backup.parse::<BackupName>();
    name.map_err(|error| FieldError::new("backup", error.to_string()))?;
    Ok((id, CommandBody::RecordRehearsal(Text::name("backup", request.backup)?)))
});
