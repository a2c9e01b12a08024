//! Lets a server whose certificate has expired complete a handshake with another server, so that it
//! can ask for its renewal key. Every other call checks the validity period again, and is refused.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::crypto::not_after;

/// Returns `now`, or the last second of the certificate's validity if that is earlier. A verifier
/// that is given this time does not see the certificate as expired.
pub(super) fn before_expiry(certificate: &[u8], now: UnixTime) -> UnixTime {
    // If the certificate is malformed, the time does not matter: the verifier rejects it anyway.
    let Ok(end) = not_after(certificate) else { return now };
    now.min(UnixTime::since_unix_epoch(Duration::from_millis(end.as_millis())))
}

/// A client certificate verifier that applies every check of the inner one except the expiry.
#[derive(Debug)]
pub(super) struct IgnoreExpiry(pub(super) Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for IgnoreExpiry {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.0.verify_client_cert(end_entity, intermediates, before_expiry(end_entity, now))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
