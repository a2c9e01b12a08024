//! Compliance: the reports of devices, the policy and the exemptions from it.

pub(crate) mod device_report;
pub mod policy;
pub mod report;
