//! Warns before a certificate or CA expires. The warning is logged daily once a third of the
//! lifetime is left, but no earlier than half a year before expiry, and hourly in the last three
//! days.

use std::sync::Arc;
use std::time::Duration;

use holdfast_auth::Authorities;
use holdfast_core::crypto::{
    Authority, CertificateError, Leaf, Purpose, chain_not_before, escrow_signer_uri, not_after,
};
use holdfast_core::domain::{DAY_MS, Timestamp};
use holdfast_state::{Keyring, StoreError, query};
use rustls_pki_types::CertificateDer;

use super::tls_reload::TlsReloader;
use holdfast_service::Context;

const CHECK_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// Number of hourly expiry checks between two warnings about a certificate whose renewal is due but
/// whose expiry is not imminent.
const CHECKS_PER_DAY: u64 = 24;
/// Remaining lifetime of a certificate, in milliseconds, at or below which every expiry check logs
/// an error.
const IMMINENT_WINDOW_MS: u64 = 3 * DAY_MS;
/// Maximum time before a certificate's expiry at which warnings begin, in milliseconds. A third of
/// a CA's lifetime would be years, and a daily warning for that long would be ignored.
const MAX_WARNING_WINDOW_MS: u64 = 180 * DAY_MS;

/// How close a certificate is to expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExpiryStage {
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
    begin: Timestamp,
    pub(super) end: Timestamp,
}

impl ValidityPeriod {
    fn of_ca(der: &CertificateDer<'_>) -> Result<Self, CertificateError> {
        Ok(Self { begin: chain_not_before(&[der])?, end: not_after(der)? })
    }

    fn stage(self, now: Timestamp) -> ExpiryStage {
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

/// Returns whether to log a certificate's approaching expiry at hourly check number `check`,
/// counted from server startup.
const fn is_due(left: ExpiryStage, check: u64) -> bool {
    match left {
        ExpiryStage::Distant => false,
        ExpiryStage::RenewalDue => check.is_multiple_of(CHECKS_PER_DAY),
        ExpiryStage::Imminent => true,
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
    pub(super) fn load(context: &Context, renewal: &TlsReloader) -> Result<Self, StoreError> {
        let keyring = query::keyring(context.consensus().state_store())?;
        Ok(Self::from_keyring(keyring.as_ref(), renewal.authorities(), context.now()))
    }

    fn from_keyring(keyring: Option<&Keyring>, trusted: &Authorities, now: Timestamp) -> Self {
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

/// Periodically checks the certificates that this server depends on for expiry.
pub(super) async fn watch(context: Arc<Context>, renewal: Arc<TlsReloader>) {
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    for check in 0.. {
        tick.tick().await;
        let now = context.now();
        log_expiry("this server's certificate", ValidityPeriod::from(&renewal.leaf()), now, check);
        // A state store failure stops the node elsewhere, and is logged there.
        let Ok(lasting) = LongLivedCertificates::load(&context, &renewal) else { continue };
        match lasting.signer {
            Some(Ok(validity)) => log_expiry(SIGNER_DESCRIPTION, validity, now, check),
            Some(Err(error)) => {
                tracing::error!(%error, event = "certificate.escrow_signer_rejected", "devices refuse the escrow signer's certificate, and can't escrow: run holdfast operator renew-signer");
            }
            None => {}
        }
        for (name, validity) in lasting.cas {
            log_expiry(&format!("the {name} CA, or one of several,"), validity, now, check);
        }
    }
}

/// Description of the escrow signer's certificate in log messages, with the command that renews it.
const SIGNER_DESCRIPTION: &str = "the escrow signer's certificate (holdfast operator renew-signer)";

fn log_expiry(what: &str, validity: ValidityPeriod, now: Timestamp, check: u64) {
    let left = validity.stage(now);
    if !is_due(left, check) {
        return;
    }
    let until = validity.end;
    let hours = until.as_millis().saturating_sub(now.as_millis()) / 3_600_000;
    if left == ExpiryStage::Imminent {
        tracing::error!(hours, %until, event = "certificate.expiry_imminent", "{what} expires soon: renew it now");
    } else {
        tracing::warn!(hours, %until, event = "certificate.renewal_due", "{what} has to be renewed");
    }
}

#[cfg(test)]
mod tests;
