//! The deny-list: identities, certificates and CAs that an administrator blocks.

use std::fmt;
use std::str::FromStr;

use sha2::{Digest as _, Sha256};

use super::{Actor, FieldError};

/// Prefix of a printed fingerprint.
const FINGERPRINT_PREFIX: &str = "sha256:";
/// Prefix of an agent CA's number in a printed deny-list subject.
const AGENT_CA_PREFIX: &str = "agent-ca/";

/// SHA-256 over a certificate's DER. Displayed as `sha256:` and 64 hexadecimal digits.
///
/// Certificates are denied by fingerprint, not by issuer and serial number. The fingerprint is what
/// `openssl x509 -fingerprint -sha256` and other tools print; it has one length and one spelling
/// (issuer names and serial numbers with leading zeros have several); and it does not rely on a CA
/// never reusing a serial number. The holder cannot re-encode the certificate to change its
/// fingerprint: DER is parsed strictly, and only the low-S form of the CA's signature is accepted
/// (`CertificateError::SignatureForm`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint([u8; 32]);

impl Fingerprint {
    /// Computes the fingerprint of a DER certificate.
    pub fn of(certificate: &[u8]) -> Self {
        Self(Sha256::digest(certificate).into())
    }

    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Creates a certificate fingerprint from the bytes of a SHA-256 digest.
    pub fn from_slice(bytes: &[u8]) -> Result<Self, FieldError> {
        bytes.try_into().map(Self).map_err(|_| FieldError::new("certificate", "must have 32 bytes"))
    }

    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{FINGERPRINT_PREFIX}{}", hex::encode(self.0))
    }
}

/// Parses the displayed form. Colons and upper-case digits are also accepted, because other tools
/// print fingerprints that way.
impl FromStr for Fingerprint {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        text.strip_prefix(FINGERPRINT_PREFIX)
            .and_then(|digits| hex::decode(digits.replace(':', "")).ok())
            .and_then(|bytes| Self::from_slice(&bytes).ok())
            .ok_or_else(|| FieldError::new("certificate", "must be sha256:<64 hex digits>"))
    }
}

/// The certificate that a caller presented.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PresentedCertificate {
    pub fingerprint: Fingerprint,
    /// The issuer of a device certificate: the number of one of the cluster's own agent CAs, or 0
    /// for the CA in `tls.agent_ca`. `None` for all other callers.
    pub agent_ca: Option<u32>,
}

impl From<Fingerprint> for PresentedCertificate {
    fn from(fingerprint: Fingerprint) -> Self {
        Self { fingerprint, agent_ca: None }
    }
}

/// Returns the error message for a denied caller. It deliberately omits who denied the caller and
/// why.
pub fn denied_message(actor: &Actor) -> String {
    match actor {
        Actor::Oidc(_) | Actor::Service(_) => format!("{actor} was denied by an administrator"),
        Actor::Node(_) | Actor::Agent(_) | Actor::Operator(_) => {
            format!("the certificate of {actor} was denied by an administrator")
        }
    }
}

/// Returns the error message for a device whose CA was withdrawn.
pub fn ca_withdrawn_message(agent_ca: u32) -> String {
    format!(
        "agent CA {agent_ca}, which signed the certificate, was withdrawn by an administrator: \
         enrol the device again with a token"
    )
}

/// The subject of a deny-list entry: an identity, a single certificate or an agent CA.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DenialSubject {
    /// Denies any caller that authenticates as this identity, with any certificate or token.
    Identity(Actor),
    /// Denies any caller that presents this certificate.
    Certificate(Fingerprint),
    /// Denies any caller that presents a certificate signed by this agent CA: the CA is withdrawn.
    /// Numbered as in [`PresentedCertificate::agent_ca`].
    AgentCa(u32),
}

impl fmt::Display for DenialSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Identity(actor) => actor.fmt(f),
            Self::Certificate(fingerprint) => fingerprint.fmt(f),
            Self::AgentCa(number) => write!(f, "{AGENT_CA_PREFIX}{number}"),
        }
    }
}

impl FromStr for DenialSubject {
    type Err = FieldError;

    /// Parses a deny-list subject in exactly its displayed form, except that a fingerprint may have
    /// colons between its bytes and upper-case digits, as other tools print it.
    fn from_str(text: &str) -> Result<Self, FieldError> {
        let malformed_error = || {
            let problem = "must be node/<id>, agent/<device>, operator/<name>, service/<name>, \
                           oidc/<issuer>#<subject>, ad/<SID>, agent-ca/<number> or \
                           sha256:<64 hex digits>";
            FieldError::new("subject", problem)
        };

        if let Some(number) = text.strip_prefix(AGENT_CA_PREFIX) {
            return match number.parse::<u32>() {
                Ok(agent_ca) if agent_ca.to_string() == number => Ok(Self::AgentCa(agent_ca)),
                _ => Err(malformed_error()),
            };
        }

        if text.starts_with(FINGERPRINT_PREFIX) {
            return text.parse().map(Self::Certificate).map_err(|_| malformed_error());
        }

        let actor: Actor = text.parse().map_err(|_| malformed_error())?;
        // Accept only the canonical spelling. An entry in another spelling could never match a
        // caller, and would give a false sense of security.
        if actor.to_string() != text {
            return Err(malformed_error());
        }

        Ok(Self::Identity(actor))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subject_round_trips_through_display() {
        for text in [
            "node/3",
            "agent/01010101-0101-0101-0101-010101010101",
            "operator/alice",
            "agent-ca/0",
            "agent-ca/12",
            "oidc/https://idp.example/realm#auth0|alice",
            "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
        ] {
            let subject: DenialSubject = text.parse().unwrap();
            assert_eq!(subject.to_string(), text);
        }
    }

    #[test]
    fn a_fingerprint_may_be_pasted_as_openssl_prints_it() {
        let plain = DenialSubject::Certificate(Fingerprint::of(b""));
        let pairs = hex::encode_upper(Fingerprint::of(b"").as_bytes());
        let pairs: Vec<_> =
            pairs.as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).unwrap()).collect();

        assert_eq!(format!("sha256:{}", pairs.join(":")).parse(), Ok(plain));
    }

    #[test]
    fn subject_that_can_never_match_is_rejected() {
        for bad in [
            "",
            "alice",
            "node/0",
            "node/01",
            "robot/1",
            "operator/",
            "sha256:",
            "sha256:00",
            "agent-ca/",
            "agent-ca/01",
            "agent-ca/+1",
            "agent-ca/4294967296",
        ] {
            assert_eq!(bad.parse::<DenialSubject>().unwrap_err().field, "subject", "{bad}");
        }

        let upper = "agent/ABABABAB-0101-0101-0101-010101010101";
        assert_eq!(upper.parse::<DenialSubject>().unwrap_err().field, "subject");
    }
}
