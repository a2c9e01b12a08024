//! Finding keys and disclosing them.

use holdfast_core::domain::{
    ApprovalId, DeviceId, KeyIdPrefix, KeyVersion, ProtectorId, Reason, SearchTerm, Text, User,
    VolumeId,
};
use holdfast_proto::v1;
use secrecy::SecretString;
use zeroize::Zeroizing;

use super::error::ClientError;
use super::pages::{self, PAGE_SIZE};
use super::wire;
use super::{Client, new_request_id};

/// The criterion of a search for escrowed keys: a key id or its prefix, a device, or a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyQuery {
    /// Searches for keys by the first eight digits of the key id.
    Prefix(KeyIdPrefix),
    /// Searches for a key by its whole key id.
    Protector(ProtectorId),
    /// Searches for all keys of a device.
    Device(DeviceId),
    /// Searches for all keys of one volume of a device.
    Volume(DeviceId, VolumeId),
    /// Searches for keys by key id, and for the keys of the devices that match the term.
    Term(SearchTerm),
}

/// A request to disclose a key, and the other keys that the same boot needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DisclosureRequest {
    pub protector: ProtectorId,
    /// The version of the key to disclose; [`KeyVersion::NONE`] for the newest or an earlier
    /// import.
    pub version: KeyVersion,
    pub reason: Reason,
    /// The user who needs the key. Required for the help-desk role.
    pub user: Option<User>,
    /// The help-desk ticket number for the disclosure; may be empty.
    pub ticket: Text,
    /// Whether the disclosure also returns the BitLocker key package.
    pub with_package: bool,
    /// The approval that authorises the disclosure, which consumes it; `None` to disclose without
    /// one.
    pub approval: Option<ApprovalId>,
}

/// The result of a disclosure: the plaintext recovery key and its metadata. The audit record was
/// committed before the key was decrypted.
pub struct Disclosure {
    /// The recovery key exactly as it has to be typed.
    pub recovery_key: SecretString,
    /// The disclosed key's BitLocker key package; `None` unless it was requested and has been
    /// escrowed.
    pub package: Option<Zeroizing<Vec<u8>>>,
    /// The disclosed key version's metadata and state after this disclosure.
    pub key: v1::KeySummary,
    /// The sequence number and hash of the disclosure's audit record.
    pub audit: v1::AuditHead,
    /// Whether the decrypted text is not a well-formed recovery key of its kind.
    pub malformed: bool,
    /// Whether the server recognised the disclosure request as a retry of an earlier one.
    pub repeated: bool,
    /// The keys of the other volumes that the boot needs, in boot order.
    pub other_keys: Vec<DisclosedKey>,
    /// The mount points of the volumes that the boot needs and whose keys are not disclosed.
    pub omitted_volumes: Vec<String>,
}

/// A key that is disclosed together with the requested key.
#[derive(Debug)]
pub struct DisclosedKey {
    /// The recovery key exactly as it has to be typed.
    pub recovery_key: SecretString,
    /// The key version's metadata and state after this disclosure.
    pub key: v1::KeySummary,
    /// The sequence number and hash of the key's audit record.
    pub audit: v1::AuditHead,
    /// Whether the decrypted text is not a well-formed recovery key of its kind.
    pub malformed: bool,
}

impl TryFrom<v1::DisclosedKey> for DisclosedKey {
    type Error = ClientError;

    fn try_from(other: v1::DisclosedKey) -> Result<Self, ClientError> {
        Ok(Self {
            recovery_key: SecretString::from(other.recovery_key),
            key: wire::present(other.key, "other_keys.key")?,
            audit: wire::present(other.audit, "other_keys.audit")?,
            malformed: other.malformed,
        })
    }
}

impl std::fmt::Debug for Disclosure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Disclosure([redacted])")
    }
}

impl Client {
    /// Finds key versions, without their secrets. The search is audited.
    pub async fn find_keys(&self, query: KeyQuery) -> Result<v1::FindKeysResponse, ClientError> {
        use v1::find_keys_request::Query;

        let query = match query {
            KeyQuery::Prefix(prefix) => Query::KeyIdPrefix(prefix.to_string()),
            KeyQuery::Protector(id) => Query::KeyId(id.to_string()),
            KeyQuery::Term(term) => Query::Term(term.to_string()),
            KeyQuery::Device(device) => Query::DeviceId(device.to_string()),
            KeyQuery::Volume(device, volume) => Query::Volume(v1::VolumeRef {
                device_id: device.to_string(),
                volume_id: volume.to_string(),
            }),
        };

        let message = v1::FindKeysRequest { request_id: new_request_id(), query: Some(query) };
        self.read(message).await
    }

    /// Returns all key versions that a device has ever escrowed, for one volume or all, without
    /// their secrets.
    pub async fn key_history(
        &self,
        device: DeviceId,
        volume: Option<VolumeId>,
    ) -> Result<Vec<v1::KeySummary>, ClientError> {
        pages::all(|page_token| async move {
            let message = v1::ListKeysRequest {
                device_id: device.to_string(),
                volume_id: volume.map(|volume| volume.to_string()).unwrap_or_default(),
                page_size: PAGE_SIZE,
                page_token,
            };

            let page = self.read(message).await?;
            Ok((page.keys, page.next_page_token))
        })
        .await
    }

    /// Discloses a key and the other keys that its boot needs, after a quorum has committed the
    /// audit records.
    ///
    /// # Errors
    /// Fails if the caller has used up the quota.
    pub async fn disclose(
        &self,
        disclosure: &DisclosureRequest,
    ) -> Result<Disclosure, ClientError> {
        let message = v1::DiscloseKeyRequest {
            request_id: new_request_id(),
            protector_id: disclosure.protector.to_string(),
            version: disclosure.version.get(),
            reason: Some(wire::reason(&disclosure.reason)),
            user: disclosure.user.as_ref().map(wire::user),
            ticket: disclosure.ticket.as_str().to_owned(),
            include_key_package: disclosure.with_package,
            approval_id: disclosure.approval.map_or(0, ApprovalId::get),
        };

        let response = self.call(message).await?;
        let package = if response.key_package.is_empty() {
            None
        } else {
            Some(Zeroizing::new(response.key_package.to_vec()))
        };
        let other_keys = response
            .other_keys
            .into_iter()
            .map(DisclosedKey::try_from)
            .collect::<Result<_, _>>()?;

        Ok(Disclosure {
            other_keys,
            omitted_volumes: response.omitted_volumes,
            recovery_key: SecretString::from(response.recovery_key),
            package,
            key: wire::present(response.key, "key")?,
            audit: wire::present(response.audit, "audit")?,
            malformed: response.malformed,
            repeated: response.repeated,
        })
    }

    /// Returns the reason codes that a disclosure accepts.
    pub async fn reasons(&self) -> Result<Vec<v1::ReasonCode>, ClientError> {
        let response = self.read(v1::ListReasonsRequest {}).await?;
        Ok(response.reasons)
    }
}
