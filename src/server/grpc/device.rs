//! `holdfast.v1.DeviceService`: the life cycle of a device.

use holdfast_auth::Permit;
use holdfast_core::domain::{DeviceId, RequestId};
use holdfast_proto::v1;
use holdfast_service::ServiceError;
use holdfast_state::{CommandBody, StateChange, Transition};

use super::api::{Api, serve};
use super::authorizer::{ChangeRequest, ask};
use super::{decode, encode};

serve! { device_service_server::DeviceService {
    retire_device(RetireDeviceRequest) -> RetireDeviceResponse: RetireDevice;
    mark_device_lost(MarkDeviceLostRequest) -> MarkDeviceLostResponse: MarkDeviceLost;
    mark_device_found(MarkDeviceFoundRequest) -> MarkDeviceFoundResponse: MarkDeviceFound;
    place_hold(PlaceHoldRequest) -> PlaceHoldResponse: PlaceHold;
    lift_hold(LiftHoldRequest) -> LiftHoldResponse: LiftHold;
    list_device_users(ListDeviceUsersRequest) -> ListDeviceUsersResponse: ListDeviceUsers => users;
    assign_user(AssignUserRequest) -> AssignUserResponse: AssignUser;
    remove_user(RemoveUserRequest) -> RemoveUserResponse: RemoveUser;
    delete_device(DeleteDeviceRequest) -> DeleteDeviceResponse: DeleteDevice;
    cancel_deletion(CancelDeletionRequest) -> CancelDeletionResponse: CancelDeletion;
    list_deletions(ListDeletionsRequest) -> ListDeletionsResponse: ListDeletions => deletions;
    get_device_evidence(GetDeviceEvidenceRequest) -> GetDeviceEvidenceResponse: GetDeviceEvidence => evidence;
    merge_device(MergeDeviceRequest) -> MergeDeviceResponse: MergeDevice;
    unmerge_device(UnmergeDeviceRequest) -> UnmergeDeviceResponse: UnmergeDevice;
    end_inheritance(EndInheritanceRequest) -> EndInheritanceResponse: EndInheritance;
} }

impl Api {
    async fn evidence(
        &self,
        permit: Permit,
        (id, device): (RequestId, DeviceId),
    ) -> Result<v1::GetDeviceEvidenceResponse, ServiceError> {
        let signed = self.audit.device_evidence(&permit, id, device).await?;
        Ok(v1::GetDeviceEvidenceResponse {
            text: signed.text,
            cluster_id: signed.cluster.to_string(),
            head: Some(encode::audit_head(&signed.fields.head)),
            time_ms: signed.fields.time.as_millis(),
            node_id: signed.node.get(),
            signature: signed.signature,
            signer_chain: signed.signer_chain,
        })
    }
}

ask!(v1::GetDeviceEvidenceRequest, (RequestId, DeviceId), |request| {
    Ok((decode::request_id(&request.request_id)?, decode::id("device_id", &request.device_id)?))
});

/// Implements the parsing of requests that consist of a device and a reason.
macro_rules! transitions {
    ($($request:ident => $transition:ident,)+) => {$(
        ask!(v1::$request, ChangeRequest, |request| {
            let id = decode::request_id(&request.request_id)?;
            let change = StateChange {
                device: decode::id("device_id", &request.device_id)?,
                transition: Transition::$transition,
                reason: decode::required_reason(request.reason)?,
            };
            Ok((id, CommandBody::ChangeDeviceState(change)))
        });
    )+};
}

transitions! {
    RetireDeviceRequest => Retire,
    MarkDeviceLostRequest => MarkLost,
    MarkDeviceFoundRequest => MarkFound,
    PlaceHoldRequest => PlaceHold,
    LiftHoldRequest => LiftHold,
}
