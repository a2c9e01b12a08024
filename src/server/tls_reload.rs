//! Reloads certificates, keys and CAs without a restart, when their files change and on SIGHUP.
//!
//! A reload is all or nothing: for example, a new certificate is not used until its key has been
//! written too. A reload applies to new connections, and existing connections stay open.

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::Duration;

use holdfast_auth::Authorities;
use holdfast_core::bulkhead::Bulkhead;
use holdfast_core::causes::with_causes;
use holdfast_core::crypto::{Leaf, NodeSigner, Renewals};
use holdfast_core::domain::{Expiry, Fingerprint};
use holdfast_core::faults::FaultKind;
use holdfast_core::tls::{Identity, client_port_config, peer_port_config};
use holdfast_replication::raft::Node;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls_pki_types::CertificateDer;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Notify, watch};

use super::config::{Config, PortalCertificate, TlsPaths};
use super::credentials::{Credentials, PortalTls};
use super::error::ServeError;

/// Interval between checks whether the TLS certificate, key or CA files have changed.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The current TLS configurations and signer, rebuilt whenever the files are reloaded.
#[derive(Debug)]
pub(super) struct TlsReloader {
    /// The node, agent and operator CAs that the server currently trusts.
    authorities: Arc<Authorities>,
    /// The node's certificate and key, from which the TLS configurations and the signer were built.
    /// The lock is held during a rebuild, so that the newest result is published last.
    identity: Mutex<Identity>,
    client_port: watch::Sender<Arc<ServerConfig>>,
    peer_port: watch::Sender<Arc<ServerConfig>>,
    /// Publishes the portal's current TLS configuration; `None` if the portal is disabled.
    portal: Option<watch::Sender<Arc<ServerConfig>>>,
    /// Publishes the fingerprint of the portal's certificate; `None` if the portal is disabled.
    portal_fingerprint: Option<watch::Sender<Fingerprint>>,
    signer: watch::Sender<Arc<NodeSigner>>,
    leaf: watch::Sender<Leaf>,
    renewals: watch::Sender<Arc<Renewals>>,
    portal_sources: Mutex<PortalSources>,
    /// Notified when the files have to be read although they have not changed.
    reload_requested: Notify,
}

/// The certificates that the portal can present.
#[derive(Debug)]
struct PortalSources {
    /// The configuration from this host's files; `None` if the portal is disabled.
    host: Option<PortalTls>,
    /// The certificate of the replicated settings, which takes precedence.
    replicated: Option<PortalCertificate>,
}

impl PortalSources {
    fn current(&self) -> Option<PortalTls> {
        let host = self.host.as_ref()?;
        match &self.replicated {
            Some(certificate) => Some(host.presenting(certificate)),
            None => Some(host.clone()),
        }
    }
}

/// The TLS configurations and signer that are built from one load of the certificate, key and CA
/// files.
struct TlsMaterial {
    client_port: Arc<ServerConfig>,
    peer_port: Arc<ServerConfig>,
    signer: Arc<NodeSigner>,
    leaf: Leaf,
    renewals: Arc<Renewals>,
}

impl TlsMaterial {
    fn build(
        config: &Config,
        identity: &Identity,
        authorities: &Authorities,
    ) -> Result<Self, ServeError> {
        let agent = authorities.agent();
        let operator = authorities.operator();

        let client_port =
            client_port_config(&agent, &operator, identity).map_err(ServeError::Identity)?;
        let peer_port =
            peer_port_config(&authorities.node(), identity).map_err(ServeError::Identity)?;
        let signer = identity
            .node_signer(config.cluster_id, config.node_id)
            .map_err(ServeError::Identity)?;

        Ok(Self {
            client_port,
            peer_port,
            signer: Arc::new(signer),
            leaf: identity.leaf().clone(),
            renewals: Arc::clone(identity.renewals()),
        })
    }
}

impl TlsReloader {
    /// Creates the reloader from the credentials that were loaded at startup.
    pub(super) fn new(config: &Config, credentials: &Credentials) -> Result<Self, ServeError> {
        let Credentials { identity, authorities, portal } = credentials;
        let material = TlsMaterial::build(config, identity, authorities)?;

        Ok(Self {
            authorities: Arc::clone(authorities),
            identity: Mutex::new(identity.clone()),
            portal: portal.as_ref().map(|tls| watch::Sender::new(Arc::clone(&tls.config))),
            portal_fingerprint: portal.as_ref().map(|tls| watch::Sender::new(tls.fingerprint)),
            client_port: watch::Sender::new(material.client_port),
            peer_port: watch::Sender::new(material.peer_port),
            signer: watch::Sender::new(material.signer),
            leaf: watch::Sender::new(material.leaf),
            renewals: watch::Sender::new(material.renewals),
            portal_sources: Mutex::new(PortalSources { host: portal.clone(), replicated: None }),
            reload_requested: Notify::new(),
        })
    }

    pub(super) fn client_port(&self) -> watch::Receiver<Arc<ServerConfig>> {
        self.client_port.subscribe()
    }

    pub(super) fn peer_port(&self) -> watch::Receiver<Arc<ServerConfig>> {
        self.peer_port.subscribe()
    }

    pub(super) fn portal_port(&self) -> Option<watch::Receiver<Arc<ServerConfig>>> {
        self.portal.as_ref().map(watch::Sender::subscribe)
    }

    pub(super) fn portal_fingerprint(&self) -> Option<watch::Receiver<Fingerprint>> {
        self.portal_fingerprint.as_ref().map(watch::Sender::subscribe)
    }

    pub(super) fn signer(&self) -> watch::Receiver<Arc<NodeSigner>> {
        self.signer.subscribe()
    }

    /// Returns the node's current TLS identity: its certificate chain and private key.
    pub(super) fn identity(&self) -> Identity {
        self.identity.lock().clone()
    }

    /// Returns the node, agent and operator CAs that the server currently trusts.
    pub(super) fn authorities(&self) -> &Authorities {
        &self.authorities
    }

    /// Returns the parsed fields of this node's current certificate.
    pub(super) fn leaf(&self) -> Leaf {
        self.leaf.borrow().clone()
    }

    /// Returns a watch on this node's certificate, which is notified by every reload.
    pub(super) fn watch_leaf(&self) -> watch::Receiver<Leaf> {
        self.leaf.subscribe()
    }

    /// Returns a watch on the renewal blocks of this node's key file.
    pub(super) fn renewals(&self) -> watch::Receiver<Arc<Renewals>> {
        self.renewals.subscribe()
    }

    /// Returns the expiry of the portal's certificate; `None` unless the portal has one of its own.
    pub(super) fn portal_expiry(&self) -> Option<Expiry> {
        self.portal_sources.lock().current()?.expiry
    }

    /// Applies newly loaded credentials, provided that all of them are usable.
    fn apply(
        &self,
        config: &Config,
        authorities: &Authorities,
        node: &Node,
        mut loaded: Credentials,
    ) -> Result<(), ServeError> {
        let mut identity = self.identity.lock();
        // Keep the identity in memory if it is a later renewal than the files contain. That happens
        // when a full disk has prevented the renewal from being stored.
        if is_later_renewal(&identity, &loaded.identity) {
            loaded.identity = identity.clone();
        }

        // Build once and discard the result, so that unusable files fail before anything is
        // changed.
        TlsMaterial::build(config, &loaded.identity, &loaded.authorities)?;

        // Replace the trusted CAs first, so that no connection is accepted whose peer cannot be
        // identified.
        authorities.replace(&loaded.authorities).map_err(ServeError::Authorities)?;
        let material = TlsMaterial::build(config, &loaded.identity, authorities)?;
        self.publish(material);
        node.renew(authorities.node(), loaded.identity.clone());
        *identity = loaded.identity;

        self.update_portal(|sources| sources.host = loaded.portal);
        Ok(())
    }

    /// Presents the certificate of the replicated settings to browsers, or else that of this host.
    pub(super) fn set_portal_certificate(&self, certificate: Option<PortalCertificate>) {
        self.update_portal(|sources| sources.replicated = certificate);
    }

    fn update_portal(&self, change: impl FnOnce(&mut PortalSources)) {
        let mut sources = self.portal_sources.lock();
        change(&mut sources);
        if let Some(port) = &self.portal
            && let Some(portal_fingerprint) = &self.portal_fingerprint
            && let Some(PortalTls { config, fingerprint, .. }) = sources.current()
        {
            port.send_replace(config);
            portal_fingerprint.send_replace(fingerprint);
        }
        drop(sources);

        // Notify the watchers of `leaf` although it is unchanged, so that the status report is
        // updated with the portal's certificate.
        self.leaf.send_modify(|_| ());
    }

    /// Uses a renewed certificate for new connections and signatures. Returns false, and changes
    /// nothing, if another certificate has been installed in the meantime.
    pub(super) fn apply_renewal(
        &self,
        config: &Config,
        node: &Node,
        renewed: Identity,
    ) -> Result<bool, ServeError> {
        let mut identity = self.identity.lock();
        if !is_later_renewal(&renewed, &identity) {
            return Ok(false);
        }

        self.publish(TlsMaterial::build(config, &renewed, &self.authorities)?);
        node.renew(self.authorities.node(), renewed.clone());
        *identity = renewed;
        Ok(true)
    }

    /// Accepts new agent connections with certificates from `own`, the CAs that the cluster itself
    /// created.
    pub(super) fn set_own_agent_cas(
        &self,
        config: &Config,
        authorities: &Authorities,
        own: Vec<CertificateDer<'static>>,
    ) -> Result<(), ServeError> {
        let identity = self.identity.lock();
        authorities.set_own_agents(own).map_err(ServeError::Authorities)?;
        self.publish(TlsMaterial::build(config, &identity, authorities)?);
        Ok(())
    }

    /// Makes the task [`watch()`] reload the files, as SIGHUP does.
    pub(super) fn request_reload(&self) {
        self.reload_requested.notify_one();
    }

    fn publish(&self, new: TlsMaterial) {
        self.client_port.send_replace(new.client_port);
        self.peer_port.send_replace(new.peer_port);
        self.signer.send_replace(new.signer);
        self.renewals.send_replace(new.renewals);
        self.leaf.send_replace(new.leaf);
    }
}

/// Returns true if `newer` is a renewal of the same certificate as `older`, and expires later.
fn is_later_renewal(newer: &Identity, older: &Identity) -> bool {
    newer.first_fingerprint() == older.first_fingerprint()
        && newer.leaf().not_after > older.leaf().not_after
}

/// Reloads the TLS certificates, keys and CAs whenever their files change or the process receives
/// SIGHUP.
pub(super) async fn watch(
    renewal: Arc<TlsReloader>,
    config: Config,
    authorities: Arc<Authorities>,
    node: Node,
) {
    let mut hangups = signal(SignalKind::hangup())
        .inspect_err(|error| {
            tracing::error!(%error, event = "tls.sighup_unavailable", "SIGHUP can't be received");
        })
        .ok();

    let thread = Bulkhead::new("certificates", 1);
    let fault = node.faults().reporter(FaultKind::CertificateFiles);
    let config = Arc::new(config);
    let subject = "a file of tls.* or portal.*";

    let thread_config = Arc::clone(&config);
    // `None` forces a reload at the next check. The stamps are also `None` after a failure, because
    // the cause may be repaired without a change to the files.
    let mut known_stamps =
        thread.run_to_end(&fault, subject, move || file_stamps(&thread_config)).await.ok();

    loop {
        if known_stamps.is_some() {
            fault.clear();
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = wait_for_sighup(&mut hangups) => known_stamps = None,
            () = renewal.reload_requested.notified() => known_stamps = None,
        }

        let thread_config = Arc::clone(&config);
        let previous_stamps = known_stamps.take();
        let files = thread
            .run_to_end(&fault, subject, move || {
                read_if_changed(&thread_config, previous_stamps.as_deref())
            })
            .await;

        let reloaded = files.map_err(|error| error.to_string()).and_then(|files| {
            if let Some(credentials) = files.credentials {
                let credentials = credentials.map_err(|error| with_causes(&error))?;
                renewal
                    .apply(&config, &authorities, &node, credentials)
                    .map_err(|error| with_causes(&error))?;
                let until = renewal.leaf().not_after;
                tracing::info!(%until, "certificates reloaded; new connections use them");
            }
            Ok(files.stamps)
        });

        match reloaded {
            Ok(stamps) => known_stamps = Some(stamps),
            Err(error) => fault.report(format!(
                "the certificates can't be reloaded, so the previous ones stay in use: {error}"
            )),
        }
    }
}

async fn wait_for_sighup(hangups: &mut Option<Signal>) {
    match hangups {
        Some(hangups) => drop(hangups.recv().await),
        None => std::future::pending().await,
    }
}

/// The result of one check of the certificate, key and CA files.
struct CheckedFiles {
    stamps: Vec<Option<FileStamp>>,
    /// The content of the files; `None` if they have not changed.
    credentials: Option<Result<Credentials, ServeError>>,
}

/// Takes the stamps of the files, and loads the files if the stamps differ from the previous ones.
fn read_if_changed(config: &Config, previous_stamps: Option<&[Option<FileStamp>]>) -> CheckedFiles {
    let stamps = file_stamps(config);
    if previous_stamps == Some(stamps.as_slice()) {
        return CheckedFiles { stamps, credentials: None };
    }
    CheckedFiles { stamps, credentials: Some(Credentials::load(config)) }
}

/// File metadata that reveals a write or a replacement.
#[derive(PartialEq)]
struct FileStamp {
    inode: u64,
    size: u64,
    modified_seconds: i64,
    modified_nanos: i64,
}

/// Returns the stamp of each file, or `None` where the metadata cannot be read.
fn file_stamps(config: &Config) -> Vec<Option<FileStamp>> {
    let TlsPaths { node_ca, agent_ca, operator_ca, cert, key } = &config.tls;
    let tls = [node_ca, agent_ca, operator_ca, cert, key];
    let portal = config.portal.iter().flat_map(|portal| [&portal.cert, &portal.key]);

    tls.into_iter().chain(portal).map(|path| file_stamp(path)).collect()
}

/// Returns the stamp of a file, or `None` if its metadata cannot be read.
fn file_stamp(path: &std::path::Path) -> Option<FileStamp> {
    let metadata = std::fs::metadata(path).ok()?;
    Some(FileStamp {
        inode: metadata.ino(),
        size: metadata.size(),
        modified_seconds: metadata.mtime(),
        modified_nanos: metadata.mtime_nsec(),
    })
}
