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

impl Api {
    async fn report(
        &self,
        permit: Permit,
        (id, report): (RequestId, ReportCompliance),
    ) -> Result<v1::ReportComplianceResponse, ServiceError> {
        let response = self.context.report(&permit, id, report).await?;
        Ok(report_response(response, self.device_addresses()))
    }

    async fn store_check_in(
        &self,
        permit: Permit,
        (device, digest): (DeviceId, u64),
    ) -> Result<v1::CheckInResponse, ServiceError> {
        let response = self.context.check_in(&permit, device, digest).await?;
        let response = response.map(|response| report_response(response, self.device_addresses()));
        Ok(v1::CheckInResponse { response })
    }
}

fn report_response(
    reported: ReportResponse,
    server_addresses: Vec<String>,
) -> v1::ReportComplianceResponse {
    v1::ReportComplianceResponse {
        server_addresses,
        verdict: reported.verdict.as_ref().map(device_verdict),
        network_unlock: reported.network_unlock.as_ref().map(super::network_unlock::encode_orders),
        rotation_due_volume_ids: reported.rotation_due.iter().map(ToString::to_string).collect(),
        deferred_rotations: reported.deferred.iter().map(deferred_rotation).collect(),
        position: Some(encode::position(reported.position)),
        newest_keys: reported.newest.iter().map(newest_key).collect(),
        exposed_key_ids: reported.exposed.iter().map(ToString::to_string).collect(),
        in_use_key_ids: reported.in_use.iter().map(ToString::to_string).collect(),
        replaceable_key_ids: reported.replaceable.iter().map(ToString::to_string).collect(),
        tpm_orders: reported.tpm_orders,
        renew_certificate: reported.renew,
        policy: reported.policy,
        grace_remaining_ms: reported.grace_remaining_ms,
        device_exempt: reported.device_exempt,
        exempt_volume_ids: reported.exempt_volumes.iter().map(ToString::to_string).collect(),
        digest: reported.digest.unwrap_or_default(),
    }
}

fn device_verdict(judged: &DeviceEvaluation) -> v1::DeviceVerdict {
    let failing = judged.volumes.iter().filter(|(_, verdict)| verdict.status.is_failing());
    v1::DeviceVerdict {
        summary: judged.verdict.summary(),
        failing: judged.verdict.status.is_failing(),
        failing_volume_ids: failing.map(|(id, _)| id.to_string()).collect(),
    }
}

fn deferred_rotation((volume, until): &(VolumeId, Timestamp)) -> v1::DeferredRotation {
    v1::DeferredRotation { volume_id: volume.to_string(), until_ms: until.as_millis() }
}

fn newest_key((volume, key): &(VolumeId, Option<KeyRef>)) -> v1::NewestKey {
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
            logins: logins(self.logins)?,
            volumes: volumes(self.volumes)?,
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
            added: key_slots("added", &self.added)?,
            removed: key_slots("removed", &self.removed)?,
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

fn key_slots(path: &'static str, list: &[v1::KeySlot]) -> Result<Vec<KeySlot>, FieldError> {
    decode::check_max_len(path, list, limits::MAX_CHANGED_KEY_SLOTS)?;

    let slot = |(i, slot): (usize, &v1::KeySlot)| {
        let method = decode::unlock_method(&format!("{path}[{i}].method"), slot.method)?;
        Ok(KeySlot { method, number: slot.number })
    };
    list.iter().enumerate().map(slot).collect()
}

impl ApiRequest for v1::CheckInRequest {
    type Parsed = (DeviceId, u64);

    fn parse(self) -> Result<Self::Parsed, ServiceError> {
        Ok((decode::id("device_id", &self.device_id)?, self.digest))
    }

    fn device(&self) -> Result<Option<DeviceId>, FieldError> {
        decode::id("device_id", &self.device_id).map(Some)
    }
}

/// Decodes the console logins, and orders them with the most recent first.
fn logins(list: Vec<v1::Login>) -> Result<Vec<Login>, FieldError> {
    let mut logins = Vec::with_capacity(list.len());
    for (i, login) in list.into_iter().enumerate() {
        let user = decode::user(&format!("logins[{i}].user"), login.user.unwrap_or_default())?;
        let last_login = Timestamp::from_millis(login.last_login_ms);
        logins.push(Login { user, last_login, active_days: login.active_days });
    }

    logins.sort_by_key(|login| std::cmp::Reverse(login.last_login));
    Ok(logins)
}

fn volumes(list: Vec<v1::VolumeCompliance>) -> Result<Vec<VolumeCompliance>, FieldError> {
    let mut seen = BTreeSet::new();
    let mut volumes = Vec::with_capacity(list.len());
    for (i, volume) in list.into_iter().enumerate() {
        let volume = decode::compliance(&format!("volumes[{i}]"), volume)?;
        if !seen.insert(volume.volume) {
            let field = format!("volumes[{i}].volume_id");
            return Err(FieldError::new(field, "is listed before"));
        }
        volumes.push(volume);
    }

    Ok(volumes)
}
