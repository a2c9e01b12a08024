//! Tests of escrow and disclosure, and of the controls that guard keys.

pub(crate) mod changes;
pub(crate) mod key_leaks;
pub(crate) mod lookups;
pub(crate) mod memory;
pub(crate) mod passwords;
pub(crate) mod refusals;
pub(crate) mod unlock_port;
