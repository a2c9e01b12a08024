//! Stored records of enrolment tokens and device certificates.

use holdfast_core::domain::{
    Actor, DeviceId, Fingerprint, GroupName, RequestId, Timestamp, TokenBinding, TokenId,
};

use super::InstallationId;
use crate::{DeviceCertificate, Rejection};

/// An enrolment token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    pub id: TokenId,
    /// The hash of the token's secret.
    pub digest: [u8; 32],
    /// The device or group for which the token is valid.
    pub binding: TokenBinding,
    /// The number of enrolments for which the token has been used.
    pub used: u32,
    pub issued_by: Actor,
    pub issued_at: Timestamp,
    pub expires_at: Timestamp,
    pub revoked: bool,
}

impl Token {
    /// Checks that the token can enrol `device` at `now`.
    ///
    /// # Errors
    /// Returns the reason why it cannot. If several reasons apply, every node returns the same one.
    pub fn admits(&self, device: DeviceId, now: Timestamp) -> Result<(), Rejection> {
        if let TokenBinding::Device(own) = self.binding
            && own != device
        {
            return Err(Rejection::TokenForeignDevice);
        }
        if self.revoked {
            return Err(Rejection::TokenRevoked);
        }
        if self.used >= self.binding.count() {
            return Err(Rejection::TokenUsed);
        }
        if now > self.expires_at {
            return Err(Rejection::TokenExpired(self.expires_at));
        }
        Ok(())
    }
}

/// A device's enrolment and its certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Enrolment {
    pub device: DeviceId,
    /// The newest certificate that the cluster issued to the device.
    pub certificate: DeviceCertificate,
    /// The token of the last enrolment; `None` if the device started with an externally issued
    /// certificate.
    pub token: Option<TokenId>,
    /// The installation that holds the newest certificate.
    pub installation: InstallationId,
    /// The group membership that the current installation's token gave it ([`Membership::since`]);
    /// `None` if the token was not for a group.
    pub membership: Option<u64>,
    /// The device's group memberships from the tokens of all its installations, except those that
    /// an administrator has removed.
    pub memberships: Vec<Membership>,
    /// The time of the last enrolment; zero if the device never enrolled.
    pub enrolled_at: Timestamp,
    /// The number of times that the device has enrolled.
    pub times: u32,
    /// The time at which the newest certificate was issued.
    pub issued_at: Timestamp,
    /// The id of the request that obtained the device's newest certificate, by which a retry is
    /// recognised.
    pub request_id: RequestId,
    /// The fingerprints of the device's earlier certificates since its last enrolment, newest
    /// first, at most `limits::MAX_EARLIER_CERTIFICATES`.
    pub earlier: Vec<Fingerprint>,
    /// The device's earlier enrolments, which the last one replaced, newest first, at most
    /// `limits::MAX_REPLACED_ENROLMENTS`.
    pub replaced: Vec<Replaced>,
}

/// A device's membership in a group, created by an enrolment token for that group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    /// The group that the token was issued for.
    pub group: GroupName,
    /// Log index of the enrolment that created the membership. Keys refer to the membership by this
    /// number, so a device that is removed from a group and enrols into it again does not bring its
    /// earlier keys back.
    pub since: u64,
}

/// An enrolment that a later one of the same device has replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replaced {
    /// The installation that holds the certificates of the replaced enrolment.
    pub installation: InstallationId,
    /// The group membership that the replaced enrolment's token gave it ([`Membership::since`]);
    /// `None` if the token was not for a group.
    pub membership: Option<u64>,
    /// The fingerprints of the replaced enrolment's certificates, newest first.
    pub certificates: Vec<Fingerprint>,
    /// Whether a compliance report has used a certificate of this replaced enrolment since the
    /// device last enrolled.
    pub reported: bool,
    /// The new device id that this enrolment's machine took when it left the shared id; `None` if
    /// it has not left.
    pub became: Option<DeviceId>,
}

impl Enrolment {
    /// Returns the groups that enrolment tokens have added the device to.
    pub fn groups(&self) -> impl Iterator<Item = GroupName> {
        self.memberships.iter().map(|membership| membership.group.clone())
    }

    /// Returns true if the certificate is the newest one, or an earlier one of the current
    /// enrolment.
    pub(crate) fn is_current(&self, shown: &Fingerprint) -> bool {
        Fingerprint::of(&self.certificate.der) == *shown || self.earlier.contains(shown)
    }

    /// Returns the index of the replaced enrolment to which a certificate belongs.
    pub(crate) fn replaced_index_of(&self, shown: &Fingerprint) -> Option<usize> {
        self.replaced.iter().position(|one| one.certificates.contains(shown))
    }

    /// Returns the installation that holds a certificate, and that installation's membership;
    /// `None` if this record does not list the certificate. An installation's first certificate
    /// always counts, because one of the configured CA can outlive many renewals.
    pub(crate) fn holder_of(&self, shown: &Fingerprint) -> Option<(InstallationId, Option<u64>)> {
        if self.installation == *shown || self.is_current(shown) {
            return Some((self.installation, self.membership));
        }
        let holds =
            |one: &&Replaced| one.installation == *shown || one.certificates.contains(shown);
        self.replaced.iter().find(holds).map(|one| (one.installation, one.membership))
    }

    /// Returns true if this request obtained the newest certificate. The public keys are compared
    /// because the certificate differs with every attempt, while the key does not.
    pub fn was_issued_for(&self, request: RequestId, new: &DeviceCertificate) -> bool {
        self.request_id == request && self.certificate.public_key == new.public_key
    }
}
