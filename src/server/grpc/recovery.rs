//! `holdfast.v1.RecoveryService`. This is the only place where a plaintext key is put into a
//! message.

use bytes::Bytes;
use holdfast_auth::Permit;
use holdfast_core::crypto::Secret;
use holdfast_core::domain::{
    DeviceId, KeyVersion, ProtectorId, REASONS, Reason, RequestId, SearchTerm, VolumeId,
};
use holdfast_proto::v1;
use holdfast_proto::v1::find_keys_request::Query;
use holdfast_state::{Accepted, CommandBody, DeviceMatch, Disclose, FindQuery, KeyRef, KeySummary};

use super::api::{Api, handlers};
use super::authorizer::{ApiRequest, ChangeRequest, parser};
use super::page::{MessageBudget, Page};
use super::retention::deletion::encode_deleted_key;
use super::{decode, encode};
use holdfast_service::{DisclosedKey, Disclosure, ProposalResult, ServiceError};

handlers! {
    FindKeys(FindKeysRequest) => find;
    ListKeys(ListKeysRequest) => keys;
    DiscloseKey(DiscloseKeyRequest) => disclose;
    ListReasons(ListReasonsRequest) => reasons;
    ListOwnKeys(ListOwnKeysRequest) => own_keys;
    DiscloseOwnKey(DiscloseOwnKeyRequest) => disclose_own;
}

/// A parsed request for a page of a device's keys.
pub(in crate::grpc) struct KeyListRequest {
    device: DeviceId,
    volume: Option<VolumeId>,
    page: Page<KeyRef>,
}

impl Api {
    async fn find(
        &self,
        permit: Permit,
        (id, find): ChangeRequest,
    ) -> Result<v1::FindKeysResponse, ServiceError> {
        let search =
            if let CommandBody::FindKeys(search) = &find { search.key_id_query() } else { None };
        let mut response = encode_found(&self.context.propose(&permit, id, find).await?)?;
        let Some(search) = search.filter(|_| response.keys.is_empty()) else { return Ok(response) };

        let missing = self.recovery.missing_keys(&permit, search.clone()).await?;
        response.missing = missing.iter().map(encode::missing_key).collect();
        response.deleted =
            self.context.deleted_keys(&permit, &search)?.iter().map(encode_deleted_key).collect();

        // An id that a device has reported, or that was deleted, was not misheard.
        if let FindQuery::Prefix(prefix) = search
            && missing.is_empty()
            && response.deleted.is_empty()
        {
            let others = self.recovery.sound_alike(&permit, prefix).await?;
            response.sound_alike = others.iter().map(ToString::to_string).collect();
        }

        Ok(response)
    }

    async fn keys(
        &self,
        permit: Permit,
        KeyListRequest { device, volume, page }: KeyListRequest,
    ) -> Result<v1::ListKeysResponse, ServiceError> {
        let history = self.recovery.key_history(&permit, device, volume, page.after, page.limit());
        let history = history.await?;

        let cursor = |key: &KeySummary| KeyRef { protector: key.protector, version: key.version };
        let (keys, next_page_token) = page.cut(&history, encode::key_summary, cursor);
        Ok(v1::ListKeysResponse { keys, next_page_token })
    }

    async fn disclose(
        &self,
        permit: Permit,
        (id, disclose): (RequestId, Disclose),
    ) -> Result<v1::DiscloseKeyResponse, ServiceError> {
        encode(&self.recovery.disclose(&permit, id, disclose).await?, encode::key_summary)
    }

    async fn own_keys(
        &self,
        permit: Permit,
        (): (),
    ) -> Result<v1::ListOwnKeysResponse, ServiceError> {
        let keys = self.recovery.own_keys(&permit).await?;
        Ok(v1::ListOwnKeysResponse { keys: keys.iter().map(own_key).collect() })
    }

    async fn disclose_own(
        &self,
        permit: Permit,
        (id, request): (RequestId, (ProtectorId, Reason)),
    ) -> Result<v1::DiscloseOwnKeyResponse, ServiceError> {
        let (protector, reason) = request;
        let disclosure = self.recovery.disclose_own(&permit, id, protector, reason).await?;
        let encoded = encode(&disclosure, own_key)?;
        Ok(v1::DiscloseOwnKeyResponse {
            recovery_key: encoded.recovery_key,
            key: encoded.key,
            audit: encoded.audit,
            position: encoded.position,
            malformed: encoded.malformed,
            repeated: encoded.repeated,
            other_keys: encoded.other_keys,
            omitted_volumes: encoded.omitted_volumes,
        })
    }

    async fn reasons(&self, _: Permit, (): ()) -> Result<v1::ListReasonsResponse, ServiceError> {
        let reasons = REASONS.iter().map(|reason| v1::ReasonCode {
            code: reason.code.to_owned(),
            title: reason.title.to_owned(),
            text_required: reason.text_required,
        });
        Ok(v1::ListReasonsResponse { reasons: reasons.collect() })
    }
}

parser!(v1::FindKeysRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let query = match decode::required("query", request.query)? {
        Query::KeyIdPrefix(text) => FindQuery::Prefix(decode::id("key_id_prefix", &text)?),
        Query::KeyId(text) => FindQuery::Protector(decode::id("key_id", &text)?),
        Query::Term(text) => FindQuery::Term(SearchTerm::new("term", &text)?),
        Query::DeviceId(text) => FindQuery::Device(decode::id("device_id", &text)?),
        Query::Volume(volume) => FindQuery::Volume(
            decode::id("volume.device_id", &volume.device_id)?,
            decode::id("volume.volume_id", &volume.volume_id)?,
        ),
    };
    Ok((id, CommandBody::FindKeys(query)))
});

parser!(v1::ListKeysRequest, KeyListRequest, |request| {
    let device = decode::id("device_id", &request.device_id)?;
    let volume = decode::optional_id("volume_id", &request.volume_id)?;
    let page = Page::read(request.page_size, &request.page_token)?;
    Ok(KeyListRequest { device, volume, page })
});

impl ApiRequest for v1::DiscloseKeyRequest {
    type Parsed = (RequestId, Disclose);

    fn parse(self) -> Result<Self::Parsed, ServiceError> {
        let id = decode::request_id(&self.request_id)?;
        let disclose = Disclose {
            protector: decode::id("protector_id", &self.protector_id)?,
            version: KeyVersion::new(self.version),
            reason: decode::reason(self.reason)?,
            user: self.user.map(decode::named_user).transpose()?,
            ticket: decode::name("ticket", self.ticket)?,
            approval: decode::optional_approval(self.approval_id)?,
            with_package: self.include_key_package,
        };
        Ok((id, disclose))
    }

    fn key(&self) -> Option<ProtectorId> {
        self.protector_id.parse().ok()
    }
}

parser!(v1::ListOwnKeysRequest, (), |_request| Ok(()));

parser!(v1::DiscloseOwnKeyRequest, (RequestId, (ProtectorId, Reason)), |request| {
    let id = decode::request_id(&request.request_id)?;
    let protector = decode::id("protector_id", &request.protector_id)?;
    Ok((id, (protector, decode::reason(request.reason)?)))
});

impl ApiRequest for v1::ListReasonsRequest {
    type Parsed = ();

    fn parse(self) -> Result<(), ServiceError> {
        Ok(())
    }

    fn stale(&self) -> bool {
        true
    }
}

/// Encodes the result of a key search as a `FindKeys` response, truncated to fit in one message.
pub(super) fn encode_found(answer: &ProposalResult) -> Result<v1::FindKeysResponse, ServiceError> {
    let Accepted::Found { keys: matching_keys, devices, truncated } = &answer.accepted else {
        return Err(ServiceError::Unexpected("a search has another answer"));
    };

    let mut budget = MessageBudget::default();
    // The devices are few and small, so they always fit.
    let devices =
        devices.iter().map(encode_match).filter(|device| budget.try_add(device)).collect();
    let keys = matching_keys.iter().map(encode::key_summary);
    let keys: Vec<_> = keys.take_while(|key| budget.try_add(key)).collect();

    Ok(v1::FindKeysResponse {
        truncated: *truncated || keys.len() < matching_keys.len(),
        keys,
        audit: Some(encode::audit_head(&answer.audit)),
        position: Some(encode::position(answer.position)),
        sound_alike: Vec::new(),
        missing: Vec::new(),
        deleted: Vec::new(),
        devices,
    })
}

fn encode_match(matched: &DeviceMatch) -> v1::DeviceMatch {
    v1::DeviceMatch {
        device_id: matched.device.to_string(),
        host_name: matched.host_name.to_string(),
        matched_by: encode::match_kind(matched.kind).into(),
        first_seen_ms: matched.first_seen.as_millis(),
        last_contact_ms: matched.last_contact.as_millis(),
    }
}

/// Encodes a key's metadata for self-service. The device's users are omitted, because the caller
/// must not see the others.
fn own_key(key: &KeySummary) -> v1::KeySummary {
    v1::KeySummary { users: Vec::new(), ..encode::key_summary(key) }
}

/// Encodes a disclosure, using `summary` for the metadata of each key.
fn encode(
    disclosure: &Disclosure,
    summary: fn(&KeySummary) -> v1::KeySummary,
) -> Result<v1::DiscloseKeyResponse, ServiceError> {
    let text = |key: &Secret| {
        let text = std::str::from_utf8(key.expose_secret()).map(str::to_owned);
        text.map_err(|_| ServiceError::Unexpected("a recovery key is no text"))
    };
    let other = |other: &DisclosedKey| {
        text(&other.recovery_key).map(|recovery_key| v1::DisclosedKey {
            recovery_key,
            key: Some(summary(&other.key)),
            audit: Some(encode::audit_head(&other.audit)),
            malformed: other.malformed,
        })
    };

    let package = disclosure.package.as_ref().map(|package| package.expose_secret());
    Ok(v1::DiscloseKeyResponse {
        recovery_key: text(&disclosure.recovery_key)?,
        key_package: Bytes::copy_from_slice(package.unwrap_or_default()),
        key: Some(summary(&disclosure.key)),
        audit: Some(encode::audit_head(&disclosure.audit)),
        position: Some(encode::position(disclosure.position)),
        malformed: disclosure.malformed,
        repeated: disclosure.repeated,
        other_keys: disclosure.other_keys.iter().map(other).collect::<Result<_, _>>()?,
        omitted_volumes: disclosure.omitted.iter().map(ToString::to_string).collect(),
    })
}
