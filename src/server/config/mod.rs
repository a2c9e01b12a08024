//! Configuration: flags over `HOLDFAST_*` environment variables over a TOML file over defaults.
//!
//! It is read and validated once, at start; every fault names its key. No secret stands in it: secrets are named by the
//! path of their file.

mod backup;
mod layer;
mod mail;
mod oidc;
mod portal;
mod self_service;
mod syslog;
#[cfg(test)]
mod tests;
mod validate;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_core::domain::{ClusterId, NodeId};
use holdfast_core::settings::read_file;
use holdfast_core::telemetry::LogFormat;
use holdfast_replication::raft::{NodeOptions, PeerTls, RaftTimes, StorageSizes};
use holdfast_state::StateVersion;
use serde::Serialize;

pub use backup::{BackupConfig, TimeOfDay};
pub use holdfast_core::settings::ConfigError;
pub use layer::{
    AuditLayer, BackupLayer, Layer, LimitsLayer, LogLayer, MailLayer, OidcLayer, PortalLayer,
    RaftLayer, SelfServiceLayer, StorageLayer, TlsLayer,
};
pub use mail::MailConfig;
pub use oidc::OidcConfig;
pub use portal::PortalConfig;
pub use self_service::SelfServiceConfig;
pub use syslog::SyslogTarget;

/// Where the configuration comes from.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Sources {
    /// Configuration file (TOML).
    #[arg(long, env = "HOLDFAST_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Flags and environment variables.
    #[command(flatten)]
    pub flags: Layer,
}

impl Sources {
    /// Reads the file, if one is named, and validates everything.
    ///
    /// # Errors
    /// The first fault, with its file or key.
    pub fn load(self) -> Result<Config, ConfigError> {
        let file = self.config.as_deref().map(read_file).transpose()?.unwrap_or_default();
        Config::from_layer(self.flags.over(file))
    }
}

/// A valid configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Config {
    /// Id of this node.
    pub node_id: NodeId,
    /// The cluster.
    pub cluster_id: ClusterId,
    /// Directory of the node's data.
    pub data_dir: PathBuf,
    /// Address for agents and operators.
    pub client_listen: SocketAddr,
    /// Address for the other nodes.
    pub peer_listen: SocketAddr,
    /// Address for metrics and health.
    pub http_listen: SocketAddr,
    /// Address for devices that enrol; they can't if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enrolment_listen: Option<SocketAddr>,
    /// Address of the portal; there is none without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub portal_listen: Option<SocketAddr>,
    /// Address of its pages for users alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub portal_self_service_listen: Option<SocketAddr>,
    /// `host:port` that clients reach this node at.
    pub client_address: String,
    /// `host:port` that other nodes reach this node at.
    pub peer_address: String,
    /// File with the root key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_unseal_key_file: Option<PathBuf>,
    /// Whether the root key goes from unsealed nodes to restarted ones, with this one on either side.
    pub peer_unseal: bool,
    /// Whether its memory is kept out of swap.
    pub lock_memory: bool,
    /// Certificates.
    pub tls: TlsPaths,
    /// Logs.
    pub log: LogConfig,
    /// Raft's times.
    pub raft: RaftConfig,
    /// Sizes.
    pub storage: StorageConfig,
    /// Bounds.
    pub limits: LimitsConfig,
    /// Checkpoints of the audit chain.
    pub audit: AuditConfig,
    /// Backups that are made by themselves; none are without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupConfig>,
    /// People with access tokens; none are taken without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oidc: Option<OidcConfig>,
    /// Pages for browsers; none are served without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub portal: Option<PortalConfig>,
    /// Keys for people whose own computer is locked; none without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub self_service: Option<SelfServiceConfig>,
    /// Mail to users about disclosures; none without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mail: Option<MailConfig>,
}

/// PEM files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct TlsPaths {
    /// CA of the nodes.
    pub node_ca: PathBuf,
    /// CA of the agents.
    pub agent_ca: PathBuf,
    /// CA of the operators.
    pub operator_ca: PathBuf,
    /// This node's certificate and its issuers.
    pub cert: PathBuf,
    /// This node's private key.
    pub key: PathBuf,
}

/// Logs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LogConfig {
    /// How lines look.
    pub format: LogFormat,
    /// What is logged.
    pub level: String,
}

/// Raft's times, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct RaftConfig {
    /// How long a heartbeat may take; their interval follows from it.
    pub heartbeat_ms: u64,
    /// Shortest silence before a follower stands.
    pub election_min_ms: u64,
    /// Longest silence before a follower stands.
    pub election_max_ms: u64,
    /// How long one chunk of a snapshot may take.
    pub snapshot_chunk_ms: u64,
    /// How long a write may take before its outcome counts as unknown.
    pub propose_ms: u64,
}

/// Sizes on disk and in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct StorageConfig {
    /// Bytes of one log segment.
    pub wal_segment_bytes: u64,
    /// Entries that stay in the log behind a snapshot, for followers that were briefly away.
    pub wal_keep_entries: u64,
    /// Bytes of recent log entries kept in memory.
    pub wal_cache_bytes: u64,
    /// Most bytes that are applied and not yet in the engine.
    pub overlay_bytes: u64,
    /// Longest time that something is applied and not yet in the engine, in milliseconds.
    pub overlay_age_ms: u64,
    /// Bytes of the view's caches.
    pub view_cache_bytes: u64,
    /// Least bytes of log before a snapshot is taken.
    pub snapshot_floor_bytes: u64,
}

/// Bounds on what is served at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct LimitsConfig {
    /// Most connections of the client port.
    pub max_connections: usize,
    /// Most of them from one address.
    pub max_connections_per_address: usize,
    /// Most requests that are served at the same time.
    pub max_requests: usize,
    /// Records that one device may leave for good in a day.
    pub records_per_device: u64,
    /// How long a TLS handshake may take, in milliseconds.
    pub handshake_ms: u64,
    /// How long requests may still run after a shutdown began, in milliseconds.
    pub drain_ms: u64,
}

/// Checkpoints of the audit chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AuditConfig {
    /// File that they are appended to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint_file: Option<PathBuf>,
    /// Records after which one is written.
    pub checkpoint_records: u64,
    /// Collector of logs that they are sent to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub syslog: Option<SyslogTarget>,
    /// PEM file with the CA of the collector's certificate, if it is reached by TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub syslog_ca: Option<PathBuf>,
    /// Directory in which they wait for the collector.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub syslog_spool: Option<PathBuf>,
    /// File that audit records are appended to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub records_file: Option<PathBuf>,
    /// Where audit records are posted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub webhook: Option<WebhookConfig>,
}

/// Where audit records are posted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct WebhookConfig {
    /// An `https://` URL.
    pub url: String,
    /// PEM file with the CAs that may vouch for its certificate.
    pub ca: PathBuf,
    /// File with the secret that signs what is posted.
    pub secret_file: PathBuf,
}

/// Returns whether Linux, by default, requires CAP_NET_BIND_SERVICE to listen on this address.
pub(super) fn is_privileged(address: SocketAddr) -> bool {
    (1..1024).contains(&address.port())
}

impl Config {
    /// Returns the addresses to listen on whose port is below 1024.
    pub fn privileged_addresses(&self) -> Vec<SocketAddr> {
        let optional = [self.enrolment_listen, self.portal_listen, self.portal_self_service_listen];
        let all = [self.client_listen, self.peer_listen, self.http_listen].into_iter();
        all.chain(optional.into_iter().flatten())
            .filter(|address| is_privileged(*address))
            .collect()
    }

    /// What the node of the consensus needs of it.
    pub fn node_options(&self, knows: StateVersion) -> NodeOptions {
        let storage = &self.storage;
        NodeOptions {
            cluster: self.cluster_id,
            id: self.node_id,
            knows,
            data_dir: self.data_dir.clone(),
            peer_address: self.peer_address.clone(),
            client_address: self.client_address.clone(),
            tls: PeerTls {
                node_ca: self.tls.node_ca.clone(),
                cert: self.tls.cert.clone(),
                key: self.tls.key.clone(),
            },
            times: RaftTimes {
                heartbeat: Duration::from_millis(self.raft.heartbeat_ms),
                election_min: Duration::from_millis(self.raft.election_min_ms),
                election_max: Duration::from_millis(self.raft.election_max_ms),
                snapshot_chunk: Duration::from_millis(self.raft.snapshot_chunk_ms),
            },
            sizes: StorageSizes {
                wal_segment_bytes: storage.wal_segment_bytes,
                wal_keep_entries: storage.wal_keep_entries,
                wal_cache_bytes: storage.wal_cache_bytes,
                overlay_bytes: storage.overlay_bytes,
                overlay_age: Duration::from_millis(storage.overlay_age_ms),
                view_cache_bytes: storage.view_cache_bytes,
                snapshot_floor_bytes: storage.snapshot_floor_bytes,
            },
        }
    }

    /// The effective configuration as a file would hold it.
    ///
    /// # Errors
    /// If a path is not UTF-8.
    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        toml::to_string(self)
    }
}
