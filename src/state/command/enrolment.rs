//! The commands of the agent CA, of enrolment tokens and of devices' certificates.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_core::domain::{
    CertificateKey, DeviceId, Fingerprint, FirmwareUuid, GroupName, ProtectorId, Text, Timestamp,
    TokenBinding, TokenId,
};

use super::Wrapped;

/// A CA that issues device certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentCa {
    /// The agent CA's sequence number, starting at 1.
    pub number: u32,
    /// The CA's DER certificate.
    pub certificate: Bytes,
    pub private_key: Wrapped,
}

/// A command that creates an agent CA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewAgentCa {
    pub ca: AgentCa,
    /// The check value of the root key that wraps the CA's private key.
    pub root_check: [u8; 32],
}

/// A command that issues an enrolment token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssueToken {
    pub id: TokenId,
    /// The hash of the enrolment token's secret. Only holders of the token know the secret itself.
    pub digest: [u8; 32],
    /// The group and the number of devices for which the token is valid.
    pub binding: TokenBinding,
    /// The enrolment token's lifetime in milliseconds, by the state's clock. It is a duration
    /// rather than an expiry time, so that a retry is an identical request.
    pub ttl_ms: u64,
}

/// A device certificate and the fields of it that the state machine uses. The node that signed the
/// certificate guarantees that they match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceCertificate {
    /// The device's DER-encoded certificate.
    pub der: Bytes,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    pub public_key: CertificateKey,
    /// The number of the agent CA that issued the device certificate.
    pub agent_ca: u32,
}

/// A command that enrols a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Enrol {
    /// The id of the enrolment token presented with the request.
    pub token: TokenId,
    /// The hash of the token secret presented with the enrolment request.
    pub token_digest: [u8; 32],
    /// The id in the certificate, from [`DeviceId::assigned`].
    pub device: DeviceId,
    /// The firmware UUID that the machine states.
    pub firmware_uuid: Option<FirmwareUuid>,
    /// The device's new certificate, which is not released until this command is applied.
    pub certificate: DeviceCertificate,
}

/// A command that creates the record of a device without a token, or completes it after a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    pub device: DeviceId,
    /// The group to which the device is added.
    pub group: Option<GroupName>,
    /// The certificate whose record a restore has lost, and which the device may renew.
    pub certificate: Option<Fingerprint>,
    /// The firmware UUID of the machine.
    pub firmware_uuid: Option<FirmwareUuid>,
    /// The keys that the device held according to reports which a restore has lost.
    pub key_ids: BTreeSet<ProtectorId>,
    /// The host name in those reports; empty for none.
    pub host_name: Text,
}

impl Registration {
    /// Returns true if the registration only adds claims, which restrict keys and give no access.
    pub(crate) fn only_adds_claims(&self) -> bool {
        let has_claims = !self.key_ids.is_empty() || !self.host_name.is_empty();
        has_claims
            && self.group.is_none()
            && self.certificate.is_none()
            && self.firmware_uuid.is_none()
    }
}

/// A command that renews a device's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renew {
    /// The device id for the new certificate, which must be the actor's own.
    pub device: DeviceId,
    /// The device's new certificate, which is not released until this command is applied.
    pub certificate: DeviceCertificate,
    /// The start of the old certificate's validity period.
    pub old_not_before: Timestamp,
    /// The end of the old certificate's validity period.
    pub old_not_after: Timestamp,
    /// True if the old certificate has expired. The device has then proved its identity with a
    /// signature instead of a TLS handshake, and stricter rules apply.
    pub expired: bool,
}
