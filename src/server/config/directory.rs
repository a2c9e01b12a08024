//! Validated `[directory]` settings.

use std::collections::BTreeMap;
use std::path::PathBuf;

use holdfast_auth::directory::{Directory, DirectoryRules};
use holdfast_core::causes::with_causes;
use holdfast_core::domain::Grants;
use holdfast_core::fs::text;
use holdfast_core::settings::{invalid_setting, is_host_and_port, readable, required};
use serde::Serialize;
use zeroize::Zeroizing;

use super::roles::{self, name};
use super::{ConfigError, DirectoryLayer, PortalConfig};

/// Maximum number of domain controllers. If all of them hang, the portal must still answer within
/// its request timeout.
const MAX_CONTROLLERS: usize = 4;
/// Maximum size of the file with the service account's password, in bytes.
const MAX_PASSWORD_BYTES: u64 = 4096;

/// Settings for logging in with Active Directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DirectoryConfig {
    /// The `ldaps://` URLs of the domain's controllers, in the order of preference.
    pub controllers: Vec<String>,
    /// PEM file with the CA of the controllers' certificates, or with those certificates.
    pub ca_file: PathBuf,
    /// The service account that looks up people and their groups.
    pub user: String,
    /// File with the password of the service account.
    pub password_file: PathBuf,
    /// For each security group, the roles that its members have.
    #[serde(serialize_with = "roles::serialize")]
    pub roles: BTreeMap<String, Grants>,
}

impl DirectoryConfig {
    /// Creates the client of the domain. A person's account name counts in all `account_domains`.
    ///
    /// # Errors
    /// Fails if the password file or the CA file cannot be used.
    pub fn client(&self, account_domains: Vec<String>) -> Result<Directory, ConfigError> {
        let (key, path) = ("directory.password_file", self.password_file.display());
        let read = text::read(&self.password_file, MAX_PASSWORD_BYTES);
        let read = read.map_err(|error| invalid_setting(key, format!("{path}: {error}")))?;
        let password = Zeroizing::new(read.trim_end_matches(['\r', '\n']).to_owned());
        if password.is_empty() {
            return Err(invalid_setting(key, format!("{path} is empty")));
        }
        let Self { controllers, user, roles, .. } = self.clone();
        let rules = DirectoryRules { controllers, user, password, roles, account_domains };
        Directory::new(rules, &self.ca_file)
            .map_err(|error| invalid_setting("directory.ca_file", with_causes(&error)))
    }
}

/// Validates the `[directory]` settings. Returns `None` if none of them is set.
pub(super) fn directory(
    layer: DirectoryLayer,
    portal: Option<&PortalConfig>,
    has_oidc: bool,
) -> Result<Option<DirectoryConfig>, ConfigError> {
    if layer.is_empty() {
        return Ok(None);
    }
    let DirectoryLayer { controllers, ca_file, user, password_file, roles } = layer;
    let key = "directory.controllers";
    let controllers = required(key, controllers)?;
    let is_url = |url: &String| {
        let host = url.strip_prefix("ldaps://").filter(|host| !host.starts_with('['));
        host.is_some_and(|host| is_host_and_port(host) || is_host_and_port(&format!("{host}:636")))
    };
    if !(1..=MAX_CONTROLLERS).contains(&controllers.len()) || !controllers.iter().all(is_url) {
        let what = format!("must be 1 to {MAX_CONTROLLERS} URLs such as ldaps://dc1.corp.example");
        return Err(invalid_setting(key, what));
    }
    if portal.is_none() {
        return Err(invalid_setting(key, "requires the portal: add a [portal] section"));
    }
    if has_oidc {
        let what = "cannot be combined with [oidc], because a person with both logins could \
                    approve their own requests: remove one of the two sections";
        return Err(invalid_setting(key, what));
    }
    let config = DirectoryConfig {
        controllers,
        ca_file: readable("directory.ca_file", ca_file)?,
        user: name("directory.user", required("directory.user", user)?)?,
        password_file: readable("directory.password_file", password_file)?,
        roles: roles::roles("directory.roles", roles)?,
    };
    config.client(Vec::new())?;
    Ok(Some(config))
}
