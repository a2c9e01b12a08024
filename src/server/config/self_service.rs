//! Keys for people whose own computer is locked: `[self_service]`, checked.

use std::collections::BTreeMap;

use holdfast_core::domain::{FieldError, GroupName, Text};
use holdfast_core::settings::fault;
use serde::{Serialize, Serializer};

use super::{ConfigError, OidcConfig, SelfServiceLayer};

/// Most domains.
const DOMAINS: usize = 100;

/// Who may have a key without the help desk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SelfServiceConfig {
    /// For each domain of accounts the claim that says what a person is called there.
    pub claims: BTreeMap<String, String>,
    /// Groups of devices whose users have to ask the help desk.
    #[serde(serialize_with = "names")]
    pub without: Vec<GroupName>,
}

fn names<S: Serializer>(groups: &[GroupName], out: S) -> Result<S::Ok, S::Error> {
    out.collect_seq(groups.iter().map(GroupName::as_str))
}

/// `None` if no claim is named.
pub(super) fn self_service(
    layer: SelfServiceLayer,
    oidc: Option<&OidcConfig>,
) -> Result<Option<SelfServiceConfig>, ConfigError> {
    let Some(claims) = layer.claims else {
        return match layer.without {
            None => Ok(None),
            Some(_) => Err(fault("self_service.claims", "are missing")),
        };
    };
    let key = "self_service.claims";
    if oidc.is_none() {
        return Err(fault(key, "are those of a provider, and there is no [oidc]"));
    }
    if claims.is_empty() || claims.len() > DOMAINS {
        return Err(fault(key, format!("must be for 1 to {DOMAINS} domains")));
    }
    for text in claims.iter().flat_map(|(domain, claim)| [domain, claim]) {
        let named = Text::name(key, text).is_ok_and(|text| !text.is_empty());
        if !named {
            return Err(fault(key, "has a domain or a claim that is empty or too long"));
        }
    }
    let without = layer.without.unwrap_or_default();
    let without = without.iter().map(|name| name.parse()).collect::<Result<_, FieldError>>();
    let without = without.map_err(|error| fault("self_service.without", error.what))?;
    Ok(Some(SelfServiceConfig { claims, without }))
}
