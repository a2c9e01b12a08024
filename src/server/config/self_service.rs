//! Validated `self_service.*` settings.

use std::collections::BTreeMap;

use holdfast_core::domain::{GroupName, Text};
use holdfast_core::settings::{ConfigError, invalid_setting};

use super::reader::SettingsReader;

/// Maximum number of account domains in `self_service.claims`.
const MAX_DOMAINS: usize = 100;

/// Validates the settings, and returns for each account domain the claim that holds a user's
/// account name in that domain. The result is empty if self-service is off.
pub(super) fn account_claims(
    reader: SettingsReader<'_>,
) -> Result<BTreeMap<String, String>, ConfigError> {
    for group in reader.settings.list("self_service.without") {
        group
            .parse::<GroupName>()
            .map_err(|error| invalid_setting("self_service.without", error.problem))?;
    }

    let key = "self_service.claims";
    let claims = reader.settings.table(key);
    let has_directory = reader.settings.has_section("directory");

    if !claims.is_empty() && !reader.settings.has_section("oidc") && !has_directory {
        let problem = "requires oidc.issuer or directory.controllers: set up a login, or turn \
             self-service off";
        return Err(invalid_setting(key, problem));
    }
    if has_directory && claims.values().any(|claim| claim != "sAMAccountName") {
        return Err(invalid_setting(key, "with a directory, every value must be sAMAccountName"));
    }

    if claims.len() > MAX_DOMAINS {
        return Err(invalid_setting(key, format!("must be for at most {MAX_DOMAINS} domains")));
    }
    if claims.keys().chain(claims.values()).any(|text| Text::name(key, text).is_err()) {
        return Err(invalid_setting(key, "has a domain or a claim that is too long"));
    }

    Ok(claims)
}
