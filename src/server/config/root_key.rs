//! Validates the settings that name the source of the root key.

use std::path::{Path, PathBuf};

use holdfast_core::crypto::RootKey;
use holdfast_core::settings::invalid_setting;
use holdfast_proto::v1::RootKeySource;

use super::{Config, ConfigError};

/// Environment variable in which systemd passes a service's credentials directory.
const CREDENTIALS_ENV: &str = "CREDENTIALS_DIRECTORY";
const FILE_KEY: &str = "auto_unseal_key_file";
const COMMAND_KEY: &str = "auto_unseal_command";

/// The settings for automatic unsealing, of which at most one is set.
pub(super) struct AutoUnseal {
    pub(super) key_file: Option<PathBuf>,
    pub(super) command: Vec<String>,
}

/// Returns the validated root key file and command.
pub(super) fn validate_source(
    file: Option<PathBuf>,
    command: Option<Vec<String>>,
    data_dir: &Path,
) -> Result<AutoUnseal, ConfigError> {
    match (file, command) {
        (file, None) => {
            Ok(AutoUnseal { key_file: file.map(expand_credentials_dir), command: Vec::new() })
        }
        (None, Some(command)) => {
            check_command(&command, data_dir)?;
            Ok(AutoUnseal { key_file: None, command })
        }
        (Some(_), Some(_)) => Err(invalid_setting(
            COMMAND_KEY,
            format!("can't be combined with {FILE_KEY}: remove one of them"),
        )),
    }
}

/// Expands a leading `$CREDENTIALS_DIRECTORY`. The variable is set only for the service. If it is
/// not set, the path is left unchanged rather than rejected, because other commands must still be
/// able to load the remaining settings.
fn expand_credentials_dir(path: PathBuf) -> PathBuf {
    if let Some(name) = credential_name(&path)
        && let Some(dir) = credentials_dir()
    {
        return dir.join(name);
    }

    path
}

fn credentials_dir() -> Option<PathBuf> {
    std::env::var_os(CREDENTIALS_ENV).filter(|dir| !dir.is_empty()).map(PathBuf::from)
}

fn credential_name(path: &Path) -> Option<&Path> {
    path.strip_prefix(format!("${CREDENTIALS_ENV}")).ok()
}

/// Checks the form of the command. The program need not exist, because a server must start and
/// accept escrows without the root key.
fn check_command(words: &[String], data_dir: &Path) -> Result<(), ConfigError> {
    let has_absolute_path = words.first().is_some_and(|program| Path::new(program).is_absolute());
    if !has_absolute_path {
        return Err(invalid_setting(COMMAND_KEY, "must begin with the absolute path of a program"));
    }

    match words.iter().find(|word| Path::new(word).starts_with(data_dir)) {
        Some(path) => Err(invalid_setting(
            COMMAND_KEY,
            format!(
                "{path} lies inside the data directory, and so in every copy of the data: keep it \
                 elsewhere"
            ),
        )),
        None => Ok(()),
    }
}

pub(super) fn validate_copy_check(value: Option<String>) -> Result<Option<String>, ConfigError> {
    match value {
        Some(digits) if hex::decode_to_slice(&digits, &mut [0; 32]).is_err() => {
            Err(invalid_setting(
                "root_key_copy_check",
                "must be 64 hexadecimal digits: remove it, and run `holdfast root-key protect`",
            ))
        }
        value => Ok(value),
    }
}

impl Config {
    /// Checks the root key file's mode, location and format, so that an unusable key is rejected
    /// now rather than on first use.
    pub(crate) fn check_key_file(&self) -> Result<(), ConfigError> {
        let Some(path) = self.auto_unseal_key_file.as_deref() else { return Ok(()) };

        // An unexpanded credential path means that this process runs outside the service and cannot
        // read the file.
        if credential_name(path).is_some() {
            return Ok(());
        }

        RootKey::load(path, &self.data_dir)
            .map_err(|error| invalid_setting(FILE_KEY, error.to_string()))?;
        Ok(())
    }

    /// Returns the name of the systemd credential that holds the root key, if this process runs
    /// outside the service and therefore cannot read it as a file.
    pub fn inaccessible_credential(&self) -> Option<&Path> {
        credential_name(self.auto_unseal_key_file.as_deref()?)
    }

    /// Returns where the running server obtains the root key.
    pub(crate) fn root_key_source(&self) -> RootKeySource {
        match &self.auto_unseal_key_file {
            Some(file) if credentials_dir().is_some_and(|dir| file.starts_with(dir)) => {
                RootKeySource::Credential
            }
            Some(_) => RootKeySource::File,
            None if self.auto_unseal_command.is_empty() => RootKeySource::Memory,
            None => RootKeySource::Command,
        }
    }

    /// Fails if the root key is a systemd credential that was not passed to this process.
    pub(crate) fn require_credential(self) -> Result<Self, ConfigError> {
        if self.inaccessible_credential().is_none() {
            return Ok(self);
        }

        let problem = format!(
            "${CREDENTIALS_ENV} is not set: systemd sets it for a service with LoadCredential= or \
             LoadCredentialEncrypted="
        );
        Err(invalid_setting(FILE_KEY, problem))
    }
}
