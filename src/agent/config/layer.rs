//! One layer of the agent's configuration: a file, or flags with their environment variables. Every key may be missing.

use std::path::PathBuf;

use holdfast_core::settings::layer;
use holdfast_core::telemetry::LogFormat;

layer! {
    /// All keys of the configuration.
    Layer {
        /// Servers as host:port; if one doesn't answer, another one is called.
        #[arg(long, env = "HOLDFAST_AGENT_SERVERS", value_delimiter = ',', global = true, value_name = "HOST:PORT,...")]
        servers: Vec<String>,
        /// Their enrolment ports as host:port.
        #[arg(long, env = "HOLDFAST_AGENT_ENROLMENT_SERVERS", value_delimiter = ',', global = true, value_name = "HOST:PORT,...")]
        enrolment_servers: Vec<String>,
        /// CA that the servers' certificates, the escrow key and receipts must chain to (PEM).
        #[arg(long, env = "HOLDFAST_AGENT_NODE_CA", global = true, value_name = "FILE")]
        node_ca: PathBuf,
        /// Directory for the agent's state; created if missing.
        #[arg(long, env = "HOLDFAST_AGENT_STATE_DIR", global = true, value_name = "DIR")]
        state_dir: PathBuf,
        /// Socket by which the commands reach the agent that runs.
        #[arg(long, env = "HOLDFAST_AGENT_SOCKET", global = true, value_name = "FILE")]
        socket: PathBuf,
        /// Id of this device (UUID); that of its hardware if left out.
        #[arg(long, env = "HOLDFAST_AGENT_DEVICE_ID", global = true, value_name = "UUID")]
        device_id: String,
        /// Name that this device reports; its host name if left out.
        #[arg(long, env = "HOLDFAST_AGENT_HOST_NAME", global = true, value_name = "NAME")]
        host_name: String,
        /// Its users: name, domain\name or name@domain.
        #[arg(long, env = "HOLDFAST_AGENT_USERS", value_delimiter = ',', global = true, value_name = "USER,...")]
        users: Vec<String>,
        /// File with a one-time token, for a device that is to enrol by itself.
        #[arg(long, env = "HOLDFAST_AGENT_TOKEN_FILE", global = true, value_name = "FILE")]
        token_file: PathBuf,
        /// Devices and files to protect. A plain one is encrypted in place.
        #[arg(long, env = "HOLDFAST_AGENT_VOLUMES", value_delimiter = ',', global = true, value_name = "PATH,...")]
        volumes: Vec<PathBuf>,
    }
    nested {
        report: ReportLayer,
        keys: KeysLayer,
        luks2: Luks2Layer,
        log: LogLayer,
    }
}

layer! {
    /// When the agent calls the servers.
    ReportLayer {
        /// Seconds between two reports.
        #[arg(id = "report-every-s", long = "report-every-s", env = "HOLDFAST_AGENT_REPORT_EVERY_S", global = true, value_name = "SECONDS")]
        every_s: u64,
        /// Longest delay of the agent's first call after its start, in seconds; the delay is random.
        #[arg(id = "report-jitter-s", long = "report-jitter-s", env = "HOLDFAST_AGENT_REPORT_JITTER_S", global = true, value_name = "SECONDS")]
        jitter_s: u64,
    }
}

layer! {
    /// Recovery keys, and those that the agent keeps for itself.
    KeysLayer {
        /// Seconds between two checks that the escrowed keys still open their volumes.
        #[arg(id = "keys-prove-every-s", long = "keys-prove-every-s", env = "HOLDFAST_AGENT_KEYS_PROVE_EVERY_S", global = true, value_name = "SECONDS")]
        prove_every_s: u64,
        /// Days after which a recovery key is replaced by a new one; never if left out.
        #[arg(id = "keys-rotate-after-days", long = "keys-rotate-after-days", env = "HOLDFAST_AGENT_KEYS_ROTATE_AFTER_DAYS", global = true, value_name = "DAYS")]
        rotate_after_days: u64,
        /// How the agent seals its own keys: auto, tpm2, host, or never.
        #[arg(id = "keys-seal-with", long = "keys-seal-with", env = "HOLDFAST_AGENT_KEYS_SEAL_WITH", global = true, value_name = "MEANS")]
        seal_with: String,
        /// The TPM2 device, as for systemd-creds.
        #[arg(id = "keys-tpm2-device", long = "keys-tpm2-device", env = "HOLDFAST_AGENT_KEYS_TPM2_DEVICE", global = true, value_name = "DEVICE")]
        tpm2_device: String,
    }
}

layer! {
    /// LUKS2 volumes.
    Luks2Layer {
        /// The program cryptsetup.
        #[arg(id = "luks2-cryptsetup", long = "luks2-cryptsetup", env = "HOLDFAST_AGENT_LUKS2_CRYPTSETUP", global = true, value_name = "FILE")]
        cryptsetup: PathBuf,
    }
}

layer! {
    /// Logs.
    LogLayer {
        /// text or json.
        #[arg(id = "log-format", long = "log-format", env = "HOLDFAST_AGENT_LOG_FORMAT", global = true, value_name = "FORMAT")]
        format: LogFormat,
        /// Level such as info, or a filter such as info,holdfast_agent=debug.
        #[arg(id = "log-level", long = "log-level", env = "HOLDFAST_AGENT_LOG_LEVEL", global = true, value_name = "LEVEL")]
        level: String,
    }
}
