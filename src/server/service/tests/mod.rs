//! Use cases over the real state machine, with a log that commits, stalls or fails on demand.

mod access;
mod allowance;
mod backup;
mod chain;
mod cluster;
mod disclose;
mod enrolment;
mod escrow_signer;
pub(crate) mod harness;
pub(crate) mod import;
mod keys;
mod meanwhile;
mod peer_unseal;
mod rekey;
mod report;
mod rotation;
mod seal;
