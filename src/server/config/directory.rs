//! Validated `directory.*` settings.

use holdfast_auth::directory::{Directory, DirectoryRules};
use holdfast_core::causes::with_causes;
use holdfast_core::settings::{ConfigError, invalid_setting, is_host_and_port, required};

use super::reader::{SettingsReader, validate_name};

/// Maximum number of domain controllers. If all of them hang, the portal must still answer within
/// its request timeout.
const MAX_CONTROLLERS: usize = 4;

/// Creates the Active Directory client, or returns `None` if no `directory.*` setting is set. A
/// person's account name is valid in each of the `account_domains`.
pub(super) fn read_directory(
    reader: SettingsReader<'_>,
    account_domains: Vec<String>,
) -> Result<Option<Directory>, ConfigError> {
    if !reader.settings.has_section("directory") {
        return Ok(None);
    }

    let key = "directory.controllers";
    let controllers = reader.list(key);
    if !(1..=MAX_CONTROLLERS).contains(&controllers.len())
        || !controllers.iter().all(|url| is_controller_url(url))
    {
        let problem =
            format!("must be 1 to {MAX_CONTROLLERS} URLs such as ldaps://dc1.corp.example");
        return Err(invalid_setting(key, problem));
    }

    if reader.settings.has_section("oidc") {
        let problem = "cannot be combined with oidc.issuer, because a person with both logins \
                       could approve their own requests: turn one of the two logins off";
        return Err(invalid_setting(key, problem));
    }

    // These two settings stay in force after the other `oidc.*` settings are removed. They require
    // a second factor, which a login with only a password cannot provide.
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
        user: validate_name(
            "directory.user",
            required("directory.user", reader.text("directory.user"))?,
        )?,
        password: required("directory.password", reader.secret("directory.password")?)?,
        account_domains,
    };

    Directory::new(rules, ca)
        .map(Some)
        .map_err(|error| invalid_setting("directory.ca", with_causes(&error)))
}

/// Returns whether `url` is `ldaps://`, a host other than an IPv6 address, and an optional port.
fn is_controller_url(url: &str) -> bool {
    let Some(host) = url.strip_prefix("ldaps://") else { return false };
    !host.starts_with('[') && (is_host_and_port(host) || is_host_and_port(&format!("{host}:636")))
}
