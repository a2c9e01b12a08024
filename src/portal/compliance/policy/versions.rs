//! The stored versions of the policy, and the part of the current one that applies to a device.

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
pub(super) fn numbered(
    versions: &[v1::CompliancePolicy],
    number: u64,
) -> Result<v1::CompliancePolicy, FieldError> {
    let found = versions.iter().find(|one| one.version == number).cloned();
    let found = found.or_else(|| (number == 0).then(built_in));
    found.ok_or_else(|| FieldError::new("version", "does not exist, or is no longer kept"))
}

impl Portal {
    /// Returns the rules for a device that is in these groups.
    pub(crate) async fn effective_policy(
        &self,
        person: &PortalUser,
        groups: &[String],
    ) -> Result<EffectivePolicy, Failure> {
        let request = v1::ListCompliancePoliciesRequest { page_size: 1, page_token: String::new() };
        let current = newest(&self.call(person, request).await?.policies);
        let groups = groups.iter().map(|group| group.parse()).collect::<Result<_, FieldError>>()?;
        let own = CompliancePolicy::parse(&current.policy)?.for_groups(&groups);
        let rules = rules::describe(&own.rules)?;
        Ok(EffectivePolicy { rules, conflict: own.conflict, filtered: current.filtered })
    }
}
