//! Recovery: finding and disclosing keys.

pub(super) mod disclosure;
mod find;
pub(super) mod search;
mod self_service;
