//! Loads the server's certificate and trusted CAs from files, and validates them together.

use std::sync::Arc;

use holdfast_auth::Authorities;
use holdfast_core::crypto::{
    Authority, CertificateError, Purpose, chain_not_before, read_pem_chain, validity_period,
};
use holdfast_core::domain::{Actor, Expiry, Fingerprint};
use holdfast_core::settings::invalid_setting;
use holdfast_core::tls::{Identity, browser_port_config, client_port_config, peer_port_config};
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls::sign::SingleCertAndKey;
use rustls_pki_types::ServerName;

use super::config::{Config, PortalCertificate};
use super::error::ServeError;

/// The node's TLS identity and its trusted CAs.
pub struct Credentials {
    pub identity: Identity,
    /// The node, agent and operator CAs.
    pub authorities: Arc<Authorities>,
    /// The portal's certificate; `None` if the portal is disabled.
    pub(crate) portal: Option<PortalTls>,
}

/// The TLS configuration of the portal's ports.
#[derive(Debug, Clone)]
pub(crate) struct PortalTls {
    pub(crate) config: Arc<ServerConfig>,
    /// The expiry of the portal's certificate; `None` unless the portal has one of its own.
    pub(crate) expiry: Option<Expiry>,
    /// The fingerprint of the certificate that browsers receive.
    pub(crate) fingerprint: Fingerprint,
}

impl PortalTls {
    /// Returns this configuration with the certificate from the replicated settings.
    pub(crate) fn presenting(&self, certificate: &PortalCertificate) -> Self {
        let mut config = ServerConfig::clone(&self.config);
        config.cert_resolver = Arc::new(SingleCertAndKey::from(Arc::clone(&certificate.key)));

        let expiry = Some(certificate.expiry);
        let fingerprint = certificate.fingerprint;
        Self { config: Arc::new(config), expiry, fingerprint }
    }

    /// Reads the portal's certificate and key. Returns `None` if the portal is disabled.
    pub(crate) fn load(
        config: &Config,
        authorities: &Authorities,
    ) -> Result<Option<Self>, ServeError> {
        let Some(portal) = &config.portal else { return Ok(None) };

        // If the portal presents the server's own certificate, use the current renewal of that
        // certificate.
        let is_shared = portal.cert == config.tls.cert;
        let cert =
            if is_shared { config.tls.current_cert(&config.data_dir) } else { portal.cert.clone() };
        let config = browser_port_config(&authorities.operator(), &cert, &portal.key)
            .map_err(ServeError::Portal)?;

        let chain = read_pem_chain(&cert).map_err(|error| ServeError::Portal(error.into()))?;
        let leaf = chain.first().ok_or(ServeError::Portal(CertificateError::Missing.into()))?;
        let expiry = match validity_period(leaf) {
            Ok(period) if !is_shared => Some(Expiry::of_leaf(period.not_before, period.not_after)),
            Ok(_) | Err(_) => None,
        };
        Ok(Some(Self { config, expiry, fingerprint: Fingerprint::of(leaf) }))
    }
}

impl Credentials {
    /// Loads the node's certificate, key and trusted CAs from their files. Checks that the
    /// certificate belongs to this node and that all are valid for every purpose that the server
    /// uses them for. `server check-config` runs the same checks.
    pub fn load(config: &Config) -> Result<Self, ServeError> {
        let load_authority = |key, name, path| {
            Authority::from_pem_file(name, path)
                .map_err(|source| ServeError::Authority { key, source })
        };
        let tls = &config.tls;
        let authorities = Authorities::new(
            load_authority("tls.node_ca", "node", &tls.node_ca)?,
            load_authority("tls.agent_ca", "agent", &tls.agent_ca)?,
            load_authority("tls.operator_ca", "operator", &tls.operator_ca)?,
        )
        .map_err(ServeError::Authorities)?;

        let identity = Identity::load(&tls.current_cert(&config.data_dir), &tls.key)
            .map_err(ServeError::Identity)?;
        identity
            .check_name(config.cluster_id, &Actor::Node(config.node_id))
            .map_err(ServeError::Identity)?;
        identity.node_signer(config.cluster_id, config.node_id).map_err(ServeError::Identity)?;

        // The other nodes trust the same CA, so they accept the certificate if it verifies here.
        // Verify as of the start of the validity period, because expiry is reported by a separate
        // alert.
        chain_not_before(identity.chain())
            .and_then(|begin| authorities.node().verify(identity.chain(), Purpose::Server, begin))
            .map_err(|error| ServeError::Identity(error.into()))?;
        check_public_names(config, &identity)?;

        // Build the TLS configurations only to check that they can be built.
        client_port_config(&authorities.agent(), &authorities.operator(), &identity)
            .map_err(ServeError::Identity)?;
        peer_port_config(&authorities.node(), &identity).map_err(ServeError::Identity)?;

        let portal = PortalTls::load(config, &authorities)?;
        Ok(Self { identity, authorities: Arc::new(authorities), portal })
    }
}

/// Checks that the certificate names every public address. A renewed certificate that omits one
/// would lock out the devices that use it.
fn check_public_names(config: &Config, identity: &Identity) -> Result<(), ServeError> {
    let leaf = identity.chain().first().and_then(|der| ParsedCertificate::try_from(der).ok());
    for host in config.public_hosts() {
        let is_named = match (&leaf, ServerName::try_from(host)) {
            (Some(leaf), Ok(name)) => verify_server_name(leaf, &name).is_ok(),
            _ => false,
        };
        if !is_named {
            let problem = format!(
                "the certificate in tls.cert is not valid for {host}: issue one with `holdfast \
                 cert issue node` and an additional `--host {host}`"
            );
            return Err(invalid_setting("public_addresses", problem).into());
        }
    }

    Ok(())
}
