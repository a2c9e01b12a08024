//! The validity periods of the certificates that a server depends on, and when each is due for
//! renewal.

use bytes::Bytes;
use holdfast_auth::Authorities;
use holdfast_core::crypto::{
    Authority, CertificateError, Leaf, Purpose, chain_not_before, escrow_signer_uri, not_after,
};
use holdfast_core::domain::{Actor, DAY_MS, Expiry, Fingerprint, Timestamp};
use holdfast_proto::peer::v1::KnownCertificate;
use holdfast_proto::v1::{self, CertificateKind};
use holdfast_replication::raft::MemberStatus;
use holdfast_service::{Context, SeenCertificate, Usage};
use holdfast_state::{Keyring, StoreError, query};
use rustls_pki_types::CertificateDer;

/// Remaining lifetime of a certificate, in milliseconds, at or below which every expiry check logs
/// an error.
pub(super) const IMMINENT_WINDOW_MS: u64 = 3 * DAY_MS;
/// Maximum time before a certificate's expiry at which warnings begin, in milliseconds. A third of
/// a CA's lifetime would be years, and a daily warning for that long would be ignored.
pub(super) const MAX_WARNING_WINDOW_MS: u64 = 180 * DAY_MS;

/// The name of the CA with which the cluster itself issues device certificates.
const ENROLMENT_CA: &str = "enrolment";

/// How close a certificate is to expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExpiryStage {
    /// No person has to act yet. Nothing is logged.
    Distant,
    /// A person has to renew the certificate. A warning is logged daily.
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

    /// Returns the expiry of a CA or of the escrow signer's certificate. Its renewal is due in the
    /// last third of its lifetime, but no earlier than [`MAX_WARNING_WINDOW_MS`] before the end.
    pub(super) fn long_lived(self) -> Expiry {
        let validity = self.end.as_millis().saturating_sub(self.begin.as_millis());
        let due_from = self.end.as_millis() - MAX_WARNING_WINDOW_MS.min(validity / 3);
        Expiry { not_after: self.end, due_from: Timestamp::from_millis(due_from) }
    }
}

impl ExpiryStage {
    pub(super) fn of(expiry: Expiry, now: Timestamp) -> Self {
        let remaining_ms = expiry.not_after.as_millis().saturating_sub(now.as_millis());
        if remaining_ms <= IMMINENT_WINDOW_MS {
            Self::Imminent
        } else if expiry.is_due(now) {
            Self::RenewalDue
        } else {
            Self::Distant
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
    /// Validity period of each CA, by name. For a file with several CAs, this is the CA that
    /// expires first, because the certificates that it issued become invalid with it. `enrolment`
    /// is the CA with which the cluster itself issues device certificates.
    pub(super) cas: Vec<(&'static str, ValidityPeriod)>,
}

impl LongLivedCertificates {
    /// Returns the validity periods of the escrow signer's certificate and of the CAs, as this node
    /// currently knows them.
    pub(super) fn load(context: &Context, trusted: &Authorities) -> Result<Self, StoreError> {
        let keyring = query::keyring(context.consensus().state_store())?;
        Ok(Self::from_keyring(keyring.as_ref(), trusted, context.now()))
    }

    /// Returns the certificates for the cluster status: first the members' certificates, and then
    /// the escrow signer's and the CAs. A member's CA is listed separately if it expires at another
    /// time than this server's CA.
    pub(super) fn status(
        self,
        members: &[MemberStatus],
        now: Timestamp,
    ) -> Vec<v1::CertificateExpiry> {
        let cas: Vec<_> = self.cas.into_iter().map(known_ca).collect();
        let mut expiries = Vec::new();
        for (status, certificate) in reported_certificates(members) {
            let id = status.member.id;
            let name = certificate.name.as_str();
            let kind = certificate.kind();
            let name = if kind == CertificateKind::Server {
                format!("server {id}")
            } else if usage_of(kind).is_none() && !cas.contains(certificate) {
                format!("{name} of server {id}")
            } else {
                continue;
            };

            let expiry = encode(kind, name, expiry_of(certificate), now);
            expiries.push(v1::CertificateExpiry { node_id: id.get(), ..expiry });
        }

        if let Some(signer) = self.signer {
            // A signer that devices reject is listed as expired.
            let expired = ValidityPeriod { begin: Timestamp::default(), end: Timestamp::default() };
            let expiry = signer.unwrap_or(expired).long_lived();
            let name = "escrow signer".to_owned();
            expiries.push(encode(CertificateKind::EscrowSigner, name, expiry, now));
        }

        expiries
            .extend(cas.iter().map(|ca| encode(ca.kind(), ca.name.clone(), expiry_of(ca), now)));
        expiries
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
        let mut cas = Vec::new();
        for (name, ca) in configured {
            if let Some(validity) = first_to_expire(ca.certificates()) {
                cas.push((name, validity));
            }
        }

        if let Some(keyring) = keyring
            && let Some(ca) = keyring.agent_cas.last()
            && let Ok(validity) = ValidityPeriod::of_ca(&CertificateDer::from(&*ca.certificate))
        {
            cas.push((ENROLMENT_CA, validity));
        }

        let signer = keyring.map(|keyring| verify_signer(keyring, &trusted.node(), now));
        Self { signer, cas }
    }
}

/// Returns the certificates that this server lists in its status reports.
pub(super) fn own_certificates(
    context: &Context,
    leaf: &Leaf,
    portal: Option<Expiry>,
    trusted: &Authorities,
) -> Vec<KnownCertificate> {
    let expiry = Expiry::of_leaf(leaf.not_before, leaf.not_after);
    let mut certificates =
        vec![known_certificate(CertificateKind::Server, "server".to_owned(), expiry)];
    if let Some(expiry) = portal {
        certificates.push(known_certificate(CertificateKind::Portal, "portal".to_owned(), expiry));
    }

    let cas = LongLivedCertificates::from_keyring(None, trusted, context.now()).cas;
    certificates.extend(cas.into_iter().map(known_ca));

    for (user, expiry) in context.operator_certificates().all() {
        let name = Actor::Operator(user.name).to_string();
        certificates.push(KnownCertificate {
            fingerprint: Bytes::copy_from_slice(user.fingerprint.as_bytes()),
            ..known_certificate(user_kind(user.usage), name, expiry)
        });
    }

    certificates
}

/// Records the users' certificates that the members have listed in their status reports.
pub(super) fn learn_operators(context: &Context, members: &[MemberStatus]) {
    for (_, certificate) in reported_certificates(members) {
        if let Ok(Actor::Operator(name)) = certificate.name.parse::<Actor>()
            && let Ok(fingerprint) = Fingerprint::from_slice(&certificate.fingerprint)
            && let Some(usage) = usage_of(certificate.kind())
        {
            let seen = SeenCertificate { name, fingerprint, usage };
            context.operator_certificates().record(seen, expiry_of(certificate));
        }
    }
}

/// Returns the kind under which a user's certificate is reported.
pub(super) const fn user_kind(usage: Usage) -> CertificateKind {
    match usage {
        Usage::Any => CertificateKind::User,
        Usage::Browser => CertificateKind::UserInBrowser,
    }
}

/// Returns the inverse of [`user_kind`], or `None` if the certificate is not a user's.
fn usage_of(kind: CertificateKind) -> Option<Usage> {
    [Usage::Any, Usage::Browser].into_iter().find(|usage| user_kind(*usage) == kind)
}

/// Encodes a certificate's expiry for the cluster status.
pub(super) fn encode(
    kind: CertificateKind,
    name: String,
    expiry: Expiry,
    now: Timestamp,
) -> v1::CertificateExpiry {
    let not_after_ms = expiry.not_after.as_millis();
    v1::CertificateExpiry {
        name,
        not_after_ms,
        renewal_due: expiry.is_due(now),
        kind: kind.into(),
        node_id: 0,
    }
}

fn reported_certificates(
    members: &[MemberStatus],
) -> impl Iterator<Item = (&MemberStatus, &KnownCertificate)> {
    members.iter().flat_map(|status| {
        status
            .report
            .iter()
            .flat_map(|report| &report.certificates)
            .map(move |certificate| (status, certificate))
    })
}

fn known_certificate(kind: CertificateKind, name: String, expiry: Expiry) -> KnownCertificate {
    let not_after_ms = expiry.not_after.as_millis();
    let due_from_ms = expiry.due_from.as_millis();
    KnownCertificate {
        name,
        not_after_ms,
        due_from_ms,
        fingerprint: Bytes::new(),
        kind: kind.into(),
    }
}

fn known_ca((name, validity): (&str, ValidityPeriod)) -> KnownCertificate {
    let kind = if name == ENROLMENT_CA {
        CertificateKind::EnrolmentCa
    } else {
        CertificateKind::ConfiguredCa
    };
    known_certificate(kind, format!("{name} CA"), validity.long_lived())
}

const fn expiry_of(certificate: &KnownCertificate) -> Expiry {
    Expiry {
        not_after: Timestamp::from_millis(certificate.not_after_ms),
        due_from: Timestamp::from_millis(certificate.due_from_ms),
    }
}

/// Returns the validity of the CA that expires first. Malformed certificates were already rejected
/// when they were loaded.
fn first_to_expire(certificates: &[CertificateDer<'_>]) -> Option<ValidityPeriod> {
    certificates
        .iter()
        .filter_map(|der| ValidityPeriod::of_ca(der).ok())
        .min_by_key(|validity| validity.end)
}

/// Verifies the escrow signer's certificate as a device would, and returns its validity.
fn verify_signer(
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
