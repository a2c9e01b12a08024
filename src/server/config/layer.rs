//! One layer of configuration: a file, or flags with their environment variables. Every setting is
//! optional in a layer.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use holdfast_core::settings::layer;
use holdfast_core::telemetry::LogFormat;

mod login;

pub use login::{DirectoryLayer, OidcLayer};

layer! {
    /// Server settings.
    Layer {
        /// Raft node id of this server, 1 or greater. The id of a removed node cannot be reused.
        /// Required.
        #[arg(long, env = "HOLDFAST_NODE_ID")]
        node_id: u64,
        /// Cluster id (UUID), as printed by `pki init`. Required.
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
        /// may be exposed to the internet. Requires portal_listen and portal.self_service_url.
        /// Default: disabled.
        #[arg(long, env = "HOLDFAST_PORTAL_SELF_SERVICE_LISTEN")]
        portal_self_service_listen: SocketAddr,
        /// Address (host:port) at which clients reach this server. Default: client_listen. Required
        /// if that is a wildcard address.
        #[arg(long, env = "HOLDFAST_CLIENT_ADDRESS")]
        client_address: String,
        /// Addresses (host:port) that set-up files give to devices, such as that of a TCP proxy on
        /// the internet. The server's certificate must name their hosts. Default: the
        /// client_address of every server.
        #[arg(long, env = "HOLDFAST_PUBLIC_ADDRESSES", value_delimiter = ',')]
        public_addresses: Vec<String>,
        /// IP addresses of TCP proxies in front of the client port. Connections from these
        /// addresses, and only those, must begin with a PROXY protocol header. Default: none.
        #[arg(long, env = "HOLDFAST_CLIENT_PROXIES", value_delimiter = ',')]
        client_proxies: Vec<IpAddr>,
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
        backup: BackupLayer,
        oidc: OidcLayer,
        directory: DirectoryLayer,
        portal: PortalLayer,
        self_service: SelfServiceLayer,
        mail: MailLayer,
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
        /// Heartbeat timeout and interval, in milliseconds. An idle leader waits up to twice as
        /// long between heartbeats, but the interval never exceeds 200 ms. Default: 100.
        #[arg(id = "raft-heartbeat-ms", long = "raft-heartbeat-ms", env = "HOLDFAST_RAFT_HEARTBEAT_MS")]
        heartbeat_ms: u64,
        /// Lower bound of the election timeout, the time without a heartbeat before a follower
        /// starts an election, in milliseconds. Must be at least twice raft.heartbeat_ms.
        /// Default: 200.
        #[arg(id = "raft-election-min-ms", long = "raft-election-min-ms", env = "HOLDFAST_RAFT_ELECTION_MIN_MS")]
        election_min_ms: u64,
        /// Upper bound of the election timeout, in milliseconds. Must be greater than
        /// raft.election_min_ms. Default: 350.
        #[arg(id = "raft-election-max-ms", long = "raft-election-max-ms", env = "HOLDFAST_RAFT_ELECTION_MAX_MS")]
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
        #[arg(id = "storage-wal-segment-bytes", long = "storage-wal-segment-bytes", env = "HOLDFAST_STORAGE_WAL_SEGMENT_BYTES")]
        wal_segment_bytes: u64,
        /// Number of WAL entries retained after a snapshot, so that a follower that was briefly
        /// offline can catch up from the log. Default: 10000.
        #[arg(id = "storage-wal-keep-entries", long = "storage-wal-keep-entries", env = "HOLDFAST_STORAGE_WAL_KEEP_ENTRIES")]
        wal_keep_entries: u64,
        /// Size of the in-memory cache of recent WAL entries, in bytes. Default: 16777216 (16 MiB).
        #[arg(id = "storage-wal-cache-bytes", long = "storage-wal-cache-bytes", env = "HOLDFAST_STORAGE_WAL_CACHE_BYTES")]
        wal_cache_bytes: u64,
        /// Maximum size of the applied changes held in memory before they are written to the state
        /// store's database, in bytes. Default: 67108864 (64 MiB).
        #[arg(id = "storage-overlay-bytes", long = "storage-overlay-bytes", env = "HOLDFAST_STORAGE_OVERLAY_BYTES")]
        overlay_bytes: u64,
        /// Maximum time before an applied change is written to the state store's database, in
        /// milliseconds. Default: 5000.
        #[arg(id = "storage-overlay-age-ms", long = "storage-overlay-age-ms", env = "HOLDFAST_STORAGE_OVERLAY_AGE_MS")]
        overlay_age_ms: u64,
        /// Size of the state store's caches, in bytes. Default: 67108864 (64 MiB).
        #[arg(id = "storage-view-cache-bytes", long = "storage-view-cache-bytes", env = "HOLDFAST_STORAGE_VIEW_CACHE_BYTES")]
        view_cache_bytes: u64,
        /// Minimum growth of the WAL between snapshots, in bytes. If the last snapshot is larger,
        /// its size applies instead. Default: 268435456 (256 MiB).
        #[arg(id = "storage-snapshot-floor-bytes", long = "storage-snapshot-floor-bytes", env = "HOLDFAST_STORAGE_SNAPSHOT_FLOOR_BYTES")]
        snapshot_floor_bytes: u64,
    }
}

layer! {
    /// Limits on connections and requests.
    LimitsLayer {
        /// Maximum number of concurrent connections to the client port. Default: 4096.
        #[arg(id = "limits-max-connections", long = "limits-max-connections", env = "HOLDFAST_LIMITS_MAX_CONNECTIONS")]
        max_connections: usize,
        /// Maximum number of concurrent connections from one IPv4 address or one IPv6 /64 network.
        /// Default: 1024.
        #[arg(id = "limits-max-connections-per-address", long = "limits-max-connections-per-address", env = "HOLDFAST_LIMITS_MAX_CONNECTIONS_PER_ADDRESS")]
        max_connections_per_address: usize,
        /// Maximum number of concurrent requests. Default: 1024.
        #[arg(id = "limits-max-requests", long = "limits-max-requests", env = "HOLDFAST_LIMITS_MAX_REQUESTS")]
        max_requests: usize,
        /// Maximum number of permanent records (keys, certificate renewals and refusals) that one
        /// device may create per day on this server. Default: 200.
        #[arg(id = "limits-records-per-device", long = "limits-records-per-device", env = "HOLDFAST_LIMITS_RECORDS_PER_DEVICE")]
        records_per_device: u64,
        /// TLS handshake timeout, in milliseconds. Default: 5000.
        #[arg(id = "limits-handshake-ms", long = "limits-handshake-ms", env = "HOLDFAST_LIMITS_HANDSHAKE_MS")]
        handshake_ms: u64,
        /// Time allowed for running requests to finish during shutdown, in milliseconds.
        /// Default: 10000.
        #[arg(id = "limits-drain-ms", long = "limits-drain-ms", env = "HOLDFAST_LIMITS_DRAIN_MS")]
        drain_ms: u64,
    }
}

layer! {
    /// Checkpoints and forwarding of the audit log.
    AuditLayer {
        /// File to which signed audit checkpoints are appended. Must be an absolute path outside
        /// the data directory. Default: no checkpoint file is written.
        #[arg(id = "audit-checkpoint-file", long = "audit-checkpoint-file", env = "HOLDFAST_AUDIT_CHECKPOINT_FILE")]
        checkpoint_file: PathBuf,
        /// Number of audit records after which a checkpoint is written. A checkpoint is also
        /// written within a minute of any new record. Default: 1000.
        #[arg(id = "audit-checkpoint-records", long = "audit-checkpoint-records", env = "HOLDFAST_AUDIT_CHECKPOINT_RECORDS")]
        checkpoint_records: u64,
        /// Syslog server that receives checkpoints and audit records: tls://host:port or
        /// tcp://host:port. Requires audit.syslog_spool. Default: disabled.
        #[arg(id = "audit-syslog", long = "audit-syslog", env = "HOLDFAST_AUDIT_SYSLOG")]
        syslog: String,
        /// PEM file with the CA certificate that verifies the syslog server. Required for tls://,
        /// and not allowed otherwise.
        #[arg(id = "audit-syslog-ca", long = "audit-syslog-ca", env = "HOLDFAST_AUDIT_SYSLOG_CA")]
        syslog_ca: PathBuf,
        /// Spool directory for checkpoints that have not reached the syslog server yet, created if
        /// it is missing. Must be an absolute path outside the data directory. Required with
        /// audit.syslog.
        #[arg(id = "audit-syslog-spool", long = "audit-syslog-spool", env = "HOLDFAST_AUDIT_SYSLOG_SPOOL")]
        syslog_spool: PathBuf,
        /// File to which the leader appends audit records as JSON lines. Must be an absolute path
        /// outside the data directory. Use the same value on all servers. Default: disabled.
        #[arg(id = "audit-records-file", long = "audit-records-file", env = "HOLDFAST_AUDIT_RECORDS_FILE")]
        records_file: PathBuf,
        /// HTTPS URL to which the leader posts audit records as JSON. Use the same value on all
        /// servers. Default: disabled.
        #[arg(id = "audit-webhook", long = "audit-webhook", env = "HOLDFAST_AUDIT_WEBHOOK")]
        webhook: String,
        /// PEM file with the CA certificates that verify the webhook server, such as
        /// /etc/ssl/certs/ca-certificates.crt. No other CA is trusted. Required with audit.webhook.
        #[arg(id = "audit-webhook-ca", long = "audit-webhook-ca", env = "HOLDFAST_AUDIT_WEBHOOK_CA")]
        webhook_ca: PathBuf,
        /// File with the secret that signs webhook requests: whsec_ followed by 24 to 64 bytes in
        /// base64. Required with audit.webhook.
        #[arg(id = "audit-webhook-secret-file", long = "audit-webhook-secret-file", env = "HOLDFAST_AUDIT_WEBHOOK_SECRET_FILE")]
        webhook_secret_file: PathBuf,
    }
}

layer! {
    /// Scheduled backups. Disabled unless backup.to is set.
    BackupLayer {
        /// Location for scheduled backups: s3://BUCKET/PREFIX, or the absolute path of a directory
        /// outside the data directory, which may be a mounted share. Use the same value on all
        /// servers. Default: scheduled backups are disabled.
        #[arg(id = "backup-to", long = "backup-to", env = "HOLDFAST_BACKUP_TO")]
        to: String,
        /// Times of day at which to create a backup, as HH:MM in UTC, such as 02:00,14:00. Default:
        /// 02:00.
        #[arg(id = "backup-at", long = "backup-at", env = "HOLDFAST_BACKUP_AT", value_delimiter = ',')]
        at: Vec<String>,
        /// Number of daily backups to keep: the last backup of each of the most recent days that
        /// have one. Default: 7.
        #[arg(id = "backup-keep-days", long = "backup-keep-days", env = "HOLDFAST_BACKUP_KEEP_DAYS")]
        keep_days: u64,
        /// Number of weekly backups to keep: the last backup of each of the most recent weeks that
        /// have one. Default: 4.
        #[arg(id = "backup-keep-weeks", long = "backup-keep-weeks", env = "HOLDFAST_BACKUP_KEEP_WEEKS")]
        keep_weeks: u64,
        /// Number of monthly backups to keep: the last backup of each of the most recent months
        /// that have one. Default: 12.
        #[arg(id = "backup-keep-months", long = "backup-keep-months", env = "HOLDFAST_BACKUP_KEEP_MONTHS")]
        keep_months: u64,
    }
}

layer! {
    /// The web portal, which is served at portal_listen.
    PortalLayer {
        /// The portal's single public URL, such as https://keys.example.org. The host name must
        /// have an address record for each server, or point to a proxy. Required with
        /// portal_listen.
        #[arg(id = "portal-url", long = "portal-url", env = "HOLDFAST_PORTAL_URL")]
        url: String,
        /// PEM file with the portal's certificate and its issuers, which browsers must trust.
        /// Reloaded when it changes. Required with portal_listen.
        #[arg(id = "portal-cert", long = "portal-cert", env = "HOLDFAST_PORTAL_CERT")]
        cert: PathBuf,
        /// PEM file with the private key of portal.cert. Required with portal_listen.
        #[arg(id = "portal-key", long = "portal-key", env = "HOLDFAST_PORTAL_KEY")]
        key: PathBuf,
        /// The portal's client id at the OIDC provider. Default: none, so users log in with
        /// Active Directory or with operator certificates.
        #[arg(id = "portal-client-id", long = "portal-client-id", env = "HOLDFAST_PORTAL_CLIENT_ID")]
        client_id: String,
        /// File with the portal's OIDC client secret, if the provider requires one. Default: none.
        #[arg(id = "portal-client-secret-file", long = "portal-client-secret-file", env = "HOLDFAST_PORTAL_CLIENT_SECRET_FILE")]
        client_secret_file: PathBuf,
        /// OAuth scopes to request from the provider. Default: openid, and those of profile, email
        /// and groups that the provider lists.
        #[arg(id = "portal-scope", long = "portal-scope", env = "HOLDFAST_PORTAL_SCOPE")]
        scope: String,
        /// Time after which a person must authenticate at the provider again to keep a session, in
        /// seconds (300 to 28800). Default: 3600.
        #[arg(id = "portal-max-login-age-s", long = "portal-max-login-age-s", env = "HOLDFAST_PORTAL_MAX_LOGIN_AGE_S")]
        max_login_age_s: u64,
        /// Resource indicator (RFC 8707) to request tokens for, if the provider requires one.
        /// Default: none.
        #[arg(id = "portal-resource", long = "portal-resource", env = "HOLDFAST_PORTAL_RESOURCE")]
        resource: String,
        /// Notice that users see first, such as the help desk's opening hours. Default: none.
        #[arg(id = "portal-notice", long = "portal-notice", env = "HOLDFAST_PORTAL_NOTICE")]
        notice: String,
        /// Telephone number or https:// URL of the help desk. Default: none.
        #[arg(id = "portal-help-desk", long = "portal-help-desk", env = "HOLDFAST_PORTAL_HELP_DESK")]
        help_desk: String,
        /// Colour of links and buttons, as #rrggbb. White text must be legible on it. Default:
        /// #0b57a4.
        #[arg(id = "portal-color", long = "portal-color", env = "HOLDFAST_PORTAL_COLOR")]
        color: String,
        /// Logo: an SVG or PNG file of at most 32 KiB. Default: the built-in logo.
        #[arg(id = "portal-logo", long = "portal-logo", env = "HOLDFAST_PORTAL_LOGO")]
        logo: PathBuf,
        /// IP addresses of trusted reverse proxies in front of the portal. X-Forwarded-For is
        /// honoured only from these addresses. Default: none.
        #[arg(id = "portal-proxies", long = "portal-proxies", env = "HOLDFAST_PORTAL_PROXIES", value_delimiter = ',')]
        proxies: Vec<IpAddr>,
        /// Public URL of the port at portal_self_service_listen, such as
        /// https://unlock.example.org. Required with that setting.
        #[arg(id = "portal-self-service-url", long = "portal-self-service-url", env = "HOLDFAST_PORTAL_SELF_SERVICE_URL")]
        self_service_url: String,
    }
}

layer! {
    /// Self-service recovery, which lets users retrieve the keys of their own devices without the
    /// help desk. Disabled unless self_service.claims is set.
    SelfServiceLayer {
        /// Table that maps each account domain, as devices report it, to the claim that holds a
        /// user's account name in that domain; with Active Directory, to sAMAccountName.
        /// Configuration file only. Default: self-service is disabled.
        #[arg(skip)]
        claims: BTreeMap<String, String>,
        /// Device groups that are excluded from self-service. Their users must contact the help
        /// desk. Default: none.
        #[arg(id = "self-service-without", long = "self-service-without", env = "HOLDFAST_SELF_SERVICE_WITHOUT", value_delimiter = ',')]
        without: Vec<String>,
    }
}

layer! {
    /// Email notifications to a device's users when one of its keys is disclosed. Disabled unless
    /// mail.server is set.
    MailLayer {
        /// URL of the SMTP server, such as smtps://mail.example.org or
        /// smtp://mail.example.org?tls=required. Use the same value on all servers. Default:
        /// notifications are disabled.
        #[arg(id = "mail-server", long = "mail-server", env = "HOLDFAST_MAIL_SERVER")]
        server: String,
        /// Sender address, such as Holdfast <holdfast@example.org>. Required with mail.server.
        #[arg(id = "mail-from", long = "mail-from", env = "HOLDFAST_MAIL_FROM")]
        from: String,
        /// User name for SMTP authentication, if the mail server requires it. The mail.server URL
        /// must then enforce TLS. Default: none.
        #[arg(id = "mail-user", long = "mail-user", env = "HOLDFAST_MAIL_USER")]
        user: String,
        /// File with the password of mail.user. Required with mail.user.
        #[arg(id = "mail-password-file", long = "mail-password-file", env = "HOLDFAST_MAIL_PASSWORD_FILE")]
        password_file: PathBuf,
        /// Table that maps each account domain, as devices report it, to an address template, such
        /// as {name}@corp.example. Configuration file only. Required with mail.server.
        #[arg(skip)]
        addresses: BTreeMap<String, String>,
    }
}
