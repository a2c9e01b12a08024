//! TLS configurations for the server's ports, for their clients, and for calls to an OIDC provider.

use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ClientConfig, Resumption};
use rustls::crypto::aws_lc_rs::{self, kx_group};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ServerConfig, WebPkiClientVerifier};
use rustls::sign::SigningKey;
use rustls::{
    CertificateError as TlsCertificateError, DigitallySignedStruct, PeerIncompatible,
    RootCertStore, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::crypto::pem::read_any_private_key;
use crate::crypto::read_pem_chain;
use crate::crypto::{Authority, CertificateError, Purpose};
use crate::domain::{Actor, ClusterId, NodeId, Timestamp};

use super::expired::{IgnoreExpiry, before_expiry};
use super::identity::read_key_file;
use super::own_key::AcceptOwnKey;
use super::{Identity, TlsError};

/// The allowed TLS versions (1.3 only) for all connections except those of the portal port and
/// outgoing HTTPS.
static VERSIONS: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS13];
const HTTP2: &[u8] = b"h2";
const HTTP1: &[u8] = b"http/1.1";

/// Returns the aws-lc-rs provider. Its preferred key exchange is the hybrid of ML-KEM-768 and
/// X25519, which a future quantum computer cannot break.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    provider.kx_groups = vec![kx_group::X25519MLKEM768, kx_group::X25519, kx_group::SECP256R1];
    Arc::new(provider)
}

fn root_store(authorities: &[&Authority]) -> Result<RootCertStore, TlsError> {
    let mut store = RootCertStore::empty();
    for authority in authorities {
        for certificate in authority.certificates() {
            store.add(certificate.clone())?;
        }
    }

    Ok(store)
}

/// Whether a port accepts connections without a client certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientCertificate {
    /// A client certificate is required. The handshake accepts an expired certificate, because the
    /// services check the expiry on every call.
    Required,
    /// A client certificate is optional. A caller without a certificate authenticates in each call.
    /// If a certificate is presented, it must be valid or be the server's own.
    Optional,
}

/// Returns the configuration of the client port. It accepts certificates of the agent CA and the
/// operator CA, the server's own certificate, and connections without a certificate.
pub fn client_port_config(
    agent: &Authority,
    operator: &Authority,
    identity: &Identity,
) -> Result<Arc<ServerConfig>, TlsError> {
    if agent.overlaps(operator) {
        return Err(TlsError::SharedCa);
    }
    server_config(&[agent, operator], identity, ClientCertificate::Optional)
}

/// Returns the configuration of the peer port, which requires a certificate of the node CA. The
/// handshake also accepts an expired certificate, but the only call that the services then permit
/// is the request for a renewal key.
pub fn peer_port_config(
    node: &Authority,
    identity: &Identity,
) -> Result<Arc<ServerConfig>, TlsError> {
    server_config(&[node], identity, ClientCertificate::Required)
}

/// Returns the configuration of a port that requests no client certificate, such as the port at
/// which an invited server obtains its certificate.
pub fn anonymous_port_config(identity: &Identity) -> Result<Arc<ServerConfig>, TlsError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(VERSIONS)?
        .with_no_client_auth()
        .with_single_cert(identity.chain().to_vec(), identity.rustls_key())?;
    config.alpn_protocols = vec![HTTP2.to_vec()];
    config.ticketer = aws_lc_rs::Ticketer::new()?;

    Ok(Arc::new(config))
}

/// Returns the configuration of the portal's port. It presents a browser-trusted certificate from
/// files, and requests an optional client certificate of the operator CA. TLS 1.2 is allowed,
/// because browsers and proxies are outside our control.
pub fn browser_port_config(
    operator: &Authority,
    certificate: &Path,
    private_key: &Path,
) -> Result<Arc<ServerConfig>, TlsError> {
    let chain = read_pem_chain(certificate)?;
    let pem = read_key_file(private_key)?;
    let key = read_any_private_key(&pem)
        .map_err(|source| TlsError::BrowserKey { path: private_key.to_owned(), source })?;
    drop(pem);

    let provider = provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(
        Arc::new(root_store(&[operator])?),
        provider.clone(),
    )
    .allow_unauthenticated()
    .build()?;

    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(rustls::ALL_VERSIONS)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    config.alpn_protocols = vec![HTTP1.to_vec()];
    config.ticketer = aws_lc_rs::Ticketer::new()?;

    Ok(Arc::new(config))
}

/// Parses the private key of a certificate for browsers. Returns `None` unless `pem` has exactly
/// one unencrypted key of a supported algorithm. No error is returned, because its message could
/// quote the key.
pub fn browser_signing_key(pem: &[u8]) -> Option<Arc<dyn SigningKey>> {
    let key = read_any_private_key(pem).ok()?;
    provider().key_provider.load_private_key(key).ok()
}

fn server_config(
    clients: &[&Authority],
    identity: &Identity,
    client_certificate: ClientCertificate,
) -> Result<Arc<ServerConfig>, TlsError> {
    let provider = provider();
    let builder = WebPkiClientVerifier::builder_with_provider(
        Arc::new(root_store(clients)?),
        provider.clone(),
    );
    let verifier: Arc<dyn ClientCertVerifier> = match client_certificate {
        ClientCertificate::Required => Arc::new(IgnoreExpiry(builder.build()?)),
        ClientCertificate::Optional => {
            Arc::new(AcceptOwnKey::new(identity, builder.allow_unauthenticated().build()?)?)
        }
    };

    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(VERSIONS)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(identity.chain().to_vec(), identity.rustls_key())?;
    config.alpn_protocols = vec![HTTP2.to_vec()];
    // Each configuration has its own ticket key, so a session ticket from one port is not valid on
    // another.
    config.ticketer = aws_lc_rs::Ticketer::new()?;

    Ok(Arc::new(config))
}

/// Returns the configuration for clients of the client port. It verifies that the server's
/// certificate chains to the node CA and carries the dialled name or address.
pub fn client_config(
    node: &Authority,
    identity: Option<&Identity>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(VERSIONS)?
        .with_root_certificates(root_store(&[node])?);
    let mut config = match identity {
        Some(identity) => {
            builder.with_client_auth_cert(identity.chain().to_vec(), identity.rustls_key())?
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![HTTP2.to_vec()];

    Ok(Arc::new(config))
}

/// Returns the configuration for calls to an OIDC provider. The provider's certificate must chain
/// to one of `roots`, which are trusted as given, and carry the dialled name. TLS 1.2 is allowed,
/// because the provider is outside our control.
pub fn provider_config(roots: &[CertificateDer<'static>]) -> Result<Arc<ClientConfig>, TlsError> {
    let mut store = RootCertStore::empty();
    let (usable, _) = store.add_parsable_certificates(roots.iter().cloned());
    if usable == 0 {
        return Err(CertificateError::NotACa.into());
    }

    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(rustls::ALL_VERSIONS)?
        .with_root_certificates(store)
        .with_no_client_auth();
    config.alpn_protocols = vec![HTTP1.to_vec()];

    Ok(Arc::new(config))
}

/// Returns the configuration for connections to a syslog server (RFC 5425). It verifies that the
/// syslog server's certificate chains to `syslog_ca` and carries the dialled name or address, and
/// presents this server's certificate on request.
pub fn syslog_client_config(
    syslog_ca: &Authority,
    identity: &Identity,
) -> Result<Arc<ClientConfig>, TlsError> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(VERSIONS)?
        .with_root_certificates(root_store(&[syslog_ca])?)
        .with_client_auth_cert(identity.chain().to_vec(), identity.rustls_key())?;
    // Each connection uses its own configuration, so there is no session to resume.
    config.resumption = Resumption::disabled();

    Ok(Arc::new(config))
}

/// Returns the configuration for dialling another node's peer port. It verifies that the
/// certificate chains to the node CA and names exactly the expected node. DNS names are ignored: a
/// node is identified by its id, whatever its address.
pub fn peer_client_config(
    node: &Authority,
    identity: &Identity,
    cluster: ClusterId,
    expected: NodeId,
) -> Result<Arc<ClientConfig>, TlsError> {
    dial_config(PeerVerifier::new(node, cluster, expected), identity)
}

/// Returns the configuration for asking another node for a renewal key. Unlike
/// [`peer_client_config`], it accepts an expired certificate, because all servers may have been
/// switched off past their expiry. This is safe: the request contains nothing, and a wrong key in
/// the response fails to decrypt the renewed certificate.
pub fn renewal_client_config(
    node: &Authority,
    identity: &Identity,
    cluster: ClusterId,
    expected: NodeId,
) -> Result<Arc<ClientConfig>, TlsError> {
    let verifier = PeerVerifier::new(node, cluster, expected);
    dial_config(PeerVerifier { ignores_expiry: true, ..verifier }, identity)
}

/// Returns the configuration for checking which server runs at the address of a former member. It
/// accepts every server certificate of the node CA, even an expired one, because that server may
/// have been switched off for years. The caller must read the certificate's name, and send no
/// secret.
pub fn probe_client_config(
    node: &Authority,
    identity: &Identity,
) -> Result<Arc<ClientConfig>, TlsError> {
    let node = node.clone();
    let provider = provider();
    dial_config(PeerVerifier { node, uri: None, provider, ignores_expiry: true }, identity)
}

fn dial_config(verifier: PeerVerifier, identity: &Identity) -> Result<Arc<ClientConfig>, TlsError> {
    let mut config = ClientConfig::builder_with_provider(verifier.provider.clone())
        .with_protocol_versions(VERSIONS)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_auth_cert(identity.chain().to_vec(), identity.rustls_key())?;
    config.alpn_protocols = vec![HTTP2.to_vec()];
    // Peer connections are long-lived, and a resumed session would skip the verifier.
    config.resumption = Resumption::disabled();

    Ok(Arc::new(config))
}

/// A TLS server certificate verifier that accepts only one specific node of the cluster.
#[derive(Debug)]
struct PeerVerifier {
    node: Authority,
    /// The URI that the certificate must contain; `None` if the caller checks the name itself.
    uri: Option<String>,
    provider: Arc<CryptoProvider>,
    ignores_expiry: bool,
}

impl PeerVerifier {
    fn new(node: &Authority, cluster: ClusterId, expected: NodeId) -> Self {
        let uri = Some(Actor::Node(expected).spiffe_uri(cluster));
        Self { node: node.clone(), uri, provider: provider(), ignores_expiry: false }
    }
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let chain: Vec<&[u8]> =
            std::iter::once(end_entity).chain(intermediates).map(AsRef::as_ref).collect();
        let now = if self.ignores_expiry { before_expiry(end_entity, now) } else { now };
        let now = Timestamp::from_millis(now.as_secs().saturating_mul(1000));
        let leaf = self.node.verify(&chain, Purpose::Server, now).map_err(to_rustls_error)?;

        if let Some(expected) = &self.uri
            && *expected != leaf.uri
        {
            let reason = format!("the peer is {}, expected {expected}", leaf.uri);
            return Err(certificate_error(Refused(reason)));
        }

        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

/// A human-readable reason why a peer's certificate was rejected.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Refused(String);

fn certificate_error(error: impl std::error::Error + Send + Sync + 'static) -> rustls::Error {
    TlsCertificateError::Other(rustls::OtherError(Arc::new(error))).into()
}

fn to_rustls_error(error: CertificateError) -> rustls::Error {
    match error {
        CertificateError::Expired => TlsCertificateError::Expired.into(),
        CertificateError::NotYetValid => TlsCertificateError::NotValidYet.into(),
        CertificateError::ForeignCa(_) => TlsCertificateError::UnknownIssuer.into(),
        CertificateError::WrongPurpose => TlsCertificateError::InvalidPurpose.into(),
        CertificateError::Malformed => TlsCertificateError::BadEncoding.into(),
        error @ (CertificateError::File { .. }
        | CertificateError::Missing
        | CertificateError::NotACa
        | CertificateError::Invalid(_)
        | CertificateError::UriCount(_)
        | CertificateError::KeyType
        | CertificateError::SignatureForm) => certificate_error(error),
    }
}
