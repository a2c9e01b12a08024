//! Tests of the agent against real servers.

pub(crate) mod agent;
pub(crate) mod agent_absence;
pub(crate) mod agent_addresses;
pub(crate) mod agent_clock;
pub(crate) mod agent_dependencies;
pub(crate) mod agent_enrolment;
pub(crate) mod agent_exemption;
pub(crate) mod agent_footprint;
pub(crate) mod agent_setup;
pub(crate) mod agent_walkthrough;
pub(crate) mod bitlocker_states;
pub(crate) mod clones;
pub(crate) mod firmware;
pub(crate) mod five_years;
pub(crate) mod key_status;
pub(crate) mod mainboard;
pub(crate) mod network_unlock;
pub(crate) mod resend;
pub(crate) mod two_systems;
