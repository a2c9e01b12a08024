//! Converts between the types of `domain` and the messages on the wire.

use holdfast_core::domain::{
    CipherSuite, DisclosurePolicy, FieldError, PolicyParts, ProtectorKind, Reason, Role, ShareSet,
    User, VolumeKind,
};
use holdfast_proto::{mirror, v1};

use super::error::ClientError;

pub const fn protector_kind(kind: ProtectorKind) -> v1::ProtectorKind {
    mirror!(kind, ProtectorKind => v1::ProtectorKind)
}

/// Converts a cipher suite to its protobuf enum.
pub const fn cipher_suite(suite: CipherSuite) -> v1::CipherSuite {
    mirror!(suite, CipherSuite => v1::CipherSuite)
}

/// Returns the cipher suite that a response names; `None` if it names none that this version knows.
pub fn known_cipher_suite(value: i32) -> Option<CipherSuite> {
    mirror!(v1::CipherSuite::try_from(value).ok()?, v1::CipherSuite => CipherSuite)
}

pub const fn volume_kind(kind: VolumeKind) -> v1::VolumeKind {
    mirror!(kind, VolumeKind => v1::VolumeKind)
}

pub const fn role(role: Role) -> v1::Role {
    mirror!(role, Role => v1::Role)
}

pub fn share_set(set: &ShareSet) -> v1::ShareSet {
    v1::ShareSet {
        id: set.id().to_string(),
        shares: set.shares().into(),
        threshold: set.threshold().into(),
    }
}

pub fn user(user: &User) -> v1::User {
    v1::User { domain: user.domain().to_owned(), name: user.name().to_owned() }
}

pub fn reason(reason: &Reason) -> v1::Reason {
    v1::Reason { code: reason.code().to_owned(), text: reason.text().to_owned() }
}

pub fn disclosure_policy(policy: &DisclosurePolicy) -> v1::DisclosurePolicy {
    let parts = policy.parts();
    v1::DisclosurePolicy {
        requester_per_hour: parts.requester_hour,
        requester_per_day: parts.requester_day,
        cluster_per_hour: parts.cluster_hour,
        approval_ms: parts.approval_ms,
        dual_control_groups: parts.dual_control.iter().map(ToString::to_string).collect(),
    }
}

/// Converts a disclosure policy from its wire form.
pub fn parse_policy(policy: &v1::DisclosurePolicy) -> Result<DisclosurePolicy, FieldError> {
    let dual_control = policy
        .dual_control_groups
        .iter()
        .map(|name| name.parse())
        .collect::<Result<_, FieldError>>()?;
    DisclosurePolicy::new(PolicyParts {
        requester_hour: policy.requester_per_hour,
        requester_day: policy.requester_per_day,
        cluster_hour: policy.cluster_per_hour,
        approval_ms: policy.approval_ms,
        dual_control,
    })
}

/// Unwraps a required field of a server's response, or returns a malformed-response error that
/// names the field.
pub(super) fn present<T>(part: Option<T>, name: &'static str) -> Result<T, ClientError> {
    part.ok_or_else(|| ClientError::BadResponse(format!("{name} is missing")))
}

/// Converts a field's parse error into an error that reports a malformed server response.
pub(super) fn well_formed<T>(field: Result<T, FieldError>) -> Result<T, ClientError> {
    field.map_err(|error| ClientError::BadResponse(error.to_string()))
}
