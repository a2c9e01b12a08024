//! The agent's configuration: flags over `HOLDFAST_AGENT_*` environment variables over a TOML file over defaults.
//!
//! It is read and checked once, at start; every fault names its key. No secret stands in it: the enrolment token is named by the
//! path of its file.

mod layer;
#[cfg(test)]
pub mod tests;

use std::path::PathBuf;
use std::time::Duration;

use rand::seq::SliceRandom as _;
use serde::de::IntoDeserializer as _;
use serde::de::value::Error as ValueError;
use serde::{Deserialize, Serialize};

pub use layer::{KeysLayer, Layer, LogLayer, Luks2Layer, ReportLayer};

use holdfast_client::{Address, ClientOptions, IdentityFiles, wire};
use holdfast_core::crypto::Authority;
use holdfast_core::domain::{DeviceId, Text, User, limits};
use holdfast_core::settings::{ConfigError, between, fault, is_host_and_port, read_file, readable};
use holdfast_core::telemetry::{self, LogFormat};

use super::platform;

/// Most seconds between two reports, and of the jitter: a day.
const DAY_S: u64 = 24 * 3600;
/// How long a call is tried over all servers.
const DEADLINE: Duration = Duration::from_secs(15);
/// How long one server may take to answer.
const ATTEMPT: Duration = Duration::from_secs(5);

/// Where the configuration comes from.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Configuration")]
pub struct Sources {
    /// Configuration file; without one that is named, the usual one if it is there.
    #[arg(
        long,
        env = "HOLDFAST_AGENT_CONFIG",
        global = true,
        value_name = "FILE",
        help = format!("Configuration file (TOML); {} if there is one", platform::CONFIG)
    )]
    pub config: Option<PathBuf>,
    /// Flags and environment variables.
    #[command(flatten)]
    pub flags: Layer,
}

impl Sources {
    /// Reads the file, if there is one, and checks everything.
    ///
    /// # Errors
    /// The first fault, with its file or key.
    pub fn load(self) -> Result<Config, ConfigError> {
        // One that may not even be looked for is there: reading it says so.
        let is_there = |path: &PathBuf| path.try_exists().unwrap_or(true);
        let usual = || Some(PathBuf::from(platform::CONFIG)).filter(is_there);
        let file = self.config.or_else(usual);
        let layer = file.as_deref().map(read_file).transpose()?.unwrap_or_default();
        Ok(Config { file, ..Config::from_layer(self.flags.over(layer))? })
    }
}

/// A valid configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Config {
    /// The file that it was read from, if there was one.
    #[serde(skip)]
    pub file: Option<PathBuf>,
    /// Servers as `host:port`.
    pub servers: Vec<String>,
    /// Their enrolment ports.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub enrolment_servers: Vec<String>,
    /// The node CA.
    pub node_ca: PathBuf,
    /// Directory of what the agent keeps.
    pub state_dir: PathBuf,
    /// Its socket.
    pub socket: PathBuf,
    /// Id of this device, if it is not to be that of its hardware.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device_id: Option<DeviceId>,
    /// Name that is reported, if it is not to be the host name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host_name: Option<String>,
    /// Users of this device.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub users: Vec<String>,
    /// File with an enrolment token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// Devices and files to protect.
    pub volumes: Vec<PathBuf>,
    /// When the agent calls the servers.
    pub report: ReportConfig,
    /// Recovery keys, and those that the agent keeps for itself.
    pub keys: KeysConfig,
    /// LUKS2 volumes.
    pub luks2: Luks2Config,
    /// Logs.
    pub log: LogConfig,
}

/// When the agent calls the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct ReportConfig {
    /// Seconds between two reports.
    pub every_s: u64,
    /// Longest wait after the start, in seconds.
    pub jitter_s: u64,
}

/// Recovery keys, and those that the agent keeps for itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct KeysConfig {
    /// Seconds that a proof is good for.
    pub prove_every_s: u64,
    /// Days after which a recovery key is replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rotate_after_days: Option<u64>,
    /// By what the agent's own keys are sealed.
    pub seal_with: SealWith,
    /// The TPM2.
    pub tpm2_device: String,
}

/// By what the agent seals the keys that it keeps for itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SealWith {
    /// By the TPM2. Where there is none, by the machine's key, if that lies on an encrypted disk; otherwise none is kept.
    #[default]
    Auto,
    /// By the TPM2 or not at all.
    Tpm2,
    /// By the machine's key, wherever it lies: on a disk that is not encrypted, whoever takes the disks opens the volumes.
    Host,
    /// Not at all: none is kept.
    Never,
}

/// LUKS2 volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Luks2Config {
    /// The program.
    pub cryptsetup: PathBuf,
}

/// Logs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LogConfig {
    /// How lines look.
    pub format: LogFormat,
    /// What is logged.
    pub level: String,
}

impl Config {
    /// Fills in defaults and checks every key.
    ///
    /// # Errors
    /// The first key at fault.
    pub fn from_layer(layer: Layer) -> Result<Self, ConfigError> {
        let servers = addresses("servers", layer.servers.unwrap_or_default())?;
        if servers.is_empty() {
            return Err(fault("servers", "is missing"));
        }
        let enrolment_servers =
            addresses("enrolment_servers", layer.enrolment_servers.unwrap_or_default())?;
        let node_ca = readable("node_ca", layer.node_ca)?;
        Authority::from_pem_file("node", &node_ca)
            .map_err(|error| fault("node_ca", error.to_string()))?;
        let state_dir = layer.state_dir.unwrap_or_else(|| platform::STATE_DIR.into());
        let socket = layer.socket.unwrap_or_else(|| platform::SOCKET.into());
        let users = layer.users.unwrap_or_default();
        check_users(&users)?;
        let host_name = layer.host_name;
        if let Some(name) = &host_name {
            Text::host_name("host_name", name.clone())
                .map_err(|error| fault("host_name", error.what))?;
        }
        Ok(Self {
            file: None,
            servers,
            enrolment_servers,
            node_ca,
            state_dir: absolute("state_dir", state_dir)?,
            socket: absolute("socket", socket)?,
            device_id: layer.device_id.as_deref().map(device_id).transpose()?,
            host_name,
            users,
            token_file: layer.token_file.map(|path| absolute("token_file", path)).transpose()?,
            volumes: volumes(layer.volumes.unwrap_or_default())?,
            report: ReportConfig {
                every_s: between("report.every_s", layer.report.every_s, 5400, 60..=DAY_S)?,
                jitter_s: between("report.jitter_s", layer.report.jitter_s, 5400, 0..=DAY_S)?,
            },
            keys: keys(layer.keys)?,
            luks2: luks2(layer.luks2)?,
            log: log(layer.log)?,
        })
    }

    /// The configuration as a file would hold it.
    ///
    /// # Errors
    /// If a path is not UTF-8.
    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        toml::to_string(self)
    }

    /// What a client of these addresses needs. Which one is asked first is drawn anew each time: a fleet has one configuration, and
    /// would call the first server of it alone.
    pub(crate) fn client_options(
        &self,
        addresses: &[String],
        identity: Option<IdentityFiles>,
    ) -> ClientOptions {
        let addresses = addresses.iter().filter_map(|address| address.parse().ok());
        let mut endpoints: Vec<Address> = addresses.collect();
        endpoints.shuffle(&mut rand::rng());
        ClientOptions {
            endpoints,
            ca: self.node_ca.clone(),
            identity,
            access_token: None,
            deadline: DEADLINE,
            attempt: ATTEMPT,
            escrow_epoch: None,
        }
    }

    /// The users of this device.
    pub(crate) fn known_users(&self) -> Vec<User> {
        self.users.iter().filter_map(|user| wire::parse_user(user).ok()).collect()
    }
}

fn addresses(key: &'static str, texts: Vec<String>) -> Result<Vec<String>, ConfigError> {
    match texts.iter().find(|text| !is_host_and_port(text) || text.parse::<Address>().is_err()) {
        Some(text) => {
            Err(fault(key, format!("{text:?} must be host:port, such as keys1.example.org:7401")))
        }
        None => Ok(texts),
    }
}

fn absolute(key: &'static str, path: PathBuf) -> Result<PathBuf, ConfigError> {
    if path.is_absolute() { Ok(path) } else { Err(fault(key, "must be an absolute path")) }
}

fn device_id(text: &str) -> Result<DeviceId, ConfigError> {
    text.parse().map_err(|_| fault("device_id", "must be a UUID"))
}

fn check_users(users: &[String]) -> Result<(), ConfigError> {
    if users.len() > limits::DEVICE_USERS {
        return Err(fault("users", format!("names more than {}", limits::DEVICE_USERS)));
    }
    for user in users {
        wire::parse_user(user)
            .map_err(|error| fault("users", format!("{user:?}: {}", error.what)))?;
    }
    Ok(())
}

fn volumes(paths: Vec<PathBuf>) -> Result<Vec<PathBuf>, ConfigError> {
    if paths.len() > limits::DEVICE_VOLUMES {
        return Err(fault("volumes", format!("names more than {}", limits::DEVICE_VOLUMES)));
    }
    match paths.iter().find(|path| !platform::names_volume(path)) {
        Some(path) => {
            Err(fault("volumes", format!("{} must be {}", path.display(), platform::VOLUME)))
        }
        None => Ok(paths),
    }
}

fn keys(layer: KeysLayer) -> Result<KeysConfig, ConfigError> {
    let seal_with = layer.seal_with.map_or_else(
        || Ok(SealWith::default()),
        |name| SealWith::deserialize(name.as_str().into_deserializer()),
    );
    let seal_with = seal_with
        .map_err(|_: ValueError| fault("keys.seal_with", "must be auto, tpm2, host or never"))?;
    let days = layer.rotate_after_days;
    let days = days.map(|days| between("keys.rotate_after_days", Some(days), 0, 1..=3650));
    Ok(KeysConfig {
        prove_every_s: between("keys.prove_every_s", layer.prove_every_s, DAY_S, 60..=30 * DAY_S)?,
        rotate_after_days: days.transpose()?,
        seal_with,
        tpm2_device: layer.tpm2_device.unwrap_or_else(|| "auto".to_owned()),
    })
}

fn luks2(layer: Luks2Layer) -> Result<Luks2Config, ConfigError> {
    let cryptsetup = layer.cryptsetup.unwrap_or_else(|| "/usr/sbin/cryptsetup".into());
    // On Windows a path of Linux is never absolute, and one file may be for all machines.
    if cryptsetup.has_root() {
        Ok(Luks2Config { cryptsetup })
    } else {
        Err(fault("luks2.cryptsetup", "must be an absolute path"))
    }
}

fn log(layer: LogLayer) -> Result<LogConfig, ConfigError> {
    let level = layer.level.unwrap_or_else(|| "info".to_owned());
    telemetry::check_filter(&level).map_err(|error| {
        let text = error.to_string();
        fault("log.level", text.trim_start_matches("log.level: "))
    })?;
    Ok(LogConfig { format: layer.format.unwrap_or_default(), level })
}
