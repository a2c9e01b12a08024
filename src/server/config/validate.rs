//! Turns a partial layer into a valid configuration by applying defaults and validating each
//! setting. Every error names its key.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use holdfast_core::domain::limits::DEFAULT_RECORDS_PER_DEVICE;
use holdfast_core::domain::{ClusterId, NodeId};
use holdfast_core::settings::{
    between, invalid_setting, is_host_and_port, require_readable, required,
};
use holdfast_core::telemetry;

use super::reserved::ReservedPaths;
use super::root_key;
use super::{
    AuditConfig, AuditLayer, Config, ConfigError, Layer, LimitsConfig, LimitsLayer, LogConfig,
    LogLayer, PortalHostConfig, PortalLayer, RaftConfig, RaftLayer, StorageConfig, StorageLayer,
    TlsLayer, TlsPaths,
};

const MIB: u64 = 1024 * 1024;

fn validate_listen_address(
    key: &'static str,
    value: Option<SocketAddr>,
    default: u16,
) -> Result<SocketAddr, ConfigError> {
    // Port 0 is accepted because tests use it, and then read the actual port from the listener.
    let address = value.unwrap_or_else(|| SocketAddr::from(([127, 0, 0, 1], default)));
    if address.ip().is_multicast() {
        return Err(invalid_setting(key, "must not be a multicast address"));
    }
    Ok(address)
}

fn validate_advertised_address(
    key: &'static str,
    value: Option<String>,
    listen: SocketAddr,
) -> Result<String, ConfigError> {
    let address = match value {
        Some(address) => address,
        None if listen.ip().is_unspecified() || has_ephemeral_port(listen) => {
            return Err(invalid_setting(
                key,
                "is missing, and the listen address can't be advertised (wildcard address or port \
                 0)",
            ));
        }
        None => listen.to_string(),
    };

    if is_host_and_port(&address) {
        Ok(address)
    } else {
        Err(invalid_setting(key, "must be host:port, such as node-1.example:7401 or [::1]:7401"))
    }
}

fn validate_unlock_address(address: Option<String>) -> Result<Option<String>, ConfigError> {
    if address.as_deref().is_none_or(is_host_and_port) {
        return Ok(address);
    }
    Err(invalid_setting("network_unlock_address", "must be host:port, such as 192.0.2.1:7406"))
}

fn validate_public_addresses(addresses: Vec<String>) -> Result<Vec<String>, ConfigError> {
    match addresses.iter().find(|address| !is_host_and_port(address)) {
        Some(bad) => Err(invalid_setting(
            "public_addresses",
            format!("{bad:?} must be host:port, such as keys.example.org:443"),
        )),
        None => Ok(addresses),
    }
}

fn validate_count(
    key: &'static str,
    value: Option<usize>,
    default: u64,
    range: std::ops::RangeInclusive<u64>,
) -> Result<usize, ConfigError> {
    let value = value.map(|value| u64::try_from(value).unwrap_or(u64::MAX));
    let value = between(key, value, default, range)?;
    usize::try_from(value).map_err(|_| invalid_setting(key, "is too large for this machine"))
}

impl Config {
    /// Builds the server configuration from a merged layer by applying the defaults and validating
    /// every setting.
    pub fn from_layer(layer: Layer) -> Result<Self, ConfigError> {
        let config = Self::without_key_file_check(layer)?;
        config.check_key_file()?;
        Ok(config)
    }

    /// Like [`Config::from_layer`], but does not access the root key file.
    pub(crate) fn without_key_file_check(layer: Layer) -> Result<Self, ConfigError> {
        let node_id = required("node_id", layer.node_id)?;
        if node_id == 0 {
            return Err(invalid_setting("node_id", "must be 1 or more"));
        }
        let cluster_id: ClusterId =
            required("cluster_id", layer.cluster_id)?.parse().map_err(|_| {
                invalid_setting("cluster_id", "must be a UUID, as `cert init-pki` prints it")
            })?;

        let data_dir = required("data_dir", layer.data_dir)?;
        if data_dir.as_os_str().is_empty() {
            return Err(invalid_setting("data_dir", "must not be empty"));
        }

        let client_listen = validate_listen_address("client_listen", layer.client_listen, 7401)?;
        let peer_listen = validate_listen_address("peer_listen", layer.peer_listen, 7402)?;
        let http_listen = validate_listen_address("http_listen", layer.http_listen, 7403)?;
        check_distinct(client_listen, peer_listen, http_listen)?;

        let mut taken = vec![client_listen, peer_listen, http_listen];
        let portal_listen =
            claim_optional_listen("portal_listen", layer.portal_listen, &mut taken)?;
        let self_service_listen = claim_optional_listen(
            "portal_self_service_listen",
            layer.portal_self_service_listen,
            &mut taken,
        )?;
        let network_unlock_listen = claim_optional_listen(
            "network_unlock_listen",
            layer.network_unlock_listen,
            &mut taken,
        )?;

        let client_address =
            validate_advertised_address("client_address", layer.client_address, client_listen)?;
        let proxies = validate_proxies(layer.client_proxies, layer.client_proxies_for_users)?;
        let peer_address =
            validate_advertised_address("peer_address", layer.peer_address, peer_listen)?;

        let auto_unseal = root_key::validate_source(
            layer.auto_unseal_key_file,
            layer.auto_unseal_command,
            &data_dir,
        )?;
        let audit = validate_audit(layer.audit, &data_dir)?;
        let tls = validate_tls(layer.tls)?;
        let portal = validate_portal(portal_listen, self_service_listen, layer.portal, &tls)?;

        Ok(Self {
            node_id: NodeId::new(node_id),
            cluster_id,
            data_dir,
            client_listen,
            peer_listen,
            http_listen,
            portal_listen,
            portal_self_service_listen: self_service_listen,
            network_unlock_listen,
            network_unlock_address: validate_unlock_address(layer.network_unlock_address)?,
            client_address,
            public_addresses: validate_public_addresses(
                layer.public_addresses.unwrap_or_default(),
            )?,
            client_proxies: proxies.all,
            client_proxies_for_users: proxies.for_users,
            peer_address,
            auto_unseal_key_file: auto_unseal.key_file,
            auto_unseal_command: auto_unseal.command,
            root_key_copy_check: root_key::validate_copy_check(layer.root_key_copy_check)?,
            peer_unseal: layer.peer_unseal.unwrap_or_default(),
            lock_memory: layer.lock_memory.unwrap_or_default(),
            tls,
            log: validate_log(layer.log)?,
            raft: validate_raft(layer.raft)?,
            storage: validate_storage(layer.storage)?,
            limits: validate_limits(layer.limits)?,
            audit,
            portal,
        })
    }
}

/// The TCP proxies in front of the client port.
struct ClientProxies {
    all: Vec<IpAddr>,
    /// The proxies through which users may call too.
    for_users: Vec<IpAddr>,
}

/// Validates `client_proxies` and `client_proxies_for_users`, and returns them in canonical form.
fn validate_proxies(
    all: Option<Vec<IpAddr>>,
    for_users: Option<Vec<IpAddr>>,
) -> Result<ClientProxies, ConfigError> {
    let [all, for_users]: [Vec<_>; 2] =
        [all, for_users].map(|list| list.iter().flatten().map(IpAddr::to_canonical).collect());

    match for_users.iter().find(|proxy| !all.contains(proxy)) {
        Some(proxy) => {
            let problem = format!("{proxy} must be in client_proxies too");
            Err(invalid_setting("client_proxies_for_users", problem))
        }
        None => Ok(ClientProxies { all, for_users }),
    }
}

/// Returns whether the operating system chooses a free port for this address, in which case it
/// cannot conflict with another address.
const fn has_ephemeral_port(address: SocketAddr) -> bool {
    address.port() == 0
}

fn check_distinct(
    client: SocketAddr,
    peer: SocketAddr,
    http: SocketAddr,
) -> Result<(), ConfigError> {
    if !has_ephemeral_port(peer) && peer == client {
        return Err(invalid_setting("peer_listen", "is the same as client_listen"));
    }
    if !has_ephemeral_port(http) && (http == client || http == peer) {
        return Err(invalid_setting("http_listen", "is the same as client_listen or peer_listen"));
    }

    Ok(())
}

/// Validates an optional listen address, checks that it is not among the addresses in `taken`, and
/// adds it to them.
fn claim_optional_listen(
    key: &'static str,
    address: Option<SocketAddr>,
    taken: &mut Vec<SocketAddr>,
) -> Result<Option<SocketAddr>, ConfigError> {
    let Some(address) = address else { return Ok(None) };

    let address = validate_listen_address(key, Some(address), 0)?;
    if !has_ephemeral_port(address) && taken.contains(&address) {
        return Err(invalid_setting(key, "is the same as another port of this server"));
    }

    taken.push(address);
    Ok(Some(address))
}

fn validate_tls(layer: TlsLayer) -> Result<TlsPaths, ConfigError> {
    Ok(TlsPaths {
        node_ca: require_readable("tls.node_ca", layer.node_ca)?,
        agent_ca: require_readable("tls.agent_ca", layer.agent_ca)?,
        operator_ca: require_readable("tls.operator_ca", layer.operator_ca)?,
        cert: require_readable("tls.cert", layer.cert)?,
        key: require_readable("tls.key", layer.key)?,
    })
}

fn validate_log(layer: LogLayer) -> Result<LogConfig, ConfigError> {
    let level = layer.level.unwrap_or_else(|| "info".to_owned());
    telemetry::check_filter(&level)
        .map_err(|_| invalid_setting("log.level", "must be a level such as info, or a filter"))?;
    Ok(LogConfig { format: layer.format.unwrap_or_default(), level })
}

fn validate_raft(layer: RaftLayer) -> Result<RaftConfig, ConfigError> {
    let heartbeat_ms = between("raft.heartbeat_ms", layer.heartbeat_ms, 100, 5..=10_000)?;
    let election_min_ms = between("raft.election_min_ms", layer.election_min_ms, 200, 10..=60_000)?;
    let election_max_ms =
        between("raft.election_max_ms", layer.election_max_ms, 350, 11..=120_000)?;

    if election_min_ms < heartbeat_ms.saturating_mul(2) {
        return Err(invalid_setting(
            "raft.election_min_ms",
            "must be at least twice raft.heartbeat_ms",
        ));
    }
    if election_max_ms <= election_min_ms {
        return Err(invalid_setting(
            "raft.election_max_ms",
            "must be greater than raft.election_min_ms",
        ));
    }

    Ok(RaftConfig {
        heartbeat_ms,
        election_min_ms,
        election_max_ms,
        propose_ms: between("raft.propose_ms", layer.propose_ms, 5000, 100..=60_000)?,
    })
}

fn validate_storage(layer: StorageLayer) -> Result<StorageConfig, ConfigError> {
    let validate_size =
        |key, value, default, least| between(key, value, default, least..=1024 * 1024 * MIB);
    Ok(StorageConfig {
        wal_segment_bytes: validate_size(
            "storage.wal_segment_bytes",
            layer.wal_segment_bytes,
            64 * MIB,
            4 * MIB,
        )?,
        wal_keep_entries: between(
            "storage.wal_keep_entries",
            layer.wal_keep_entries,
            10_000,
            1..=100_000_000,
        )?,
        wal_cache_bytes: validate_size(
            "storage.wal_cache_bytes",
            layer.wal_cache_bytes,
            16 * MIB,
            MIB,
        )?,
        overlay_bytes: validate_size("storage.overlay_bytes", layer.overlay_bytes, 64 * MIB, MIB)?,
        overlay_age_ms: between(
            "storage.overlay_age_ms",
            layer.overlay_age_ms,
            5000,
            10..=600_000,
        )?,
        state_store_cache_bytes: validate_size(
            "storage.state_store_cache_bytes",
            layer.state_store_cache_bytes,
            64 * MIB,
            MIB,
        )?,
        snapshot_floor_bytes: validate_size(
            "storage.snapshot_floor_bytes",
            layer.snapshot_floor_bytes,
            256 * MIB,
            MIB,
        )?,
    })
}

fn validate_audit(layer: AuditLayer, data_dir: &Path) -> Result<AuditConfig, ConfigError> {
    let reserved = ReservedPaths::data_dir(data_dir);
    if let Some(path) = &layer.checkpoint_file {
        reserved.check_name("audit.checkpoint_file", path)?;
    }

    let key = "audit.syslog_spool";
    let syslog_spool = match layer.syslog_spool {
        Some(dir) => {
            reserved.check_name(key, &dir)?;
            dir
        }
        None => std::path::absolute(data_dir.with_file_name("syslog"))
            .map_err(|error| invalid_setting(key, error.to_string()))?,
    };

    Ok(AuditConfig {
        checkpoint_file: layer.checkpoint_file,
        checkpoint_records: between(
            "audit.checkpoint_records",
            layer.checkpoint_records,
            1000,
            1..=1_000_000,
        )?,
        syslog_spool,
    })
}

/// Validates this server's part of the portal. Returns `None` if the portal has no listen address.
fn validate_portal(
    listen: Option<SocketAddr>,
    self_service_listen: Option<SocketAddr>,
    layer: PortalLayer,
    tls: &TlsPaths,
) -> Result<Option<PortalHostConfig>, ConfigError> {
    if listen.is_none() {
        let problem = "is missing, but other portal settings are set";
        let is_off = layer.is_empty() && self_service_listen.is_none();
        return if is_off { Ok(None) } else { Err(invalid_setting("portal_listen", problem)) };
    }

    let (cert, key) = match (layer.cert, layer.key) {
        (None, None) => (tls.cert.clone(), tls.key.clone()),
        (cert, key) => {
            (require_readable("portal.cert", cert)?, require_readable("portal.key", key)?)
        }
    };
    Ok(Some(PortalHostConfig { cert, key, proxies: layer.proxies.unwrap_or_default() }))
}

fn validate_limits(layer: LimitsLayer) -> Result<LimitsConfig, ConfigError> {
    Ok(LimitsConfig {
        max_connections: validate_count(
            "limits.max_connections",
            layer.max_connections,
            4096,
            1..=1_000_000,
        )?,
        max_connections_per_address: validate_count(
            "limits.max_connections_per_address",
            layer.max_connections_per_address,
            1024,
            1..=1_000_000,
        )?,
        max_requests: validate_count(
            "limits.max_requests",
            layer.max_requests,
            1024,
            1..=1_000_000,
        )?,
        records_per_device: between(
            "limits.records_per_device",
            layer.records_per_device,
            DEFAULT_RECORDS_PER_DEVICE,
            1..=1_000_000,
        )?,
        handshake_ms: between("limits.handshake_ms", layer.handshake_ms, 5000, 100..=60_000)?,
        drain_ms: between("limits.drain_ms", layer.drain_ms, 10_000, 100..=600_000)?,
    })
}
