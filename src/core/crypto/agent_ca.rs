//! The cluster's built-in agent CA, which issues device certificates. Its private key is wrapped by
//! the root key, like the epoch keys, and is used only in the memory of unsealed nodes.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use rand::CryptoRng;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyUsagePurpose, PublicKeyData as _, SanType, SerialNumber,
};
use rustls_pki_types::CertificateDer;

use crate::domain::{Actor, CertificateKey, ClusterId, DeviceId, Timestamp, limits};

use super::CryptoError;
use super::certificate::{Leaf, ca_not_after};
use super::key_pair::{IssuerKey, new_pkcs8, public_key_info};
use super::root::{RootKey, WrapPurpose};

/// Validity period of an agent CA's certificate, in days (ten years).
const CA_VALIDITY_DAYS: u64 = 3653;
const DAY_MS: u64 = 86_400_000;
/// Certificates are backdated by this many milliseconds, to tolerate clocks that are behind.
const CLOCK_SKEW_MS: u64 = 300_000;
const KEY_DESCRIPTION: &str = "an agent CA's private key";

/// The stored form of an agent CA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentCaParts {
    /// The CA's number, starting at 1.
    pub number: u32,
    /// The CA's certificate, in DER.
    pub certificate: Bytes,
    /// The CA's private key, wrapped by the root key.
    pub private_key: Bytes,
}

impl AgentCaParts {
    /// Generates a self-signed agent CA and wraps its private key with the root key. The CA takes
    /// effect once the cluster has stored it.
    pub fn create(
        root: &RootKey,
        cluster: ClusterId,
        number: u32,
        now: Timestamp,
        rng: &mut (impl CryptoRng + ?Sized),
    ) -> Result<Self, CryptoError> {
        let pkcs8 = new_pkcs8()?;
        let key = IssuerKey::from_pkcs8(&pkcs8)?;

        let end = now.as_millis().saturating_add(CA_VALIDITY_DAYS.saturating_mul(DAY_MS));
        let mut params = base_params(now, Timestamp::from_millis(end), rng);
        let name = format!("Holdfast agent CA {cluster} {number}");
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(|_| CryptoError::Library("X.509"))?;

        let purpose = WrapPurpose::AgentCa(number);
        let parts = Self {
            number,
            certificate: Bytes::copy_from_slice(certificate.der()),
            private_key: root.wrap(purpose, cluster, pkcs8.expose_secret(), rng)?,
        };

        // Do not store a CA that cannot be unlocked.
        AgentCaSigner::unlock(root, cluster, &parts)?;
        Ok(parts)
    }
}

/// A newly signed device certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedDeviceCertificate {
    pub der: Bytes,
    /// The parsed fields of the certificate.
    pub leaf: Leaf,
    /// Number of the agent CA that issued the device certificate.
    pub agent_ca: u32,
}

/// An unlocked agent CA that can sign. Its key is never printed.
pub struct AgentCaSigner {
    cluster: ClusterId,
    number: u32,
    end: Timestamp,
    issuer: Issuer<'static, IssuerKey>,
}

impl AgentCaSigner {
    /// Unwraps an agent CA's private key with the root key and checks that it matches the CA's
    /// certificate.
    pub(super) fn unlock(
        root: &RootKey,
        cluster: ClusterId,
        parts: &AgentCaParts,
    ) -> Result<Self, CryptoError> {
        let damaged_error = || CryptoError::DamagedKeyring(KEY_DESCRIPTION);
        let pkcs8 = root
            .unwrap(WrapPurpose::AgentCa(parts.number), cluster, &parts.private_key)?
            .ok_or_else(damaged_error)?;
        let key = IssuerKey::from_pkcs8(&pkcs8).map_err(|_| damaged_error())?;
        drop(pkcs8);

        let certificate = CertificateDer::from(parts.certificate.to_vec());
        let end = ca_not_after(&certificate, key.der_bytes()).map_err(|_| damaged_error())?;
        let issuer = Issuer::from_ca_cert_der(&certificate, key).map_err(|_| damaged_error())?;

        Ok(Self { cluster, number: parts.number, end, issuer })
    }

    /// Signs a device certificate that is valid for 90 days, or until the CA expires if that is
    /// sooner.
    ///
    /// # Errors
    /// Returns [`CryptoError::AgentCaExpired`] if the CA has expired. Other errors are not
    /// expected.
    pub fn sign(
        &self,
        device: DeviceId,
        public_key: &CertificateKey,
        now: Timestamp,
        rng: &mut (impl CryptoRng + ?Sized),
    ) -> Result<SignedDeviceCertificate, CryptoError> {
        if self.end <= now {
            return Err(CryptoError::AgentCaExpired(self.number));
        }

        let library_error = |_: rcgen::Error| CryptoError::Library("X.509");
        let actor = Actor::Agent(device);
        let days = u64::from(limits::AGENT_CERTIFICATE_DAYS);
        let end = now.as_millis().saturating_add(days.saturating_mul(DAY_MS));

        let mut params = base_params(now, self.end.min(Timestamp::from_millis(end)), rng);
        params.distinguished_name.push(DnType::CommonName, actor.to_string());
        let uri = actor.spiffe_uri(self.cluster).try_into().map_err(library_error)?;
        params.subject_alt_names = vec![SanType::URI(uri)];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;

        let key = public_key_info(public_key).map_err(library_error)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(library_error)?;

        let leaf = Leaf::read(certificate.der())?;
        let der = Bytes::copy_from_slice(certificate.der());
        Ok(SignedDeviceCertificate { der, leaf, agent_ca: self.number })
    }

    pub const fn number(&self) -> u32 {
        self.number
    }
}

impl fmt::Debug for AgentCaSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AgentCaSigner({}, [redacted])", self.number)
    }
}

/// Returns the parameters common to all certificates: the validity period and a random serial
/// number, positive and of full length (RFC 5280, 4.1.2.2).
fn base_params(
    now: Timestamp,
    end: Timestamp,
    rng: &mut (impl CryptoRng + ?Sized),
) -> CertificateParams {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let mut serial = [0; 16];
    rng.fill_bytes(&mut serial);
    if let Some(first) = serial.first_mut() {
        // Clearing the top bit makes the number positive. Setting the next bit prevents a leading
        // zero byte, which DER would drop.
        *first = (*first & 0x7f) | 0x40;
    }

    let mut params = CertificateParams::default();
    params.not_before =
        epoch + Duration::from_millis(now.as_millis().saturating_sub(CLOCK_SKEW_MS));
    params.not_after = epoch + Duration::from_millis(end.as_millis());
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.distinguished_name = DistinguishedName::new();
    params
}

#[cfg(test)]
mod tests;
