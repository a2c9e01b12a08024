//! The stored versions of the policy, and the part of the current one that applies to a device.

use holdfast_client::views::{DeviceState, DeviceView};
use holdfast_core::domain::{CompliancePolicy, FieldError};
use holdfast_proto::v1;

use super::rules;
use crate::Portal;
use crate::access::person::PortalUser;
use crate::layout::cell::Cell;
use crate::response::Failure;

/// The rules that apply to one device.
#[derive(Debug, Default)]
pub(crate) struct EffectivePolicy {
    /// The label and the value of each rule that is set.
    pub(crate) rules: Vec<(&'static str, Cell)>,
    /// Whether two of the device's sections contradict each other.
    pub(crate) conflict: bool,
    /// Whether the sections of groups outside the user's scope were left out.
    pub(crate) filtered: bool,
    is_enforced_on_windows: bool,
}

impl EffectivePolicy {
    /// Returns a notice that explains why these rules are not enforced on the device, or `None` if
    /// they are enforced.
    pub(crate) fn enforcement_notice(&self, device: &DeviceView) -> Option<String> {
        if device.state == DeviceState::Unmanaged {
            return Some("No agent reports from this computer, so no rule is enforced.".to_owned());
        }

        let is_windows = device.operating_system.to_lowercase().contains("windows");
        if !is_windows || self.is_enforced_on_windows {
            return None;
        }

        Some(format!("Enforcement on Windows is off. {}", rules::WITHOUT_ENFORCEMENT))
    }
}

/// Returns the default policy as version 0.
fn built_in() -> v1::CompliancePolicy {
    v1::CompliancePolicy { policy: CompliancePolicy::built_in().to_string(), ..Default::default() }
}

/// Returns the policy in force, from versions that are listed newest first.
pub(super) fn newest(versions: &[v1::CompliancePolicy]) -> v1::CompliancePolicy {
    versions.first().cloned().unwrap_or_else(built_in)
}

/// Returns the version with this number. Version 0 is the default policy.
pub(super) fn find_version(
    versions: &[v1::CompliancePolicy],
    number: u64,
) -> Result<v1::CompliancePolicy, FieldError> {
    match versions.iter().find(|version| version.version == number) {
        Some(version) => Ok(version.clone()),
        None if number == 0 => Ok(built_in()),
        None => Err(FieldError::new("version", "does not exist, or is no longer kept")),
    }
}

impl Portal {
    /// Returns the rules for a device that is in these groups.
    pub(crate) async fn effective_policy(
        &self,
        person: &PortalUser,
        groups: &[String],
    ) -> Result<EffectivePolicy, Failure> {
        let request = v1::ListCompliancePoliciesRequest { page_size: 1, page_token: String::new() };
        let versions = self.call(person, request).await?.policies;
        let current = newest(&versions);

        let groups = groups.iter().map(|group| group.parse()).collect::<Result<_, FieldError>>()?;
        let device_policy = CompliancePolicy::parse(&current.policy)?.for_groups(&groups);
        Ok(EffectivePolicy {
            rules: rules::describe(&device_policy.rules)?,
            conflict: device_policy.conflict,
            filtered: current.filtered,
            is_enforced_on_windows: rules::is_enforced_on_windows(&device_policy.rules),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_has_a_notice_only_if_its_rules_are_not_enforced() {
        for (state, system, is_enforced_on_windows, expected) in [
            (DeviceState::Active, "Windows 11 Pro", false, Some("Enforcement on Windows is off")),
            (DeviceState::Active, "Windows 11 Pro", true, None),
            (DeviceState::Active, "Ubuntu 24.04", false, None),
            (DeviceState::Unmanaged, "", true, Some("No agent reports from this computer")),
        ] {
            let mut device = DeviceView::from(v1::Device::default());
            device.state = state;
            device.operating_system = system.to_owned();
            let policy = EffectivePolicy { is_enforced_on_windows, ..Default::default() };

            let notice = policy.enforcement_notice(&device);
            let start = notice.as_ref().and_then(|text| text.split(['.', ',']).next());
            assert_eq!(start, expected);
        }
    }
}
