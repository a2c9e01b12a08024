//! Validated `[self_service]` settings.

use std::collections::BTreeMap;

use holdfast_core::domain::{FieldError, GroupName, Text};
use holdfast_core::settings::invalid_setting;
use serde::{Serialize, Serializer};

use super::{ConfigError, SelfServiceLayer};

/// Maximum number of account domains in `self_service.claims`.
const MAX_DOMAINS: usize = 100;

/// Settings that decide which users may retrieve a key without the help desk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SelfServiceConfig {
    /// For each account domain, the token claim that holds a user's account name in that domain.
    pub claims: BTreeMap<String, String>,
    /// Device groups that are excluded from self-service.
    #[serde(serialize_with = "names")]
    pub without: Vec<GroupName>,
}

fn names<S: Serializer>(groups: &[GroupName], out: S) -> Result<S::Ok, S::Error> {
    out.collect_seq(groups.iter().map(GroupName::as_str))
}

/// Validates the `[self_service]` settings. Returns `None` if no claims are configured.
pub(super) fn self_service(
    layer: SelfServiceLayer,
    has_oidc: bool,
    has_directory: bool,
) -> Result<Option<SelfServiceConfig>, ConfigError> {
    let Some(claims) = layer.claims else {
        return match layer.without {
            None => Ok(None),
            Some(_) => Err(invalid_setting("self_service.claims", "are missing")),
        };
    };
    let key = "self_service.claims";
    if !has_oidc && !has_directory {
        return Err(invalid_setting(key, "requires an [oidc] or a [directory] section"));
    }
    if has_directory && claims.values().any(|claim| claim != "sAMAccountName") {
        return Err(invalid_setting(key, "with [directory], every value must be sAMAccountName"));
    }
    if claims.is_empty() || claims.len() > MAX_DOMAINS {
        return Err(invalid_setting(key, format!("must be for 1 to {MAX_DOMAINS} domains")));
    }
    for text in claims.iter().flat_map(|(domain, claim)| [domain, claim]) {
        let named = Text::name(key, text).is_ok_and(|text| !text.is_empty());
        if !named {
            return Err(invalid_setting(key, "has a domain or a claim that is empty or too long"));
        }
    }
    let without = layer.without.unwrap_or_default();
    let without = without.iter().map(|name| name.parse()).collect::<Result<_, FieldError>>();
    let without = without.map_err(|error| invalid_setting("self_service.without", error.what))?;
    Ok(Some(SelfServiceConfig { claims, without }))
}
