//! Deterministic simulation: whole clusters of real nodes (state machine, log, Raft, services,
//! gRPC) run on one thread, over a simulated network and simulated disks, with faults generated
//! from a seed. The same seed gives the same run.
//!
//! Each seed runs in its own process, because some random state is process-wide. To repeat one
//! seed:
//!
//! ```text
//! HOLDFAST_SIM_SEED=7 cargo test --test simulation -- --exact seeds::one_seed --nocapture
//! ```
//!
//! `HOLDFAST_SIM_SEEDS=0..1000` and `HOLDFAST_SIM_JOBS=2` make `invariants_hold_under_many_seeds`
//! run seeds other than the default ones. See docs/develop/simulation.md.

#![forbid(unsafe_code)]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a test that cannot continue has failed"
)]

mod cluster;
mod coverage;
mod credentials;
mod disks;
mod distance;
mod members;
mod nemesis;
mod net;
mod operator;
mod oracle;
mod probes;
mod rollback;
mod run;
mod scenarios;
mod seeds;
mod targeted;
mod upgrades;
mod workload;
mod world;
