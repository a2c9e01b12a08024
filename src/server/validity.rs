//! The validity periods of the certificates that a server depends on, and when each is due for
//! renewal.

use holdfast_auth::Authorities;
use holdfast_core::crypto::{
    Authority, CertificateError, Leaf, Purpose, chain_not_before, escrow_signer_uri, not_after,
};
use holdfast_core::domain::{DAY_MS, Timestamp};
use holdfast_proto::v1;
use holdfast_service::Context;
use holdfast_state::{Keyring, StoreError, query};
use rustls_pki_types::CertificateDer;

/// Remaining lifetime of a certificate, in milliseconds, at or below which every expiry check logs
/// an error.
pub(super) const IMMINENT_WINDOW_MS: u64 = 3 * DAY_MS;
/// Maximum time before a certificate's expiry at which warnings begin, in milliseconds. A third of
/// a CA's lifetime would be years, and a daily warning for that long would be ignored.
pub(super) const MAX_WARNING_WINDOW_MS: u64 = 180 * DAY_MS;

/// How close a certificate is to expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExpiryStage {
    /// More than a third of the certificate's lifetime, or more than half a year, is left. Nothing
    /// is logged.
    Distant,
    /// At most a third of the certificate's lifetime, and at most half a year, is left. A warning
    /// is logged daily.
    RenewalDue,
    /// The certificate expires within three days, or has expired. An error is logged hourly.
    Imminent,
}

/// A certificate's validity period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ValidityPeriod {
    pub(super) begin: Timestamp,
    pub(super) end: Timestamp,
}

impl ValidityPeriod {
    fn of_ca(der: &CertificateDer<'_>) -> Result<Self, CertificateError> {
        Ok(Self { begin: chain_not_before(&[der])?, end: not_after(der)? })
    }

    pub(super) fn stage(self, now: Timestamp) -> ExpiryStage {
        let validity = self.end.as_millis().saturating_sub(self.begin.as_millis());
        match self.end.as_millis().saturating_sub(now.as_millis()) {
            0..=IMMINENT_WINDOW_MS => ExpiryStage::Imminent,
            rest if rest <= MAX_WARNING_WINDOW_MS.min(validity / 3) => ExpiryStage::RenewalDue,
            _ => ExpiryStage::Distant,
        }
    }
}

impl From<&Leaf> for ValidityPeriod {
    fn from(leaf: &Leaf) -> Self {
        Self { begin: leaf.not_before, end: leaf.not_after }
    }
}

/// Validity of the long-lived certificates, which outlive server certificates and which all devices
/// depend on.
#[derive(Debug)]
pub(super) struct LongLivedCertificates {
    /// Validity of the escrow signer's certificate, or the reason why devices that trust the same
    /// node CAs reject it. `None` before the cluster is initialised.
    pub(super) signer: Option<Result<ValidityPeriod, CertificateError>>,
    /// Validity period of each CA, by name. For a file with several CAs, this is the one that
    /// expires first, because the certificates that it issued become invalid with it. `enrolment`
    /// is the CA with which the cluster itself issues device certificates.
    pub(super) cas: Vec<(&'static str, ValidityPeriod)>,
}

impl LongLivedCertificates {
    /// Returns the validity periods of the escrow signer's certificate and of the CAs, as this node
    /// currently knows them.
    ///
    /// # Errors
    /// Fails if the state store cannot be read.
    pub(super) fn load(context: &Context, trusted: &Authorities) -> Result<Self, StoreError> {
        let keyring = query::keyring(context.consensus().state_store())?;
        Ok(Self::from_keyring(keyring.as_ref(), trusted, context.now()))
    }

    /// Returns these certificates for the cluster status, after this server's own certificate.
    pub(super) fn status(self, own: Option<&Leaf>, now: Timestamp) -> Vec<v1::CertificateExpiry> {
        let own = own.map(|leaf| ("this server".to_owned(), Some(ValidityPeriod::from(leaf))));
        let signer = self.signer.map(|signer| ("escrow signer".to_owned(), signer.ok()));
        let cas = self.cas.into_iter().map(|(name, period)| (format!("{name} CA"), Some(period)));
        let encode = |(name, period): (String, Option<ValidityPeriod>)| v1::CertificateExpiry {
            name,
            not_after_ms: period.map_or(0, |period| period.end.as_millis()),
            renewal_due: period.is_none_or(|period| period.stage(now) != ExpiryStage::Distant),
        };
        own.into_iter().chain(signer).chain(cas).map(encode).collect()
    }

    pub(super) fn from_keyring(
        keyring: Option<&Keyring>,
        trusted: &Authorities,
        now: Timestamp,
    ) -> Self {
        let configured = [
            ("node", trusted.node()),
            ("agent", trusted.configured_agent()),
            ("operator", trusted.operator()),
        ];
        let first = |ca: &Authority| first_to_expire(ca.certificates());
        let cas = configured.iter().filter_map(|(name, ca)| Some((*name, first(ca)?)));
        let own = keyring.and_then(|keyring| keyring.agent_cas.last());
        let own =
            own.and_then(|ca| ValidityPeriod::of_ca(&CertificateDer::from(&*ca.certificate)).ok());
        Self {
            signer: keyring.map(|keyring| accepted_signer(keyring, &trusted.node(), now)),
            cas: cas.chain(own.map(|validity| ("enrolment", validity))).collect(),
        }
    }
}

/// Returns the validity of the CA that expires first. Malformed certificates were already rejected
/// when they were loaded.
fn first_to_expire(certificates: &[CertificateDer<'_>]) -> Option<ValidityPeriod> {
    let lives = certificates.iter().filter_map(|der| ValidityPeriod::of_ca(der).ok());
    lives.min_by_key(|validity| validity.end)
}

/// Verifies the escrow signer's certificate as a device would, and returns its validity.
fn accepted_signer(
    keyring: &Keyring,
    node_ca: &Authority,
    now: Timestamp,
) -> Result<ValidityPeriod, CertificateError> {
    let leaf = node_ca.verify(&keyring.signer.chain, Purpose::EscrowSigner, now)?;
    if leaf.uri == escrow_signer_uri(keyring.cluster) {
        Ok(ValidityPeriod::from(&leaf))
    } else {
        Err(CertificateError::WrongPurpose)
    }
}
