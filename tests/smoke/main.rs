//! The main workflows on clusters of three real servers: escrow, failover, disclosure, reports,
//! backup and restore. These tests belong to the default tier, so they need neither root nor an
//! installed program. The other tests of real clusters are in `tests/cluster`.

#![forbid(unsafe_code)]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a panic fails the test"
)]

mod backup;
mod controls;
mod device_states;
mod disclosure_needs_quorum;
mod escrow_and_disclose;
mod evidence;
#[path = "../support/exit.rs"]
mod exit;
mod failover;
mod fence;
mod policy;
#[path = "../support/programs.rs"]
mod programs;
mod reports;

#[path = "../cluster/support"]
#[expect(dead_code, reason = "these tests use only some of the helpers")]
mod support {
    pub(crate) mod backups;
    pub(crate) mod disk;
    pub(crate) mod harness;
    pub(crate) mod load;
    mod logs;
}
