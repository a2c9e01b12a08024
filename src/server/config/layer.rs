//! One layer of configuration: a file, or flags with their environment variables. Every key may be missing.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use holdfast_core::settings::layer;
use holdfast_core::telemetry::LogFormat;

layer! {
    /// All keys of the configuration.
    Layer {
        /// Id of this node, from 1; never used again after the node was removed.
        #[arg(long, env = "HOLDFAST_NODE_ID")]
        node_id: u64,
        /// The cluster, as `pki init` printed it (UUID).
        #[arg(long, env = "HOLDFAST_CLUSTER_ID")]
        cluster_id: String,
        /// Directory of the node's data; created if missing.
        #[arg(long, env = "HOLDFAST_DATA_DIR")]
        data_dir: PathBuf,
        /// IP address and port for agents and operators.
        #[arg(long, env = "HOLDFAST_CLIENT_LISTEN")]
        client_listen: SocketAddr,
        /// IP address and port for the other nodes.
        #[arg(long, env = "HOLDFAST_PEER_LISTEN")]
        peer_listen: SocketAddr,
        /// IP address and port for metrics and health; no TLS, so keep it internal.
        #[arg(long, env = "HOLDFAST_HTTP_LISTEN")]
        http_listen: SocketAddr,
        /// IP address and port for devices that enrol, which have no certificate yet; off if left out.
        #[arg(long, env = "HOLDFAST_ENROLMENT_LISTEN")]
        enrolment_listen: SocketAddr,
        /// IP address and port of the portal, for browsers; off if left out.
        #[arg(long, env = "HOLDFAST_PORTAL_LISTEN")]
        portal_listen: SocketAddr,
        /// IP address and port of the portal's pages for users alone, which may be reached from anywhere; off if left out.
        #[arg(long, env = "HOLDFAST_PORTAL_SELF_SERVICE_LISTEN")]
        portal_self_service_listen: SocketAddr,
        /// host:port that clients reach this node at.
        #[arg(long, env = "HOLDFAST_CLIENT_ADDRESS")]
        client_address: String,
        /// host:port that other nodes reach this node at.
        #[arg(long, env = "HOLDFAST_PEER_ADDRESS")]
        peer_address: String,
        /// File with the root key, for a node that may open keys by itself after a restart; $CREDENTIALS_DIRECTORY/NAME for a credential
        /// that systemd hands to the service.
        #[arg(long, env = "HOLDFAST_AUTO_UNSEAL_KEY_FILE")]
        auto_unseal_key_file: PathBuf,
        /// Whether this node gets the root key from another unsealed one, and gives it to others: true or false.
        #[arg(long, env = "HOLDFAST_PEER_UNSEAL")]
        peer_unseal: bool,
        /// Whether the server's memory is kept out of swap (mlockall): true or false.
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
        portal: PortalLayer,
        self_service: SelfServiceLayer,
        mail: MailLayer,
    }
}

layer! {
    /// Certificates, all PEM files.
    TlsLayer {
        /// CA of the nodes.
        #[arg(id = "tls-node-ca", long = "tls-node-ca", env = "HOLDFAST_TLS_NODE_CA")]
        node_ca: PathBuf,
        /// CA of the agents.
        #[arg(id = "tls-agent-ca", long = "tls-agent-ca", env = "HOLDFAST_TLS_AGENT_CA")]
        agent_ca: PathBuf,
        /// CA of the operators.
        #[arg(id = "tls-operator-ca", long = "tls-operator-ca", env = "HOLDFAST_TLS_OPERATOR_CA")]
        operator_ca: PathBuf,
        /// This node's certificate and its issuers.
        #[arg(id = "tls-cert", long = "tls-cert", env = "HOLDFAST_TLS_CERT")]
        cert: PathBuf,
        /// This node's private key.
        #[arg(id = "tls-key", long = "tls-key", env = "HOLDFAST_TLS_KEY")]
        key: PathBuf,
    }
}

layer! {
    /// Logs.
    LogLayer {
        /// text or json.
        #[arg(id = "log-format", long = "log-format", env = "HOLDFAST_LOG_FORMAT")]
        format: LogFormat,
        /// Level such as info, or a filter such as info,holdfast_replication::raft=debug.
        #[arg(id = "log-level", long = "log-level", env = "HOLDFAST_LOG_LEVEL")]
        level: String,
    }
}

layer! {
    /// Raft's times.
    RaftLayer {
        /// Timeout and interval of heartbeats, in milliseconds. An idle leader waits up to twice as long between them; none waits more than 200 ms.
        #[arg(id = "raft-heartbeat-ms", long = "raft-heartbeat-ms", env = "HOLDFAST_RAFT_HEARTBEAT_MS")]
        heartbeat_ms: u64,
        /// Shortest time without a heartbeat before a follower starts an election, in milliseconds.
        #[arg(id = "raft-election-min-ms", long = "raft-election-min-ms", env = "HOLDFAST_RAFT_ELECTION_MIN_MS")]
        election_min_ms: u64,
        /// Longest time without a heartbeat before a follower starts an election, in milliseconds.
        #[arg(id = "raft-election-max-ms", long = "raft-election-max-ms", env = "HOLDFAST_RAFT_ELECTION_MAX_MS")]
        election_max_ms: u64,
        /// How long one chunk of a snapshot may take, in milliseconds.
        #[arg(id = "raft-snapshot-chunk-ms", long = "raft-snapshot-chunk-ms", env = "HOLDFAST_RAFT_SNAPSHOT_CHUNK_MS")]
        snapshot_chunk_ms: u64,
        /// How long a write may take before its outcome counts as unknown, in milliseconds.
        #[arg(id = "raft-propose-ms", long = "raft-propose-ms", env = "HOLDFAST_RAFT_PROPOSE_MS")]
        propose_ms: u64,
    }
}

layer! {
    /// Sizes on disk and in memory.
    StorageLayer {
        /// Bytes of one log segment.
        #[arg(id = "storage-wal-segment-bytes", long = "storage-wal-segment-bytes", env = "HOLDFAST_STORAGE_WAL_SEGMENT_BYTES")]
        wal_segment_bytes: u64,
        /// Entries kept in the log after a snapshot, for followers that were briefly away.
        #[arg(id = "storage-wal-keep-entries", long = "storage-wal-keep-entries", env = "HOLDFAST_STORAGE_WAL_KEEP_ENTRIES")]
        wal_keep_entries: u64,
        /// Bytes of recent log entries kept in memory.
        #[arg(id = "storage-wal-cache-bytes", long = "storage-wal-cache-bytes", env = "HOLDFAST_STORAGE_WAL_CACHE_BYTES")]
        wal_cache_bytes: u64,
        /// Most bytes that are applied and not yet written to the engine.
        #[arg(id = "storage-overlay-bytes", long = "storage-overlay-bytes", env = "HOLDFAST_STORAGE_OVERLAY_BYTES")]
        overlay_bytes: u64,
        /// Longest time before something applied is written to the engine, in milliseconds.
        #[arg(id = "storage-overlay-age-ms", long = "storage-overlay-age-ms", env = "HOLDFAST_STORAGE_OVERLAY_AGE_MS")]
        overlay_age_ms: u64,
        /// Bytes of the view's caches.
        #[arg(id = "storage-view-cache-bytes", long = "storage-view-cache-bytes", env = "HOLDFAST_STORAGE_VIEW_CACHE_BYTES")]
        view_cache_bytes: u64,
        /// Least bytes of log before a snapshot is taken.
        #[arg(id = "storage-snapshot-floor-bytes", long = "storage-snapshot-floor-bytes", env = "HOLDFAST_STORAGE_SNAPSHOT_FLOOR_BYTES")]
        snapshot_floor_bytes: u64,
    }
}

layer! {
    /// Bounds on what is served at once.
    LimitsLayer {
        /// Most connections of the client port.
        #[arg(id = "limits-max-connections", long = "limits-max-connections", env = "HOLDFAST_LIMITS_MAX_CONNECTIONS")]
        max_connections: usize,
        /// Most of them from one address, or from one network of IPv6 (/64).
        #[arg(id = "limits-max-connections-per-address", long = "limits-max-connections-per-address", env = "HOLDFAST_LIMITS_MAX_CONNECTIONS_PER_ADDRESS")]
        max_connections_per_address: usize,
        /// Most requests that are served at the same time.
        #[arg(id = "limits-max-requests", long = "limits-max-requests", env = "HOLDFAST_LIMITS_MAX_REQUESTS")]
        max_requests: usize,
        /// Permanent records that one device may make in a day at this server: keys, renewals, refusals.
        #[arg(id = "limits-records-per-device", long = "limits-records-per-device", env = "HOLDFAST_LIMITS_RECORDS_PER_DEVICE")]
        records_per_device: u64,
        /// How long a TLS handshake may take, in milliseconds.
        #[arg(id = "limits-handshake-ms", long = "limits-handshake-ms", env = "HOLDFAST_LIMITS_HANDSHAKE_MS")]
        handshake_ms: u64,
        /// How long requests may still run after a shutdown began, in milliseconds.
        #[arg(id = "limits-drain-ms", long = "limits-drain-ms", env = "HOLDFAST_LIMITS_DRAIN_MS")]
        drain_ms: u64,
    }
}

layer! {
    /// Checkpoints of the audit chain.
    AuditLayer {
        /// File that signed checkpoints are appended to, outside the data directory; none are written without it.
        #[arg(id = "audit-checkpoint-file", long = "audit-checkpoint-file", env = "HOLDFAST_AUDIT_CHECKPOINT_FILE")]
        checkpoint_file: PathBuf,
        /// Records after which a checkpoint is written; one is written within a minute in any case.
        #[arg(id = "audit-checkpoint-records", long = "audit-checkpoint-records", env = "HOLDFAST_AUDIT_CHECKPOINT_RECORDS")]
        checkpoint_records: u64,
        /// Collector of logs that checkpoints and audit records are sent to by syslog: tls://host:port or tcp://host:port; none without it.
        #[arg(id = "audit-syslog", long = "audit-syslog", env = "HOLDFAST_AUDIT_SYSLOG")]
        syslog: String,
        /// PEM file with the CA of the collector's certificate; for tls:// only.
        #[arg(id = "audit-syslog-ca", long = "audit-syslog-ca", env = "HOLDFAST_AUDIT_SYSLOG_CA")]
        syslog_ca: PathBuf,
        /// Directory in which checkpoints wait for the collector, outside the data directory; made if missing.
        #[arg(id = "audit-syslog-spool", long = "audit-syslog-spool", env = "HOLDFAST_AUDIT_SYSLOG_SPOOL")]
        syslog_spool: PathBuf,
        /// File that audit records are appended to as JSON, outside the data directory, by the server that leads; alike on all servers.
        #[arg(id = "audit-records-file", long = "audit-records-file", env = "HOLDFAST_AUDIT_RECORDS_FILE")]
        records_file: PathBuf,
        /// URL (https://) that the server that leads posts audit records to as JSON; alike on all servers.
        #[arg(id = "audit-webhook", long = "audit-webhook", env = "HOLDFAST_AUDIT_WEBHOOK")]
        webhook: String,
        /// PEM file with the CAs of the webhook's certificate, such as /etc/ssl/certs/ca-certificates.crt; no other one is trusted.
        #[arg(id = "audit-webhook-ca", long = "audit-webhook-ca", env = "HOLDFAST_AUDIT_WEBHOOK_CA")]
        webhook_ca: PathBuf,
        /// File with the secret that signs what is posted: whsec_ and 24 to 64 bytes in base64.
        #[arg(id = "audit-webhook-secret-file", long = "audit-webhook-secret-file", env = "HOLDFAST_AUDIT_WEBHOOK_SECRET_FILE")]
        webhook_secret_file: PathBuf,
    }
}

layer! {
    /// Backups that are made by themselves; off unless a place is named.
    BackupLayer {
        /// Where they are kept: a directory, which may be a mounted share, or s3://BUCKET/PREFIX; alike on all servers.
        #[arg(id = "backup-to", long = "backup-to", env = "HOLDFAST_BACKUP_TO")]
        to: String,
        /// When they are made, each day: times in UTC, such as 02:00,14:00.
        #[arg(id = "backup-at", long = "backup-at", env = "HOLDFAST_BACKUP_AT", value_delimiter = ',')]
        at: Vec<String>,
        /// Newest days whose last backup is kept.
        #[arg(id = "backup-keep-days", long = "backup-keep-days", env = "HOLDFAST_BACKUP_KEEP_DAYS")]
        keep_days: u64,
        /// Newest weeks whose last backup is kept.
        #[arg(id = "backup-keep-weeks", long = "backup-keep-weeks", env = "HOLDFAST_BACKUP_KEEP_WEEKS")]
        keep_weeks: u64,
        /// Newest months whose last backup is kept.
        #[arg(id = "backup-keep-months", long = "backup-keep-months", env = "HOLDFAST_BACKUP_KEEP_MONTHS")]
        keep_months: u64,
    }
}

layer! {
    /// People with access tokens of an OIDC provider, beside those with certificates; off unless an issuer is named.
    OidcLayer {
        /// URL of the provider, exactly as its tokens name it (iss); its keys are found by discovery.
        #[arg(id = "oidc-issuer", long = "oidc-issuer", env = "HOLDFAST_OIDC_ISSUER")]
        issuer: String,
        /// Audience that tokens must have (aud): the provider's name for this cluster, never that of a client program.
        #[arg(id = "oidc-audience", long = "oidc-audience", env = "HOLDFAST_OIDC_AUDIENCE")]
        audience: String,
        /// How tokens may be signed, such as RS256,ES256.
        #[arg(id = "oidc-algorithms", long = "oidc-algorithms", env = "HOLDFAST_OIDC_ALGORITHMS", value_delimiter = ',')]
        algorithms: Vec<String>,
        /// CA of the provider's certificate (PEM); no other one is trusted.
        #[arg(id = "oidc-ca-file", long = "oidc-ca-file", env = "HOLDFAST_OIDC_CA_FILE")]
        ca_file: PathBuf,
        /// The claim that identifies a person permanently; sub unless set. If it changes, everybody gets another name here.
        #[arg(id = "oidc-subject-claim", long = "oidc-subject-claim", env = "HOLDFAST_OIDC_SUBJECT_CLAIM")]
        subject_claim: String,
        /// The claim that names a person's groups.
        #[arg(id = "oidc-group-claim", long = "oidc-group-claim", env = "HOLDFAST_OIDC_GROUP_CLAIM")]
        group_claim: String,
        /// The roles of each group; in the file only.
        #[arg(skip)]
        roles: BTreeMap<String, Vec<String>>,
        /// How old a token may be, whatever it says itself, in seconds; 900 at most.
        #[arg(id = "oidc-max-age-s", long = "oidc-max-age-s", env = "HOLDFAST_OIDC_MAX_AGE_S")]
        max_age_s: u64,
        /// How far the provider's clock may differ, in seconds.
        #[arg(id = "oidc-leeway-s", long = "oidc-leeway-s", env = "HOLDFAST_OIDC_LEEWAY_S")]
        leeway_s: u64,
        /// How often the provider's keys are read, in seconds.
        #[arg(id = "oidc-keys-refresh-s", long = "oidc-keys-refresh-s", env = "HOLDFAST_OIDC_KEYS_REFRESH_S")]
        keys_refresh_s: u64,
        /// How long the provider's keys stay valid while they can't be read again, in seconds.
        #[arg(id = "oidc-keys-max-age-s", long = "oidc-keys-max-age-s", env = "HOLDFAST_OIDC_KEYS_MAX_AGE_S")]
        keys_max_age_s: u64,
    }
}

layer! {
    /// Pages for browsers, at portal_listen.
    PortalLayer {
        /// Its one address for people, such as https://keys.example.org: a name with an address record for each server, or that of a proxy.
        #[arg(id = "portal-url", long = "portal-url", env = "HOLDFAST_PORTAL_URL")]
        url: String,
        /// Its certificate and its issuers (PEM), which browsers trust; read again when it changes.
        #[arg(id = "portal-cert", long = "portal-cert", env = "HOLDFAST_PORTAL_CERT")]
        cert: PathBuf,
        /// The private key of that (PEM).
        #[arg(id = "portal-key", long = "portal-key", env = "HOLDFAST_PORTAL_KEY")]
        key: PathBuf,
        /// Client id of the portal at the OIDC provider; without it only operators' certificates are taken.
        #[arg(id = "portal-client-id", long = "portal-client-id", env = "HOLDFAST_PORTAL_CLIENT_ID")]
        client_id: String,
        /// File with the secret of that client, if the provider wants one.
        #[arg(id = "portal-client-secret-file", long = "portal-client-secret-file", env = "HOLDFAST_PORTAL_CLIENT_SECRET_FILE")]
        client_secret_file: PathBuf,
        /// Scopes to ask the provider for; openid unless set.
        #[arg(id = "portal-scope", long = "portal-scope", env = "HOLDFAST_PORTAL_SCOPE")]
        scope: String,
        /// The service that tokens are to be for, if the provider has to be told (RFC 8707).
        #[arg(id = "portal-resource", long = "portal-resource", env = "HOLDFAST_PORTAL_RESOURCE")]
        resource: String,
        /// What users are told first, such as when the help desk is there.
        #[arg(id = "portal-notice", long = "portal-notice", env = "HOLDFAST_PORTAL_NOTICE")]
        notice: String,
        /// Telephone number of the help desk, or its address (https://).
        #[arg(id = "portal-help-desk", long = "portal-help-desk", env = "HOLDFAST_PORTAL_HELP_DESK")]
        help_desk: String,
        /// Colour of links and buttons, such as #0b57a4.
        #[arg(id = "portal-color", long = "portal-color", env = "HOLDFAST_PORTAL_COLOR")]
        color: String,
        /// Logo: an SVG or PNG file of at most 32 KiB.
        #[arg(id = "portal-logo", long = "portal-logo", env = "HOLDFAST_PORTAL_LOGO")]
        logo: PathBuf,
        /// IP addresses of proxies in front of the portal: what they say in X-Forwarded-For counts, and nobody else's word.
        #[arg(id = "portal-proxies", long = "portal-proxies", env = "HOLDFAST_PORTAL_PROXIES", value_delimiter = ',')]
        proxies: Vec<IpAddr>,
        /// Address for people of portal_self_service_listen, such as https://unlock.example.org.
        #[arg(id = "portal-self-service-url", long = "portal-self-service-url", env = "HOLDFAST_PORTAL_SELF_SERVICE_URL")]
        self_service_url: String,
    }
}

layer! {
    /// Keys for people whose own computer is locked, without the help desk; off unless claims are named.
    SelfServiceLayer {
        /// For each domain of accounts, as devices report them, the claim of access tokens that says what a person is called there; in the file
        /// only.
        #[arg(skip)]
        claims: BTreeMap<String, String>,
        /// Groups of devices whose users have to ask the help desk.
        #[arg(id = "self-service-without", long = "self-service-without", env = "HOLDFAST_SELF_SERVICE_WITHOUT", value_delimiter = ',')]
        without: Vec<String>,
    }
}

layer! {
    /// Mail to the users of a device when a key of it was disclosed; off unless a server is named.
    MailLayer {
        /// URL of the mail server: smtps://mail.example.org, or smtp://mail.example.org?tls=required; alike on all servers.
        #[arg(id = "mail-server", long = "mail-server", env = "HOLDFAST_MAIL_SERVER")]
        server: String,
        /// Who it is from, such as Holdfast <holdfast@example.org>.
        #[arg(id = "mail-from", long = "mail-from", env = "HOLDFAST_MAIL_FROM")]
        from: String,
        /// Account at the mail server, if it wants one.
        #[arg(id = "mail-user", long = "mail-user", env = "HOLDFAST_MAIL_USER")]
        user: String,
        /// File with the password of that.
        #[arg(id = "mail-password-file", long = "mail-password-file", env = "HOLDFAST_MAIL_PASSWORD_FILE")]
        password_file: PathBuf,
        /// For each domain of accounts, as devices report them, their addresses, such as {name}@corp.example; in the file only.
        #[arg(skip)]
        addresses: BTreeMap<String, String>,
    }
}
