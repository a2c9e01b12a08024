//! Tests of the audit log, its destinations, erasure and retention.

pub(crate) mod checkpoints;
pub(crate) mod erasure;
pub(crate) mod mail;
pub(crate) mod retention;
