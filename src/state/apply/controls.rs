//! Controls: approval by a second person, quotas and pending changes.

mod approval;
mod mass_recovery;
mod mode;
mod pending;
pub(super) mod quota;
