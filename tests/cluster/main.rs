//! Black-box tests of clusters of three real server processes with real disks. The tests observe
//! the servers through the client, the command line, their files and their metrics.
//!
//! Tests do not synchronise by sleeping for a fixed time: every wait is for a condition, with a
//! deadline.

#![forbid(unsafe_code)]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a panic fails the test"
)]

mod agents;
mod audit;
mod backups;
mod certificates;
mod consensus;
mod dependencies;
mod devices;
mod disclosure;
#[path = "../support/exit.rs"]
mod exit;
mod installation;
mod logins;
#[path = "../support/programs.rs"]
mod programs;
mod root_key;
#[path = "../agent/soft_tpm.rs"]
#[expect(dead_code, reason = "only the agent's tests pause the TPM")]
mod soft_tpm;
mod storage;
mod support;

// `soft_tpm` belongs to the agent's tests too, where this module is at the root.
use support::require;
