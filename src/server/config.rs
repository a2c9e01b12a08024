//! Server configuration. Flags take precedence over `HOLDFAST_*` environment variables, then the
//! TOML file, then the defaults.
//!
//! The configuration is read and validated once, at startup, and every error names its key. It
//! contains no secrets, only the paths of files that hold them.
//!
//! Whatever must be equal on all servers is a replicated setting instead. The modules that take a
//! [`SettingsReader`] validate those settings, before a change is proposed and when it is applied.

pub(crate) mod backup;
mod certificate;
mod directory;
pub(crate) mod feeds;
mod layer;
mod login;
pub(crate) mod mail;
mod oidc;
mod portal;
mod portal_certificate;
mod reader;
mod reserved;
mod root_key;
mod self_service;
mod settings;
pub(crate) mod syslog;
#[cfg(test)]
mod tests;
mod validate;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_core::domain::{ClusterId, NodeId};
use holdfast_core::settings::{is_replicated, read_file};
use holdfast_core::telemetry::LogFormat;
use holdfast_replication::raft::{NodeOptions, PeerTls, RaftTimeouts, StorageSizes};
use holdfast_state::StateVersion;
use serde::Serialize;

pub use certificate::RENEWED_CERTIFICATE_FILE;
pub use holdfast_core::settings::ConfigError;
pub use layer::{
    AuditLayer, Layer, LimitsLayer, LogLayer, PortalLayer, RaftLayer, StorageLayer, TlsLayer,
};
pub use login::LoginConfig;
pub use portal::PortalConfig;
pub(crate) use portal_certificate::PortalCertificate;
pub use reader::SettingsReader;
pub use reserved::ReservedPaths;
pub use settings::check_change;
pub(crate) use settings::field_error;

/// The default port for network unlock.
const NETWORK_UNLOCK_PORT: u16 = 7406;

/// The command-line arguments that name a server's configuration file and override its settings.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct ConfigSources {
    /// Configuration file (TOML).
    #[arg(long, env = "HOLDFAST_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Flags and environment variables.
    #[command(flatten)]
    pub flags: Layer,
}

impl ConfigSources {
    /// Reads the configuration file, if one is specified, and validates all settings.
    pub fn load(self) -> Result<Config, ConfigError> {
        Config::from_layer(self.merge()?)
    }

    /// Like [`Self::load`], but does not access the root key file, which may be missing or broken.
    pub fn load_without_key_file(self) -> Result<Config, ConfigError> {
        Config::without_key_file_check(self.merge()?)
    }

    /// Returns only the data directory, for commands that must work without the keys' files.
    pub fn data_dir(self) -> Result<PathBuf, ConfigError> {
        holdfast_core::settings::required("data_dir", self.merge()?.data_dir)
    }

    /// Reads the configuration file, if one is specified, and applies the flags to it.
    pub(crate) fn merge(self) -> Result<Layer, ConfigError> {
        let file = match &self.config {
            Some(path) => read_layer(path)?,
            None => Layer::default(),
        };

        Ok(self.flags.over(file))
    }
}

/// Reads a configuration file. If the file has a key that is a replicated setting, the error names
/// the command that changes this setting.
fn read_layer(path: &Path) -> Result<Layer, ConfigError> {
    read_file(path).map_err(|error| match find_replicated_key(path) {
        Some(key) => ConfigError::Replicated { path: path.to_owned(), key },
        None => error,
    })
}

/// Returns the first key in a configuration file that is a replicated setting.
fn find_replicated_key(path: &Path) -> Option<String> {
    let file = read_file::<toml::Table>(path).ok()?;
    file.iter()
        .filter_map(|(name, value)| Some((name, value.as_table()?)))
        .flat_map(|(name, section)| section.keys().map(move |key| format!("{name}.{key}")))
        .find(|key| is_replicated(key))
}

/// A validated server configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Config {
    pub node_id: NodeId,
    pub cluster_id: ClusterId,
    pub data_dir: PathBuf,
    /// Listen address for agents and users.
    pub client_listen: SocketAddr,
    /// Listen address for the other nodes.
    pub peer_listen: SocketAddr,
    /// Listen address for metrics and health checks.
    pub http_listen: SocketAddr,
    /// Listen address of the portal. `None` disables the portal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub portal_listen: Option<SocketAddr>,
    /// Listen address that serves only the portal's self-service pages. `None` disables this port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub portal_self_service_listen: Option<SocketAddr>,
    /// Listen address for network unlock; `None` for the default. The default is not validated, so
    /// that it cannot prevent the start of a server that does not use it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_unlock_listen: Option<SocketAddr>,
    /// The `host:port` that is advertised for network unlock; `None` for the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_unlock_address: Option<String>,
    /// The `host:port` that is advertised to clients.
    pub client_address: String,
    /// The addresses that set-up files give to devices. If empty, those of all members are given.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub public_addresses: Vec<String>,
    /// The TCP proxies whose connections to the client port begin with a PROXY header.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub client_proxies: Vec<IpAddr>,
    /// The addresses among `client_proxies` through which users may call too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub client_proxies_for_users: Vec<IpAddr>,
    /// The `host:port` that is advertised to other nodes.
    pub peer_address: String,
    /// File from which the server loads the root key to unseal automatically after a restart;
    /// `None` if there is no such file. Outside the service, the path of a systemd credential is
    /// not expanded: see [`Config::inaccessible_credential`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_unseal_key_file: Option<PathBuf>,
    /// Program and arguments of the command that prints the root key; empty if there is none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub auto_unseal_command: Vec<String>,
    /// Check value, in hexadecimal, of the root key whose offline copy has been verified.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub root_key_copy_check: Option<String>,
    /// Whether this node requests the root key from unsealed nodes after a restart, and sends it to
    /// restarted nodes.
    pub peer_unseal: bool,
    /// Whether the process's memory is locked against swapping.
    pub lock_memory: bool,
    pub tls: TlsPaths,
    pub log: LogConfig,
    pub raft: RaftConfig,
    pub storage: StorageConfig,
    pub limits: LimitsConfig,
    pub audit: AuditConfig,
    /// This server's part of the web portal. `None` disables the portal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub portal: Option<PortalHostConfig>,
}

/// The certificate and the proxies of this server's portal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PortalHostConfig {
    /// PEM file with the portal's certificate chain, which browsers must trust.
    pub cert: PathBuf,
    /// PEM file with the private key of the portal's certificate.
    pub key: PathBuf,
    /// Trusted reverse proxies, whose `X-Forwarded-For` header is honoured.
    pub proxies: Vec<IpAddr>,
}

/// Paths of the PEM files for TLS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct TlsPaths {
    pub node_ca: PathBuf,
    pub agent_ca: PathBuf,
    pub operator_ca: PathBuf,
    /// This node's certificate and its issuers.
    pub cert: PathBuf,
    /// This node's private key.
    pub key: PathBuf,
}

/// Logging settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LogConfig {
    pub format: LogFormat,
    /// A log level or a filter expression.
    pub level: String,
}

/// Raft timeouts, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct RaftConfig {
    /// Interval between the Raft heartbeats of a busy leader, in milliseconds.
    pub heartbeat_ms: u64,
    /// Lower bound of the Raft election timeout, in milliseconds.
    pub election_min_ms: u64,
    /// Upper bound of the Raft election timeout, in milliseconds.
    pub election_max_ms: u64,
    /// Timeout for committing a write, in milliseconds. After it, the write's outcome is reported
    /// as unknown.
    pub propose_ms: u64,
}

/// Storage sizes on disk and in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct StorageConfig {
    /// Size of one WAL segment file, in bytes.
    pub wal_segment_bytes: u64,
    /// Number of WAL entries retained after a snapshot, for followers that were briefly offline.
    pub wal_keep_entries: u64,
    /// Size of the in-memory cache of recent WAL entries, in bytes.
    pub wal_cache_bytes: u64,
    /// Maximum size of the applied changes held in memory before they are written to the state
    /// store's database, in bytes.
    pub overlay_bytes: u64,
    /// Maximum time before an applied change is written to the state store's database, in
    /// milliseconds.
    pub overlay_age_ms: u64,
    /// Size of the state store's caches, in bytes.
    pub state_store_cache_bytes: u64,
    /// Minimum growth of the WAL between snapshots, in bytes. If the last snapshot is larger, its
    /// size applies instead.
    pub snapshot_floor_bytes: u64,
}

/// Limits on connections and requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct LimitsConfig {
    /// Maximum number of concurrent connections to the client port.
    pub max_connections: usize,
    /// Maximum number of concurrent connections from one IPv4 address or one IPv6 /64 network.
    pub max_connections_per_address: usize,
    /// Maximum number of concurrent requests.
    pub max_requests: usize,
    /// Maximum number of permanent records (keys, certificate renewals and refusals) that one
    /// device may create per day on this server.
    pub records_per_device: u64,
    /// TLS handshake timeout, in milliseconds.
    pub handshake_ms: u64,
    /// Time allowed for running requests to finish during shutdown, in milliseconds.
    pub drain_ms: u64,
}

/// This server's files for audit checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AuditConfig {
    /// File to which signed audit checkpoints are appended; `None` if no such file is written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint_file: Option<PathBuf>,
    /// Number of audit records after which a checkpoint is written.
    pub checkpoint_records: u64,
    /// Spool directory for checkpoints that have not reached the syslog server yet.
    pub syslog_spool: PathBuf,
}

/// Returns whether Linux, by default, requires CAP_NET_BIND_SERVICE to listen on this address.
pub(super) fn is_privileged(address: SocketAddr) -> bool {
    (1..1024).contains(&address.port())
}

impl Config {
    /// Returns the host of each public address. An IPv6 address has no brackets.
    pub fn public_hosts(&self) -> impl Iterator<Item = &str> {
        self.public_addresses.iter().map(|address| holdfast_core::net::host_of(address))
    }

    /// Returns the address to listen on while network unlock is on.
    pub(crate) fn unlock_listen(&self) -> SocketAddr {
        let mut default = self.client_listen;
        default.set_port(NETWORK_UNLOCK_PORT);
        self.network_unlock_listen.unwrap_or(default)
    }

    /// Returns the `host:port` to publish for network unlock, given the port that was bound.
    pub(crate) fn unlock_address(&self, port: u16) -> String {
        let (host, _) = self.client_address.rsplit_once(':').unwrap_or_default();
        self.network_unlock_address.clone().unwrap_or_else(|| format!("{host}:{port}"))
    }

    /// Returns the addresses to listen on whose port is below 1024.
    pub fn privileged_addresses(&self) -> Vec<SocketAddr> {
        self.required_addresses()
            .chain(self.network_unlock_listen)
            .filter(|address| is_privileged(*address))
            .collect()
    }

    /// Returns the listen addresses without which the server does not start.
    pub(crate) fn required_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        [self.client_listen, self.peer_listen, self.http_listen]
            .into_iter()
            .chain(self.portal_listen)
            .chain(self.portal_self_service_listen)
    }

    /// Returns the options for starting the Raft node.
    pub fn node_options(&self, supported_version: StateVersion) -> NodeOptions {
        let storage = &self.storage;
        NodeOptions {
            cluster: self.cluster_id,
            id: self.node_id,
            supported_version,
            data_dir: self.data_dir.clone(),
            peer_address: self.peer_address.clone(),
            client_address: self.client_address.clone(),
            tls: PeerTls {
                node_ca: self.tls.node_ca.clone(),
                cert: self.tls.current_cert(&self.data_dir),
                key: self.tls.key.clone(),
            },
            times: RaftTimeouts {
                heartbeat: Duration::from_millis(self.raft.heartbeat_ms),
                election_min: Duration::from_millis(self.raft.election_min_ms),
                election_max: Duration::from_millis(self.raft.election_max_ms),
            },
            sizes: StorageSizes {
                wal_segment_bytes: storage.wal_segment_bytes,
                wal_keep_entries: storage.wal_keep_entries,
                wal_cache_bytes: storage.wal_cache_bytes,
                overlay_bytes: storage.overlay_bytes,
                overlay_age: Duration::from_millis(storage.overlay_age_ms),
                state_store_cache_bytes: storage.state_store_cache_bytes,
                snapshot_floor_bytes: storage.snapshot_floor_bytes,
            },
        }
    }

    /// Serialises the effective configuration in the format of the configuration file.
    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        toml::to_string(self)
    }
}
