//! Enrolment tokens, and what is known of the certificates of devices.

use crate::domain::{
    Actor, DeviceId, Fingerprint, GroupName, RequestId, Timestamp, TokenBinding, TokenId,
};
use crate::state::{DeviceCertificate, Rejection};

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
    /// Group of that token, if it was for one and the device was not taken out of it.
    pub group: Option<GroupName>,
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

/// An enrolment that a later one of the same device has replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replaced {
    /// Its certificates, the newest first.
    pub certificates: Vec<Fingerprint>,
    /// Whether somebody has reported by one of them since the device last enrolled.
    pub reported: bool,
    /// The id that its machine has taken instead; `None` if it has not.
    pub became: Option<DeviceId>,
}

impl Enrolment {
    /// Whether a certificate is the newest, or one before it since the device enrolled.
    pub(in crate::state) fn is_current(&self, shown: &Fingerprint) -> bool {
        Fingerprint::of(&self.certificate.der) == *shown || self.earlier.contains(shown)
    }

    /// Which of the replaced enrolments a certificate is of.
    pub(in crate::state) fn place_of(&self, shown: &Fingerprint) -> Option<usize> {
        self.replaced.iter().position(|one| one.certificates.contains(shown))
    }

    /// Whether a request is the one that gave the newest certificate. The new certificate differs with every try, the key does not.
    pub fn is_answer_to(&self, request: RequestId, new: &DeviceCertificate) -> bool {
        self.request_id == request && self.certificate.public_key == new.public_key
    }
}
