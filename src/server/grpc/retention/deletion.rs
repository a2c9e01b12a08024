//! The calls of `holdfast.v1.DeviceService` that delete a device.

use holdfast_auth::Permit;
use holdfast_core::domain::DeviceId;
use holdfast_proto::v1;
use holdfast_service::{ScheduledDeletion, ServiceError};
use holdfast_state::{CommandBody, DeletedKey};

use crate::grpc::api::Api;
use crate::grpc::authorizer::{ChangeRequest, parser};
use crate::grpc::decode;
use crate::grpc::page::Page;

impl Api {
    pub(in crate::grpc) async fn list_deletions(
        &self,
        permit: Permit,
        page: Page<DeviceId>,
    ) -> Result<v1::ListDeletionsResponse, ServiceError> {
        let scheduled = self.context.deletions(&permit, page.after, page.limit()).await?;
        let (deletions, next_page_token) =
            page.cut(&scheduled, encode_deletion, |scheduled| scheduled.deletion.device);
        Ok(v1::ListDeletionsResponse { deletions, next_page_token })
    }
}

parser!(v1::DeleteDeviceRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let device = decode::id("device_id", &request.device_id)?;
    Ok((id, CommandBody::DeleteDevice { device, reason: decode::required_reason(request.reason)? }))
});

parser!(v1::CancelDeletionRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    Ok((id, CommandBody::CancelDeletion(decode::id("device_id", &request.device_id)?)))
});

parser!(v1::ListDeletionsRequest, Page<DeviceId>, |request| {
    Ok(Page::read(request.page_size, &request.page_token)?)
});

pub(in crate::grpc) fn encode_deletion(scheduled: &ScheduledDeletion) -> v1::ScheduledDeletion {
    let ScheduledDeletion { deletion, host_name, due_at } = scheduled;
    v1::ScheduledDeletion {
        device_id: deletion.device.to_string(),
        host_name: host_name.to_string(),
        administrators: deletion.administrators.iter().map(ToString::to_string).collect(),
        reason: deletion.reason.to_string(),
        scheduled_at_ms: deletion.scheduled_at.as_millis(),
        due_at_ms: due_at.as_millis(),
    }
}

pub(in crate::grpc) fn encode_deleted_key(key: &DeletedKey) -> v1::DeletedKey {
    v1::DeletedKey {
        protector_id: key.protector.to_string(),
        deleted_at_ms: key.deleted_at.as_millis(),
        audit_sequence: key.audit_sequence,
    }
}
