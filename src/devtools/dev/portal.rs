//! The portal of `holdfast dev`: one address in front of the three servers, its certificate, and an
//! identity provider.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_cli::pki::CaKind;
use holdfast_client::console::CliError;
use holdfast_client::wire;
use holdfast_core::crypto::Authority;
use holdfast_core::domain::{DeviceScope, Role};
use holdfast_core::fs::private::replace_private;
use holdfast_core::tls::{IncomingOptions, browser_port_config, incoming};
use holdfast_server::{HttpLimits, serve_pages};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256,
};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::provider::{self, ACCOUNT, AUDIENCE, CLIENT};
use crate::local_cluster::{
    Claim, LocalCluster, LocalError, choose_one, claim, write_atomically, write_json,
};

/// The file with the ports of the portal and of the identity provider.
const PORTS_FILE: &str = "ports.json";

/// The development portal and its supporting services.
pub(crate) struct DevPortal {
    /// Directory of the portal's certificate.
    dir: PathBuf,
    /// The ports of the portal and of the identity provider.
    ports: [u16; 2],
    _claims: Vec<Claim>,
}

impl DevPortal {
    pub(crate) fn new(dir: &Path) -> Result<Self, LocalError> {
        let dir = std::path::absolute(dir)
            .map_err(|source| LocalError::Io { path: dir.to_owned(), source })?
            .join("portal");

        // The URLs are stored in the cluster's settings, so a later start must use the same ports.
        // The first start chooses them, and later starts read them from this file.
        let path = dir.join(PORTS_FILE);
        if !path.exists() {
            let (portal_port, portal_claim) = choose_one()?;
            let (provider_port, provider_claim) = choose_one()?;
            return Ok(Self {
                dir,
                ports: [portal_port, provider_port],
                _claims: vec![portal_claim, provider_claim],
            });
        }

        let ports: [u16; 2] = std::fs::read(&path)
            .map_err(|error| error.to_string())
            .and_then(|json| serde_json::from_slice(&json).map_err(|error| error.to_string()))
            .map_err(|problem| LocalError::Description { path, problem })?;
        Ok(Self { dir, ports, _claims: ports.into_iter().filter_map(claim).collect() })
    }

    pub(crate) fn url(&self) -> String {
        self.urls()[0].clone()
    }

    fn urls(&self) -> [String; 2] {
        self.ports.map(|port| format!("https://localhost:{port}"))
    }

    /// Returns the path of the CA that signed the portal's certificate.
    pub(crate) fn ca_file(&self) -> PathBuf {
        self.file("ca.pem")
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Returns the server configuration tables for the portal, OIDC and self-service.
    pub(crate) fn tables(&self) -> toml::Table {
        let [url, issuer] = self.urls();
        let path_value = |name| toml::Value::from(self.file(name).display().to_string());

        let portal = table([
            ("url", url.into()),
            ("cert", path_value("portal.pem")),
            ("key", path_value("portal.key")),
            ("client_id", CLIENT.into()),
        ]);
        let oidc = table([
            ("issuer", issuer.into()),
            ("audience", AUDIENCE.into()),
            ("ca_file", path_value("ca.pem")),
            ("algorithms", vec!["EdDSA"].into()),
        ]);
        let claims = table([("CORP", ACCOUNT.into())]);
        let self_service = table([("claims", claims.into())]);

        table([
            ("portal", portal.into()),
            ("oidc", oidc.into()),
            ("self_service", self_service.into()),
        ])
    }

    /// Grants roles to the groups of the identity provider. Existing grants are skipped, so that
    /// they create no second audit record.
    pub(crate) async fn grant_groups(cluster: &LocalCluster) -> Result<(), CliError> {
        let client = cluster.administrator()?;
        let grants = client.grants().await?;
        for (group, role) in [
            ("group/help-desk", Role::HelpDesk),
            ("group/help-desk", Role::ReportReader),
            ("group/auditors", Role::Auditor),
            ("group/administrators", Role::Administrator),
        ] {
            let is_granted = grants
                .iter()
                .any(|grant| grant.grantee == group && grant.role() == wire::role(role));
            if !is_granted {
                client.grant_for(&group.parse()?, role, &DeviceScope::ALL).await?;
            }
        }

        Ok(())
    }

    /// Starts the identity provider, and the proxy that forwards to the first reachable server.
    pub(crate) async fn serve(
        &self,
        cluster: &LocalCluster,
        servers: Vec<String>,
        tasks: &mut JoinSet<()>,
    ) -> Result<(), CliError> {
        let [portal_port, provider_port] = self.ports;
        let portal_listener = listen(portal_port).await?;
        tasks.spawn(forward_connections(portal_listener, servers));

        let operator_ca = cluster.pki().ca_path(CaKind::Operator);
        let provider_error =
            |error: &dyn std::error::Error| CliError::failed(format!("the provider: {error}"));
        let operators = Authority::from_pem_file("operator", &operator_ca)
            .map_err(|error| provider_error(&error))?;
        let certificate = self.file("portal.pem");
        let key = self.file("portal.key");
        let config = browser_port_config(&operators, &certificate, &key)
            .map_err(|error| provider_error(&error))?;

        let (sender, config) = watch::channel(config);
        let (running, shutdown) = watch::channel(false);
        let provider_listener = listen(provider_port).await?;
        let connections = incoming(provider_listener, config, IncomingOptions::default());
        let pages = provider::router(self.urls()[1].clone())?;
        tasks.spawn(async move {
            serve_pages(connections, pages, HttpLimits::INTERNAL, Arc::default(), shutdown).await;

            // The task owns both senders, so that their channels stay open while the pages are
            // served.
            drop((sender, running));
        });

        Ok(())
    }

    /// Creates a certificate for localhost and its CA, and records the ports, unless an earlier
    /// start already did.
    pub(crate) fn ensure_certificate(&self) -> Result<(), CliError> {
        if self.file("portal.key").exists() {
            return Ok(());
        }

        let PortalCertificate { ca, certificate, key } = generate_certificate()
            .map_err(|error| CliError::failed(format!("the portal's certificate: {error}")))?;

        std::fs::create_dir_all(&self.dir)
            .map_err(|error| CliError::failed(format!("{}: {error}", self.dir.display())))?;
        write_json(&self.file(PORTS_FILE), &self.ports)?;
        write_atomically(&self.file("ca.pem"), ca.as_bytes())?;
        write_atomically(&self.file("portal.pem"), certificate.as_bytes())?;

        // The key is written last, because its existence tells a later start that all files are
        // complete.
        let path = self.file("portal.key");
        replace_private(&path, key.as_bytes())
            .map_err(|error| CliError::failed(format!("{}: {error}", path.display())))
    }
}

/// Builds a TOML table from its entries.
fn table<const N: usize>(entries: [(&str, toml::Value); N]) -> toml::Table {
    entries.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Listens on a port of the loopback address.
async fn listen(port: u16) -> Result<TcpListener, CliError> {
    TcpListener::bind(("127.0.0.1", port))
        .await
        .map_err(|error| CliError::failed(format!("127.0.0.1:{port}: {error}")))
}

/// A CA, a certificate for localhost and its private key, all in PEM.
struct PortalCertificate {
    ca: String,
    certificate: String,
    key: String,
}

/// Generates the portal's certificate and its CA.
fn generate_certificate() -> Result<PortalCertificate, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.distinguished_name.push(DnType::CommonName, "holdfast dev");
    let ca_key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let ca = params.self_signed(&ca_key)?;

    let issuer = Issuer::new(params, ca_key);
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let leaf = CertificateParams::new(vec!["localhost".to_owned()])?.signed_by(&key, &issuer)?;
    Ok(PortalCertificate { ca: ca.pem(), certificate: leaf.pem(), key: key.serialize_pem() })
}

/// Forwards each connection to the first server that accepts it, as a load balancer would.
async fn forward_connections(listener: TcpListener, servers: Vec<String>) {
    let servers = Arc::new(servers);
    let mut open = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = open.join_next() => continue,
        };
        let Ok((mut browser, _)) = accepted else { continue };

        let servers = Arc::clone(&servers);
        open.spawn(async move {
            for server in servers.iter() {
                if let Ok(mut server) = TcpStream::connect(server).await {
                    // Disable Nagle's algorithm, with which the end of a page can wait 40 ms for an
                    // acknowledgement. If that fails, one of the connections is already closed.
                    let result = browser.set_nodelay(true).and(server.set_nodelay(true));
                    if result.is_err() {
                        return;
                    }
                    drop(copy_bidirectional(&mut browser, &mut server).await);
                    return;
                }
            }
        });
    }
}
