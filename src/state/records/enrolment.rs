//! Stored records of enrolment tokens and device certificates.

use holdfast_core::domain::{
    Actor, DeviceId, Fingerprint, RequestId, Timestamp, TokenBinding, TokenId,
};

use crate::{DeviceCertificate, Rejection};

/// An enrolment token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    pub id: TokenId,
    /// The hash of the token's secret.
    pub digest: [u8; 32],
    /// The group and the number of devices for which the token is valid.
    pub binding: TokenBinding,
    /// The number of enrolments for which the token has been used.
    pub used: u32,
    pub issued_by: Actor,
    /// The certificate with which the token was created; `None` if there was none.
    pub certificate: Option<Fingerprint>,
    pub issued_at: Timestamp,
    pub expires_at: Timestamp,
    pub revoked: bool,
}

impl Token {
    /// Checks that the token can enrol a device at `now`.
    ///
    /// # Errors
    /// Returns the reason why it cannot. If several reasons apply, every node returns the same one.
    pub fn admits(&self, now: Timestamp) -> Result<(), Rejection> {
        if self.revoked {
            return Err(Rejection::TokenRevoked);
        }
        if self.used >= self.binding.count {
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
    /// The token of the enrolment; `None` if the device started with an externally issued
    /// certificate.
    pub token: Option<TokenId>,
    /// The time of the enrolment; zero if the device never enrolled.
    pub enrolled_at: Timestamp,
    /// The id of the request that obtained the device's newest certificate, by which a retry is
    /// recognised.
    pub request_id: RequestId,
    /// The fingerprints of the device's earlier certificates, newest
    /// first, at most `limits::MAX_EARLIER_CERTIFICATES`.
    pub earlier: Vec<Fingerprint>,
}

impl Enrolment {
    /// Returns true if an enrolment with this token and the key in `new` is a retry of this one.
    pub fn was_enrolled_with(&self, token: TokenId, new: &DeviceCertificate) -> bool {
        self.token == Some(token) && self.certificate.public_key == new.public_key
    }

    /// Returns true if the certificate is the newest one or one of the earlier ones.
    pub fn lists(&self, presented: &Fingerprint) -> bool {
        Fingerprint::of(&self.certificate.der) == *presented || self.earlier.contains(presented)
    }

    /// Returns true if this request obtained the newest certificate. The public keys are compared
    /// because the certificate differs with every attempt, while the key does not.
    pub fn was_issued_for(&self, request: RequestId, new: &DeviceCertificate) -> bool {
        self.request_id == request && self.certificate.public_key == new.public_key
    }
}
