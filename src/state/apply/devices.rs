//! Devices: their states, groups, volumes and users, and the links between them.

mod claims;
pub(super) mod groups;
mod id_conflict;
mod inheritance;
mod key_assignments;
mod merge;
mod state;
mod users;
mod volumes;
