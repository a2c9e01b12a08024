//! `holdfast.v1.ComplianceService`.

pub(super) mod policy;
pub(super) mod report;

use std::collections::BTreeSet;

use holdfast_auth::Permit;
use holdfast_core::domain::{
    DeviceId, FieldError, Login, RequestId, Text, Timestamp, VolumeCompliance, VolumeId, limits,
};
use holdfast_proto::v1;
use holdfast_state::query::DeviceEvaluation;
use holdfast_state::{CommandBody, KeyRef, KeySlot, ReportCompliance, UnlockChange};

use super::api::{Api, handlers};
use super::authorizer::{ApiRequest, ChangeRequest};
use super::{decode, encode};
use holdfast_service::{ReportResponse, ServiceError};

handlers! {
    ReportCompliance(ReportComplianceRequest) => report;
    CheckIn(CheckInRequest) => store_check_in;
    ReportUnlockChange(ReportUnlockChangeRequest);
}

/// A parsed check-in of a device.
pub(in crate::grpc) struct ParsedCheckIn {
    device: DeviceId,
    digest: u64,
}

impl Api {
    async fn report(
        &self,
        permit: Permit,
        (id, report): (RequestId, ReportCompliance),
    ) -> Result<v1::ReportComplianceResponse, ServiceError> {
        let response = self.context.report(&permit, id, report).await?;
        Ok(encode_report_response(response, self.device_addresses()))
    }

    async fn store_check_in(
        &self,
        permit: Permit,
        check_in: ParsedCheckIn,
    ) -> Result<v1::CheckInResponse, ServiceError> {
        let response = self
            .context
            .check_in(&permit, check_in.device, check_in.digest)
            .await?
            .map(|response| encode_report_response(response, self.device_addresses()));
        Ok(v1::CheckInResponse { response })
    }
}

fn encode_report_response(
    response: ReportResponse,
    server_addresses: Vec<String>,
) -> v1::ReportComplianceResponse {
    v1::ReportComplianceResponse {
        server_addresses,
        verdict: response.verdict.as_ref().map(encode_device_verdict),
        network_unlock: response.network_unlock.as_ref().map(super::network_unlock::encode_orders),
        rotation_due_volume_ids: response.rotation_due.iter().map(ToString::to_string).collect(),
        deferred_rotations: response.deferred.iter().map(encode_deferred_rotation).collect(),
        position: Some(encode::position(response.position)),
        newest_keys: response.newest.iter().map(encode_newest_key).collect(),
        exposed_key_ids: response.exposed.iter().map(ToString::to_string).collect(),
        in_use_key_ids: response.in_use.iter().map(ToString::to_string).collect(),
        replaceable_key_ids: response.replaceable.iter().map(ToString::to_string).collect(),
        tpm_orders: response.tpm_orders,
        renew_certificate: response.renew,
        policy: response.policy,
        grace_remaining_ms: response.grace_remaining_ms,
        device_exempt: response.device_exempt,
        exempt_volume_ids: response.exempt_volumes.iter().map(ToString::to_string).collect(),
        digest: response.digest.unwrap_or_default(),
    }
}

fn encode_device_verdict(evaluation: &DeviceEvaluation) -> v1::DeviceVerdict {
    let failing_volume_ids = evaluation
        .volumes
        .iter()
        .filter(|(_, verdict)| verdict.status.is_failing())
        .map(|(id, _)| id.to_string())
        .collect();
    v1::DeviceVerdict {
        summary: evaluation.verdict.summary(),
        failing: evaluation.verdict.status.is_failing(),
        failing_volume_ids,
    }
}

fn encode_deferred_rotation((volume, until): &(VolumeId, Timestamp)) -> v1::DeferredRotation {
    v1::DeferredRotation { volume_id: volume.to_string(), until_ms: until.as_millis() }
}

fn encode_newest_key((volume, key): &(VolumeId, Option<KeyRef>)) -> v1::NewestKey {
    v1::NewestKey {
        volume_id: volume.to_string(),
        protector_id: key.map(|key| key.protector.to_string()).unwrap_or_default(),
        version: key.map_or(0, |key| key.version.get()),
    }
}

impl ApiRequest for v1::ReportComplianceRequest {
    type Parsed = (RequestId, ReportCompliance);

    fn parse(self) -> Result<Self::Parsed, ServiceError> {
        let users = self.users.len().max(self.logins.len());
        decode::check_device_limits(users, self.volumes.len())?;

        let id = decode::request_id(&self.request_id)?;
        let report = ReportCompliance {
            device: decode::id("device_id", &self.device_id)?,
            host_name: Text::host_name("host_name", self.host_name)?,
            operating_system: decode::name("operating_system", self.operating_system)?,
            manufacturer: decode::name("manufacturer", self.manufacturer)?,
            agent_version: decode::name("agent_version", self.agent_version)?,
            model: decode::name("model", self.model)?,
            serial_number: Text::serial_number("serial_number", &self.serial_number)?,
            run: Some(self.run_id).filter(|run| *run != 0),
            users: decode::users("users", self.users)?,
            logins: decode_logins(self.logins)?,
            volumes: decode_volumes(self.volumes)?,
            has_tpm: self.has_tpm,
            is_portable: self.is_portable,
        };
        Ok((id, report))
    }

    fn device(&self) -> Result<Option<DeviceId>, FieldError> {
        decode::id("device_id", &self.device_id).map(Some)
    }
}

impl ApiRequest for v1::ReportUnlockChangeRequest {
    type Parsed = ChangeRequest;

    fn parse(self) -> Result<Self::Parsed, ServiceError> {
        let id = decode::request_id(&self.request_id)?;
        let change = UnlockChange {
            device: decode::id("device_id", &self.device_id)?,
            volume: decode::id("volume_id", &self.volume_id)?,
            added: decode_key_slots("added", &self.added)?,
            removed: decode_key_slots("removed", &self.removed)?,
            account: self.account.map(|account| decode::user("account", account)).transpose()?,
            is_automatic: self.automatic,
            detected_at: Timestamp::from_millis(self.detected_at_ms),
        };

        if change.added.is_empty() && change.removed.is_empty() {
            return Err(FieldError::new("added", "must not be empty if removed is empty").into());
        }

        Ok((id, CommandBody::ReportUnlockChange(change)))
    }

    fn device(&self) -> Result<Option<DeviceId>, FieldError> {
        decode::id("device_id", &self.device_id).map(Some)
    }
}

fn decode_key_slots(path: &'static str, list: &[v1::KeySlot]) -> Result<Vec<KeySlot>, FieldError> {
    decode::check_max_len(path, list, limits::MAX_CHANGED_KEY_SLOTS)?;

    let mut slots = Vec::with_capacity(list.len());
    for (i, slot) in list.iter().enumerate() {
        let method = decode::unlock_method(&format!("{path}[{i}].method"), slot.method)?;
        slots.push(KeySlot { method, number: slot.number });
    }

    Ok(slots)
}

impl ApiRequest for v1::CheckInRequest {
    type Parsed = ParsedCheckIn;

    fn parse(self) -> Result<Self::Parsed, ServiceError> {
        Ok(ParsedCheckIn { device: decode::id("device_id", &self.device_id)?, digest: self.digest })
    }

    fn device(&self) -> Result<Option<DeviceId>, FieldError> {
        decode::id("device_id", &self.device_id).map(Some)
    }
}

/// Decodes the console logins, and orders them with the most recent first.
fn decode_logins(list: Vec<v1::Login>) -> Result<Vec<Login>, FieldError> {
    let mut logins = Vec::with_capacity(list.len());
    for (i, login) in list.into_iter().enumerate() {
        let user = decode::user(&format!("logins[{i}].user"), login.user.unwrap_or_default())?;
        let last_login = Timestamp::from_millis(login.last_login_ms);
        logins.push(Login { user, last_login, active_days: login.active_days });
    }

    logins.sort_by_key(|login| std::cmp::Reverse(login.last_login));
    Ok(logins)
}

fn decode_volumes(list: Vec<v1::VolumeCompliance>) -> Result<Vec<VolumeCompliance>, FieldError> {
    let mut seen_ids = BTreeSet::new();
    let mut volumes = Vec::with_capacity(list.len());
    for (i, volume) in list.into_iter().enumerate() {
        let volume = decode::compliance(&format!("volumes[{i}]"), volume)?;
        if !seen_ids.insert(volume.volume) {
            let field = format!("volumes[{i}].volume_id");
            return Err(FieldError::new(field, "is listed before"));
        }
        volumes.push(volume);
    }

    Ok(volumes)
}
