//! Tests of the use cases on the real state machine, with a Raft log that commits, stalls or fails
//! on demand.

mod access;
mod backup;
mod chain;
mod check_in;
mod cluster;
mod concurrent_changes;
mod enrolment;
mod escrow_signer;
mod evidence;
mod fence;
mod import;
mod key_disclosure;
mod keys;
mod peer_unseal;
mod rate_limit;
mod rekey;
mod report;
mod rotation;
mod seal;
mod unseal_command;
mod version;
