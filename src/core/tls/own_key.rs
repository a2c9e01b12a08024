//! Lets a server's host call that server's client port with the server's own certificate, so that
//! root can read the cluster's status there. The client port does not trust the node CA, so the
//! certificate of any other server, such as a removed server, still fails the handshake.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};
use rustls_pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime};

use super::Identity;

/// A client certificate verifier that also accepts a certificate for the server's own public key.
/// It compares public keys, not certificates, because a renewal changes the certificate but keeps
/// the key. The handshake proves possession of the key, and every call then verifies the
/// certificate against the CA of the identity that it claims.
#[derive(Debug)]
pub(super) struct AcceptOwnKey {
    own_key: SubjectPublicKeyInfoDer<'static>,
    others: Arc<dyn ClientCertVerifier>,
}

impl AcceptOwnKey {
    pub(super) fn new(
        identity: &Identity,
        others: Arc<dyn ClientCertVerifier>,
    ) -> Result<Self, rustls::Error> {
        let leaf = identity.chain().first().ok_or(rustls::Error::NoCertificatesPresented)?;
        Ok(Self { own_key: public_key(leaf)?, others })
    }
}

fn public_key(
    certificate: &CertificateDer<'_>,
) -> Result<SubjectPublicKeyInfoDer<'static>, rustls::Error> {
    Ok(ParsedCertificate::try_from(certificate)?.subject_public_key_info())
}

impl ClientCertVerifier for AcceptOwnKey {
    fn client_auth_mandatory(&self) -> bool {
        self.others.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.others.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        match self.others.verify_client_cert(end_entity, intermediates, now) {
            Ok(verified) => Ok(verified),
            // A certificate for the own key is accepted even if the other verifier rejects it.
            Err(_) if public_key(end_entity).is_ok_and(|key| key == self.own_key) => {
                Ok(ClientCertVerified::assertion())
            }
            Err(error) => Err(error),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.others.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.others.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.others.supported_verify_schemes()
    }
}
