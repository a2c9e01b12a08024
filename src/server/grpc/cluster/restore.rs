//! The RPCs of `holdfast.v1.AdminService` that review and confirm a restore.

use holdfast_auth::Permit;
use holdfast_client::encode_record;
use holdfast_core::crypto::RootKey;
use holdfast_core::domain::{FieldError, RequestId};
use holdfast_proto::v1;
use holdfast_service::{Changed, ServiceError};
use holdfast_state::{CommandBody, query};

use crate::grpc::api::{Api, handlers};
use crate::grpc::authorizer::parser;
use crate::grpc::page::Page;
use crate::grpc::{decode, encode};

handlers! {
    ListChangesSinceRestore(ListChangesSinceRestoreRequest) => list_changes_since_restore;
    ConfirmRestore(ConfirmRestoreRequest) => confirm_restore;
}

impl Api {
    async fn list_changes_since_restore(
        &self,
        permit: Permit,
        page: Page<u64>,
    ) -> Result<v1::ListChangesSinceRestoreResponse, ServiceError> {
        let after = page.after.unwrap_or_default();
        let limit = page.limit();
        let changes = self
            .context
            .read_linearizable(&permit, move |store| {
                query::changes_since_restore(store, after, limit)
            })
            .await?;

        let (records, next_page_token) =
            page.cut(&changes, encode_record, |record| record.sequence);
        Ok(v1::ListChangesSinceRestoreResponse { records, next_page_token })
    }

    async fn confirm_restore(
        &self,
        permit: Permit,
        (id, root): (RequestId, RootKey),
    ) -> Result<v1::ConfirmRestoreResponse, ServiceError> {
        let body = CommandBody::ConfirmRestore { root_check: self.context.root_check_of(&root)? };
        let Changed { changed, position } = self.context.change(&permit, id, body).await?;
        Ok(v1::ConfirmRestoreResponse { changed, position: Some(encode::position(position)) })
    }
}

parser!(v1::ListChangesSinceRestoreRequest, Page<u64>, |request| {
    Ok(Page::read(request.page_size, &request.page_token)?)
});

parser!(v1::ConfirmRestoreRequest, (RequestId, RootKey), |request| {
    let remedy = "must have 32 bytes: a restore is confirmed with the root key (see \"After a \
         restore\" in the manual)";
    let root = RootKey::from_slice(&request.root_key)
        .ok_or_else(|| FieldError::new("root_key", remedy))?;
    Ok((decode::request_id(&request.request_id)?, root))
});
