//! Disk copies: freezing a node for a copy, and starting from one.

pub(super) mod freeze;
pub(super) mod freezer;
mod rollback;
pub(super) mod state;
mod survey;
