//! One layer of configuration: a file, or flags with their environment variables. Every setting is
//! optional in a layer.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use holdfast_core::settings::layer;
use holdfast_core::telemetry::LogFormat;

layer! {
    /// Server settings.
    Layer {
        /// Raft node id of this server, 1 or greater. The id of a removed node cannot be reused.
        /// Required.
        #[arg(long, env = "HOLDFAST_NODE_ID")]
        node_id: u64,
        /// Cluster id (UUID), as printed by `cert init-pki`. Required.
        #[arg(long, env = "HOLDFAST_CLUSTER_ID")]
        cluster_id: String,
        /// Directory for this server's data, created if it is missing. Required.
        #[arg(long, env = "HOLDFAST_DATA_DIR")]
        data_dir: PathBuf,
        /// IP address and port on which to listen for agents and users. Default: 127.0.0.1:7401.
        #[arg(long, env = "HOLDFAST_CLIENT_LISTEN")]
        client_listen: SocketAddr,
        /// IP address and port on which to listen for the other servers. Default: 127.0.0.1:7402.
        #[arg(long, env = "HOLDFAST_PEER_LISTEN")]
        peer_listen: SocketAddr,
        /// IP address and port on which to serve metrics and health checks. This port has no TLS,
        /// so keep it on an internal network. Default: 127.0.0.1:7403.
        #[arg(long, env = "HOLDFAST_HTTP_LISTEN")]
        http_listen: SocketAddr,
        /// IP address and port on which to serve the web portal. Default: the portal is disabled.
        #[arg(long, env = "HOLDFAST_PORTAL_LISTEN")]
        portal_listen: SocketAddr,
        /// IP address and port on which to serve only the portal's self-service pages. This port
        /// may be exposed to the internet. Requires portal_listen, and the setting
        /// portal.self_service_url. Default: disabled.
        #[arg(long, env = "HOLDFAST_PORTAL_SELF_SERVICE_LISTEN")]
        portal_self_service_listen: SocketAddr,
        /// IP address and port on which to serve network unlock. The port is open only while
        /// network unlock is on. Default: the IP address of client_listen, with port 7406.
        #[arg(long, env = "HOLDFAST_NETWORK_UNLOCK_LISTEN")]
        network_unlock_listen: SocketAddr,
        /// Address (host:port) at which booting machines reach this server for network unlock.
        /// Default: the host of client_address, with the port of network_unlock_listen.
        #[arg(long, env = "HOLDFAST_NETWORK_UNLOCK_ADDRESS")]
        network_unlock_address: String,
        /// Address (host:port) at which clients reach this server. Default: client_listen. Required
        /// if that is a wildcard address.
        #[arg(long, env = "HOLDFAST_CLIENT_ADDRESS")]
        client_address: String,
        /// Addresses (host:port) that devices receive in set-up files and at each check-in, such as
        /// that of a TCP proxy on the internet. The server's certificate must name their hosts.
        /// Default: the client_address of every server.
        #[arg(long, env = "HOLDFAST_PUBLIC_ADDRESSES", value_delimiter = ',')]
        public_addresses: Vec<String>,
        /// IP addresses of TCP proxies in front of the client port. Connections from these
        /// addresses, and only those, must begin with a PROXY protocol header, and can make only
        /// the calls of devices. Default: none.
        #[arg(long, env = "HOLDFAST_CLIENT_PROXIES", value_delimiter = ',')]
        client_proxies: Vec<IpAddr>,
        /// Addresses among client_proxies through which users can call the whole API too. Default:
        /// none.
        #[arg(long, env = "HOLDFAST_CLIENT_PROXIES_FOR_USERS", value_delimiter = ',')]
        client_proxies_for_users: Vec<IpAddr>,
        /// Address (host:port) at which the other servers reach this server. Default: peer_listen.
        /// Required if that is a wildcard address.
        #[arg(long, env = "HOLDFAST_PEER_ADDRESS")]
        peer_address: String,
        /// File with the root key, which lets the server unseal automatically after a restart. Use
        /// $CREDENTIALS_DIRECTORY/NAME for a systemd credential. Default: none.
        #[arg(long, env = "HOLDFAST_AUTO_UNSEAL_KEY_FILE")]
        auto_unseal_key_file: PathBuf,
        /// Program (an absolute path) and arguments of a command that prints the root key, as an
        /// alternative to auto_unseal_key_file. No shell is involved. The flag and the variable
        /// separate the words with commas. Default: none.
        #[arg(long, env = "HOLDFAST_AUTO_UNSEAL_COMMAND", value_delimiter = ',')]
        auto_unseal_command: Vec<String>,
        /// Check value of the root key whose offline copy has been verified. `holdfast setup
        /// server` and `holdfast root-key protect` write it, and encrypt only that key with a TPM.
        /// It is not secret. Default: none.
        #[arg(long, env = "HOLDFAST_ROOT_KEY_COPY_CHECK")]
        root_key_copy_check: String,
        /// Whether this server requests the root key from an unsealed server, and sends it to other
        /// servers on request: true or false. Default: false.
        #[arg(long, env = "HOLDFAST_PEER_UNSEAL")]
        peer_unseal: bool,
        /// Whether to lock the server's memory so that it is never swapped (mlockall): true or
        /// false. Default: false.
        #[arg(long, env = "HOLDFAST_LOCK_MEMORY")]
        lock_memory: bool,
    }
    nested {
        tls: TlsLayer,
        log: LogLayer,
        raft: RaftLayer,
        storage: StorageLayer,
        limits: LimitsLayer,
        audit: AuditLayer,
        portal: PortalLayer,
    }
}

layer! {
    /// TLS certificates and keys. All files are in PEM format.
    TlsLayer {
        /// PEM file with the CA certificates that verify servers. Required.
        #[arg(id = "tls-node-ca", long = "tls-node-ca", env = "HOLDFAST_TLS_NODE_CA")]
        node_ca: PathBuf,
        /// PEM file with the CA certificates that verify agents. Required.
        #[arg(id = "tls-agent-ca", long = "tls-agent-ca", env = "HOLDFAST_TLS_AGENT_CA")]
        agent_ca: PathBuf,
        /// PEM file with the CA certificates that verify users (operator certificates). Required.
        #[arg(id = "tls-operator-ca", long = "tls-operator-ca", env = "HOLDFAST_TLS_OPERATOR_CA")]
        operator_ca: PathBuf,
        /// PEM file with this server's certificate, followed by its issuers. Required.
        #[arg(id = "tls-cert", long = "tls-cert", env = "HOLDFAST_TLS_CERT")]
        cert: PathBuf,
        /// PEM file with this server's private key. Required.
        #[arg(id = "tls-key", long = "tls-key", env = "HOLDFAST_TLS_KEY")]
        key: PathBuf,
    }
}

layer! {
    /// Logging.
    LogLayer {
        /// Log format: text or json. Default: text.
        #[arg(id = "log-format", long = "log-format", env = "HOLDFAST_LOG_FORMAT")]
        format: LogFormat,
        /// Log level, such as info, or a filter, such as info,holdfast_replication::raft=debug.
        /// Default: info.
        #[arg(id = "log-level", long = "log-level", env = "HOLDFAST_LOG_LEVEL")]
        level: String,
    }
}

layer! {
    /// Raft timeouts.
    RaftLayer {
        /// Interval between heartbeats, in milliseconds. An idle leader waits up to twice as
        /// long between heartbeats, but the interval never exceeds 200 ms. Default: 100.
        #[arg(
            id = "raft-heartbeat-ms",
            long = "raft-heartbeat-ms",
            env = "HOLDFAST_RAFT_HEARTBEAT_MS"
        )]
        heartbeat_ms: u64,
        /// Lower bound of the election timeout, the time without a heartbeat before a follower
        /// starts an election, in milliseconds. Must be at least twice raft.heartbeat_ms.
        /// Default: 200.
        #[arg(
            id = "raft-election-min-ms",
            long = "raft-election-min-ms",
            env = "HOLDFAST_RAFT_ELECTION_MIN_MS"
        )]
        election_min_ms: u64,
        /// Upper bound of the election timeout, in milliseconds. Must be greater than
        /// raft.election_min_ms. Default: 350.
        #[arg(
            id = "raft-election-max-ms",
            long = "raft-election-max-ms",
            env = "HOLDFAST_RAFT_ELECTION_MAX_MS"
        )]
        election_max_ms: u64,
        /// Timeout for committing a write, in milliseconds. After it, the outcome of the write is
        /// reported as unknown. Default: 5000.
        #[arg(id = "raft-propose-ms", long = "raft-propose-ms", env = "HOLDFAST_RAFT_PROPOSE_MS")]
        propose_ms: u64,
    }
}

layer! {
    /// Storage sizes on disk and in memory.
    StorageLayer {
        /// Size of one segment of the write-ahead log (WAL), in bytes. Default: 67108864 (64 MiB).
        #[arg(
            id = "storage-wal-segment-bytes",
            long = "storage-wal-segment-bytes",
            env = "HOLDFAST_STORAGE_WAL_SEGMENT_BYTES"
        )]
        wal_segment_bytes: u64,
        /// Number of WAL entries retained after a snapshot, so that a follower that was briefly
        /// offline can catch up from the log. Default: 10000.
        #[arg(
            id = "storage-wal-keep-entries",
            long = "storage-wal-keep-entries",
            env = "HOLDFAST_STORAGE_WAL_KEEP_ENTRIES"
        )]
        wal_keep_entries: u64,
        /// Size of the in-memory cache of recent WAL entries, in bytes. Default: 16777216 (16 MiB).
        #[arg(
            id = "storage-wal-cache-bytes",
            long = "storage-wal-cache-bytes",
            env = "HOLDFAST_STORAGE_WAL_CACHE_BYTES"
        )]
        wal_cache_bytes: u64,
        /// Maximum size of the applied changes held in memory before they are written to the state
        /// store's database, in bytes. Default: 67108864 (64 MiB).
        #[arg(
            id = "storage-overlay-bytes",
            long = "storage-overlay-bytes",
            env = "HOLDFAST_STORAGE_OVERLAY_BYTES"
        )]
        overlay_bytes: u64,
        /// Maximum time before an applied change is written to the state store's database, in
        /// milliseconds. Default: 5000.
        #[arg(
            id = "storage-overlay-age-ms",
            long = "storage-overlay-age-ms",
            env = "HOLDFAST_STORAGE_OVERLAY_AGE_MS"
        )]
        overlay_age_ms: u64,
        /// Size of the state store's caches, in bytes. Default: 67108864 (64 MiB).
        #[arg(
            id = "storage-state-store-cache-bytes",
            long = "storage-state-store-cache-bytes",
            env = "HOLDFAST_STORAGE_STATE_STORE_CACHE_BYTES"
        )]
        state_store_cache_bytes: u64,
        /// Minimum growth of the WAL between snapshots, in bytes. If the last snapshot is larger,
        /// its size applies instead. An idle server takes a snapshot earlier. Default: 268435456
        /// (256 MiB).
        #[arg(
            id = "storage-snapshot-floor-bytes",
            long = "storage-snapshot-floor-bytes",
            env = "HOLDFAST_STORAGE_SNAPSHOT_FLOOR_BYTES"
        )]
        snapshot_floor_bytes: u64,
    }
}

layer! {
    /// Limits on connections and requests.
    LimitsLayer {
        /// Maximum number of concurrent connections to the client port. Default: 4096.
        #[arg(
            id = "limits-max-connections",
            long = "limits-max-connections",
            env = "HOLDFAST_LIMITS_MAX_CONNECTIONS"
        )]
        max_connections: usize,
        /// Maximum number of concurrent connections from one IPv4 address or one IPv6 /64 network.
        /// Default: 1024.
        #[arg(
            id = "limits-max-connections-per-address",
            long = "limits-max-connections-per-address",
            env = "HOLDFAST_LIMITS_MAX_CONNECTIONS_PER_ADDRESS"
        )]
        max_connections_per_address: usize,
        /// Maximum number of concurrent requests. Default: 1024.
        #[arg(
            id = "limits-max-requests",
            long = "limits-max-requests",
            env = "HOLDFAST_LIMITS_MAX_REQUESTS"
        )]
        max_requests: usize,
        /// Maximum number of permanent records (keys, certificate renewals and refusals) that one
        /// device may create per day on this server. A value above the default also raises the
        /// limit on the work of a device. Default: 200.
        #[arg(
            id = "limits-records-per-device",
            long = "limits-records-per-device",
            env = "HOLDFAST_LIMITS_RECORDS_PER_DEVICE"
        )]
        records_per_device: u64,
        /// TLS handshake timeout, in milliseconds. Default: 5000.
        #[arg(
            id = "limits-handshake-ms",
            long = "limits-handshake-ms",
            env = "HOLDFAST_LIMITS_HANDSHAKE_MS"
        )]
        handshake_ms: u64,
        /// Time allowed for running requests to finish during shutdown, in milliseconds.
        /// Default: 10000.
        #[arg(id = "limits-drain-ms", long = "limits-drain-ms", env = "HOLDFAST_LIMITS_DRAIN_MS")]
        drain_ms: u64,
    }
}

layer! {
    /// This server's files for audit checkpoints. The destinations of the audit log are replicated
    /// settings.
    AuditLayer {
        /// File to which signed audit checkpoints are appended. Must be an absolute path outside
        /// the data directory. Default: no checkpoint file is written.
        #[arg(
            id = "audit-checkpoint-file",
            long = "audit-checkpoint-file",
            env = "HOLDFAST_AUDIT_CHECKPOINT_FILE"
        )]
        checkpoint_file: PathBuf,
        /// Number of audit records after which a checkpoint is written. A checkpoint is also
        /// written within a minute of any new record. Default: 1000.
        #[arg(
            id = "audit-checkpoint-records",
            long = "audit-checkpoint-records",
            env = "HOLDFAST_AUDIT_CHECKPOINT_RECORDS"
        )]
        checkpoint_records: u64,
        /// Spool directory for checkpoints that have not reached the syslog server yet, created if
        /// it is needed. Must be an absolute path outside the data directory. Default: the
        /// directory syslog next to data_dir.
        #[arg(
            id = "audit-syslog-spool",
            long = "audit-syslog-spool",
            env = "HOLDFAST_AUDIT_SYSLOG_SPOOL"
        )]
        syslog_spool: PathBuf,
    }
}

layer! {
    /// This server's part of the web portal, which is served at portal_listen. The URL, the logins
    /// and the appearance are replicated settings.
    PortalLayer {
        /// PEM file with the portal's certificate and its issuers, which browsers must trust.
        /// Reloaded when it changes. Default: the server's own certificate, with its renewals.
        #[arg(id = "portal-cert", long = "portal-cert", env = "HOLDFAST_PORTAL_CERT")]
        cert: PathBuf,
        /// PEM file with the private key of portal.cert. Required with portal.cert.
        #[arg(id = "portal-key", long = "portal-key", env = "HOLDFAST_PORTAL_KEY")]
        key: PathBuf,
        /// IP addresses of trusted reverse proxies in front of the portal. X-Forwarded-For is
        /// honoured only from these addresses. Default: none.
        #[arg(
            id = "portal-proxies",
            long = "portal-proxies",
            env = "HOLDFAST_PORTAL_PROXIES",
            value_delimiter = ','
        )]
        proxies: Vec<IpAddr>,
    }
}
