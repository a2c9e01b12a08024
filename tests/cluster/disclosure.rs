//! Tests of escrow and disclosure, and of the controls that guard keys.

pub(crate) mod changes;
pub(crate) mod controls;
pub(crate) mod disclosure_needs_quorum;
pub(crate) mod escrow_and_disclose;
pub(crate) mod key_leaks;
pub(crate) mod lookups;
pub(crate) mod memory;
pub(crate) mod passwords;
pub(crate) mod refusals;
