//! Validated `directory.*` settings.

use holdfast_auth::directory::{Directory, DirectoryRules};
use holdfast_core::causes::with_causes;
use holdfast_core::settings::{ConfigError, invalid_setting, is_host_and_port, required};

use super::reader::{SettingsReader, name};

/// Maximum number of domain controllers. If all of them hang, the portal must still answer within
/// its request timeout.
const MAX_CONTROLLERS: usize = 4;

/// Creates the client of the domain, or returns `None` if no `directory.*` setting is set. A
/// person's account name counts in all `account_domains`.
pub(super) fn directory(
    reader: SettingsReader<'_>,
    account_domains: Vec<String>,
) -> Result<Option<Directory>, ConfigError> {
    if !reader.settings.has_section("directory") {
        return Ok(None);
    }

    let key = "directory.controllers";
    let controllers = reader.list(key);
    let is_url = |url: &String| {
        let host = url.strip_prefix("ldaps://").filter(|host| !host.starts_with('['));
        host.is_some_and(|host| is_host_and_port(host) || is_host_and_port(&format!("{host}:636")))
    };
    if !(1..=MAX_CONTROLLERS).contains(&controllers.len()) || !controllers.iter().all(is_url) {
        let problem =
            format!("must be 1 to {MAX_CONTROLLERS} URLs such as ldaps://dc1.corp.example");
        return Err(invalid_setting(key, problem));
    }

    if reader.settings.has_section("oidc") {
        let problem = "cannot be combined with oidc.issuer, because a person with both logins \
                       could approve their own requests: turn one of the two logins off";
        return Err(invalid_setting(key, problem));
    }

    // The requirement outlasts the other `oidc.*` settings, and a password cannot meet it.
    for factor in ["oidc.second_factor_acr", "oidc.second_factor_amr"] {
        if reader.text(factor).is_some() {
            let problem = format!(
                "cannot be combined with {factor}, because a login with Active Directory has no \
                 second factor: remove that value, or use an OIDC provider"
            );
            return Err(invalid_setting(key, problem));
        }
    }

    let ca = required("directory.ca", reader.certificates("directory.ca")?)?;
    let rules = DirectoryRules {
        login_digest: reader.settings.login_digest(),
        controllers,
        user: name("directory.user", required("directory.user", reader.text("directory.user"))?)?,
        password: required("directory.password", reader.secret("directory.password")?)?,
        account_domains,
    };

    let client = Directory::new(rules, ca);
    client.map(Some).map_err(|error| invalid_setting("directory.ca", with_causes(&error)))
}
