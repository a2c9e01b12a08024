//! The tables that map the groups of a provider or a directory to roles.

use std::collections::BTreeMap;

use holdfast_core::domain::{DeviceScope, FieldError, Grants, GroupName, Role, Settings};
use holdfast_core::settings::{ConfigError, invalid_setting};

/// Maximum length of an audience, claim or group name, in bytes.
const MAX_NAME_BYTES: usize = 256;
/// Maximum number of groups in a table of roles.
const MAX_GROUPS: usize = 1000;

/// Validates a name that a provider or a directory defines.
pub(super) fn name(key: &'static str, text: String) -> Result<String, ConfigError> {
    if (1..=MAX_NAME_BYTES).contains(&text.len()) && !text.chars().any(char::is_control) {
        Ok(text)
    } else {
        Err(invalid_setting(key, "must be 1 to 256 bytes without control characters"))
    }
}

/// Validates the table `key`, whose values are lists of `ROLE` and `ROLE:DEVICE_GROUP`.
pub(super) fn roles(
    key: &'static str,
    settings: &Settings,
) -> Result<BTreeMap<String, Grants>, ConfigError> {
    let groups = settings.table(key);
    if groups.is_empty() {
        return Err(invalid_setting(key, "must assign a role to at least one group"));
    }
    if groups.len() > MAX_GROUPS {
        let what = format!("has {} groups, but the maximum is {MAX_GROUPS}", groups.len());
        return Err(invalid_setting(key, what));
    }
    let mut roles = BTreeMap::new();
    for (group, entries) in groups {
        let of = |what: &str| invalid_setting(key, format!("{group:?}: {what}"));
        let entries: Vec<_> = entries.split(',').map(|entry| entry.trim().to_owned()).collect();
        let grants = grants(&entries).map_err(|error| of(&error.to_string()))?;
        if grants.scope_of(Role::DataMigration).is_some() {
            return Err(of("the data-migration role requires a certificate"));
        }
        roles.insert(name(key, group)?, grants);
    }
    Ok(roles)
}

fn grants(entries: &[String]) -> Result<Grants, FieldError> {
    let mut parsed = Vec::new();
    for entry in entries {
        let (role, scope) = match entry.split_once(':') {
            Some((role, group)) => (role, DeviceScope::of([group.parse::<GroupName>()?])?),
            None => (entry.as_str(), DeviceScope::ALL),
        };
        let role: Role = role.parse()?;
        scope.check(role)?;
        parsed.push((role, scope));
    }
    let grants: Grants = parsed.into_iter().collect();
    // One entry may have as many device groups as one grant.
    for (_, scope) in grants.iter() {
        DeviceScope::of(scope.groups().cloned())?;
    }
    Ok(grants)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_can_be_limited_to_at_most_ten_device_groups() {
        let of = |entries: &[&str]| {
            grants(&entries.iter().map(|&one| one.to_owned()).collect::<Vec<_>>())
        };
        let parsed = of(&["help-desk:berlin", "auditor", "help-desk:potsdam"]).unwrap();
        assert_eq!(parsed.to_string(), "help-desk (devices of berlin, potsdam), auditor");
        for bad in ["help-desk:", "help-desk:a b", "administrator:berlin", ":berlin"] {
            assert!(of(&[bad]).is_err(), "{bad}");
        }
        let sites = |count| (0..count).map(|n| format!("help-desk:s{n}")).collect::<Vec<_>>();
        assert!(grants(&sites(10)).is_ok() && grants(&sites(11)).is_err());
    }
}
