//! The cluster: its servers, backups and settings.

pub(crate) mod checklist;
pub(crate) mod failover;
pub(crate) mod faults;
pub(crate) mod settings;
