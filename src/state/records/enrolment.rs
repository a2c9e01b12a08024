//! Enrolment tokens, and what is known of the certificates of devices.

use holdfast_core::domain::{
    Actor, DeviceId, Fingerprint, GroupName, RequestId, Timestamp, TokenBinding, TokenId,
};

use super::InstallationId;
use crate::{DeviceCertificate, Rejection};

/// An enrolment token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// Its id.
    pub id: TokenId,
    /// What its secret hashes to.
    pub digest: [u8; 32],
    /// Whom it is for.
    pub binding: TokenBinding,
    /// How many devices have enrolled with it.
    pub used: u32,
    /// Who issued it.
    pub issued_by: Actor,
    /// When.
    pub issued_at: Timestamp,
    /// Until when it is valid.
    pub expires_at: Timestamp,
    /// Whether it was revoked.
    pub revoked: bool,
}

impl Token {
    /// Whether it lets a device in at this time.
    ///
    /// # Errors
    /// Why not; which of several reasons is named does not depend on the node.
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

/// What is known of a device's certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Enrolment {
    /// The device.
    pub device: DeviceId,
    /// Its newest certificate.
    pub certificate: DeviceCertificate,
    /// Token that it enrolled with last; `None` if it came with a certificate from elsewhere.
    pub token: Option<TokenId>,
    /// The installation that holds the newest certificate.
    pub installation: InstallationId,
    /// The membership that this installation's token gave it ([`Membership::since`]); `None` if the
    /// token was not for a group.
    pub membership: Option<u64>,
    /// The groups that the tokens of all its installations have added the device to, except those
    /// that an administrator has removed it from.
    pub memberships: Vec<Membership>,
    /// When it enrolled last; zero if never.
    pub enrolled_at: Timestamp,
    /// How often it enrolled.
    pub times: u32,
    /// When it last got a certificate.
    pub issued_at: Timestamp,
    /// Request that gave it the newest certificate.
    pub request_id: RequestId,
    /// Certificates that it renewed since it enrolled, the newest first, at most [`limits::EARLIER_CERTIFICATES`].
    pub earlier: Vec<Fingerprint>,
    /// Enrolments that the last one has replaced, the newest first, at most [`limits::REPLACED_ENROLMENTS`].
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
    /// The installation that holds these certificates.
    pub installation: InstallationId,
    /// The membership that its token gave it ([`Membership::since`]).
    pub membership: Option<u64>,
    /// Its certificates, the newest first.
    pub certificates: Vec<Fingerprint>,
    /// Whether somebody has reported by one of them since the device last enrolled.
    pub reported: bool,
    /// The id that its machine has taken instead; `None` if it has not.
    pub became: Option<DeviceId>,
}

impl Enrolment {
    /// Returns the groups that enrolment tokens have added the device to.
    pub fn groups(&self) -> impl Iterator<Item = GroupName> {
        self.memberships.iter().map(|membership| membership.group.clone())
    }

    /// Whether a certificate is the newest, or one before it since the device enrolled.
    pub(crate) fn is_current(&self, shown: &Fingerprint) -> bool {
        Fingerprint::of(&self.certificate.der) == *shown || self.earlier.contains(shown)
    }

    /// Which of the replaced enrolments a certificate is of.
    pub fn place_of(&self, shown: &Fingerprint) -> Option<usize> {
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

    /// Whether a request is the one that gave the newest certificate. The new certificate differs with every try, the key does not.
    pub fn is_answer_to(&self, request: RequestId, new: &DeviceCertificate) -> bool {
        self.request_id == request && self.certificate.public_key == new.public_key
    }
}
