//! `holdfast.v1.NetworkUnlockService`, and the bindings in the responses of other services.

use holdfast_auth::Permit;
use holdfast_core::domain::{DeviceId, FieldError, VolumeFailure, VolumeId};
use holdfast_proto::v1;
use holdfast_service::{ServiceError, VisibleUnlock};
use holdfast_state::query::{BindingOrder, ListedBinding, UnlockOrders};
use holdfast_state::{CommandBody, NetworkUnlock, Rejection};

use super::api::{Api, handlers};
use super::authorizer::{ApiRequest, ChangeRequest, parser};
use super::{decode, encode};

handlers! {
    CreateBinding(CreateBindingRequest) => create_binding;
    ReportBinding(ReportBindingRequest);
    RevokeBinding(RevokeBindingRequest);
}

impl Api {
    async fn create_binding(
        &self,
        permit: Permit,
        (device, volume): (DeviceId, VolumeId),
    ) -> Result<v1::CreateBindingResponse, ServiceError> {
        let key = self.network_unlock.create_binding(&permit, device, volume).await?;
        Ok(v1::CreateBindingResponse { public_key: key.to_sec1().into() })
    }
}

impl ApiRequest for v1::CreateBindingRequest {
    type Parsed = (DeviceId, VolumeId);

    fn parse(self) -> Result<Self::Parsed, ServiceError> {
        Ok((decode::id("device_id", &self.device_id)?, decode::id("volume_id", &self.volume_id)?))
    }

    fn device(&self) -> Result<Option<DeviceId>, FieldError> {
        decode::id("device_id", &self.device_id).map(Some)
    }
}

impl ApiRequest for v1::ReportBindingRequest {
    type Parsed = ChangeRequest;

    fn parse(self) -> Result<Self::Parsed, ServiceError> {
        let id = decode::request_id(&self.request_id)?;
        let report = NetworkUnlock::Report {
            device: decode::id("device_id", &self.device_id)?,
            binding: decode::id("binding_id", &self.binding_id)?,
            status: decode::binding_status("status", self.status)?,
            cause: VolumeFailure::lossy(0, &self.cause).text,
        };
        Ok((id, CommandBody::NetworkUnlock(report)))
    }

    fn device(&self) -> Result<Option<DeviceId>, FieldError> {
        decode::id("device_id", &self.device_id).map(Some)
    }
}

parser!(v1::RevokeBindingRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let device = decode::id("device_id", &request.device_id)?;
    let binding = decode::optional_id("binding_id", &request.binding_id)?;
    Ok((id, CommandBody::NetworkUnlock(NetworkUnlock::Revoke { device, binding })))
});

pub(super) fn encode_orders(orders: &UnlockOrders) -> v1::NetworkUnlockOrders {
    let bindings = orders
        .bindings
        .iter()
        .map(|BindingOrder { binding, is_outdated }| v1::BindingOrder {
            binding_id: binding.key.id.to_string(),
            volume_id: binding.key.volume.to_string(),
            status: encode::binding_status(binding.status).into(),
            cause: binding.cause.to_string(),
            replace: *is_outdated,
        })
        .collect();

    v1::NetworkUnlockOrders {
        allowed: orders.is_allowed,
        server_addresses: orders.servers.iter().map(|server| server.address.to_string()).collect(),
        bindings,
    }
}

pub(super) fn encode_overview(visible: &VisibleUnlock) -> v1::DeviceNetworkUnlock {
    let VisibleUnlock { overview, shows_addresses } = visible;
    let bindings =
        overview.bindings.iter().map(|listed| encode_binding(listed, *shows_addresses)).collect();

    v1::DeviceNetworkUnlock {
        refusal: overview.refusal.as_ref().map_or("", Rejection::reason).to_owned(),
        bindings,
        stopped_unlocking: overview.has_stopped_unlocking(),
        notes: overview.notes(),
    }
}

fn encode_binding(listed: &ListedBinding, shows_address: bool) -> v1::NetworkBinding {
    let binding = &listed.binding;
    v1::NetworkBinding {
        binding_id: binding.key.id.to_string(),
        volume_id: binding.key.volume.to_string(),
        mount_point: listed.mount_point.to_string(),
        status: encode::binding_status(binding.status).into(),
        cause: binding.cause.to_string(),
        refusal: listed.refusal.as_ref().map_or("", Rejection::reason).to_owned(),
        refusal_text: listed.refusal_text().unwrap_or_default().to_owned(),
        created_at_ms: binding.created_at.as_millis(),
        expires_at_ms: encode::millis(binding.expires_at),
        revoked_at_ms: encode::millis(binding.revoked_at),
        superseded: listed.is_superseded,
        last_answer: binding.last_answer().map(|answer| {
            let address = if shows_address { answer.address } else { None };
            v1::UnlockAnswer {
                at_ms: answer.at.as_millis(),
                address: address.map(|address| address.to_string()).unwrap_or_default(),
                audit_sequence: answer.audit_sequence,
            }
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(cause: &str) -> String {
        let id = DeviceId::from_bytes([7; 16]).to_string();
        let request = v1::ReportBindingRequest {
            request_id: id.clone(),
            device_id: id,
            binding_id: "07".repeat(32),
            status: v1::BindingStatus::Untested.into(),
            cause: cause.to_owned(),
        };

        match request.parse().unwrap().1 {
            CommandBody::NetworkUnlock(NetworkUnlock::Report { cause, .. }) => cause.to_string(),
            other => panic!("{other:?}"),
        }
    }

    /// The agent compares the stored cause with its own, and would otherwise report in every round.
    #[test]
    fn cause_is_sanitised_idempotently() {
        assert_eq!(stored("\ta\u{202e}b\nc\n"), "a b c");

        let once = stored(&"\nä".repeat(200));
        assert_eq!((once.len(), &stored(&once)), (254, &once));
    }
}
