//! Compliance: the reports of devices, the policy and the exemptions from it.

pub(crate) mod chart;
pub(crate) mod evidence;
pub(crate) mod exemptions;
pub(crate) mod policy;
pub(crate) mod reports;
