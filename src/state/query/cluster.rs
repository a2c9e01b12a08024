//! The cluster: its servers, backups and settings.

pub(super) mod backups;
pub(super) mod fence;
pub(super) mod settings;
pub(super) mod setup;
