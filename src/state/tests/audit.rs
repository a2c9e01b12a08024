//! Tests of the audit log.

mod chain;
mod forwarded;
