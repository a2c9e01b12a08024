//! Clusters of three real server processes with real disks, seen from outside: through the client, the command line, the
//! files that they leave, and their metrics.
//!
//! Nothing waits for a fixed time: every wait is for a condition, with a deadline.

#![forbid(unsafe_code)]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a test that can't go on has failed"
)]

mod agent;
mod agent_clock;
mod agent_enrolment;
mod agent_footprint;
mod backup;
mod backup_histories;
mod bench;
mod by_hand;
mod changes;
mod checkpoints;
mod clocks;
mod containers;
mod controls;
mod credential;
mod damage;
mod data_dir;
mod denial;
mod disclosure_needs_quorum;
mod disk;
mod disk_errors;
mod enrolment;
mod evidence;
mod failover;
mod fleet;
mod freeze;
mod full_disk;
mod groups;
mod harness;
mod hung_disk;
mod identity;
mod import;
mod imposter;
mod install;
mod load;
mod local;
mod logs;
mod lookups;
mod machine;
mod mail;
mod membership;
mod memory;
mod moves;
mod node_ca;
mod oidc;
mod passwords;
mod peer_unseal;
mod peers;
mod planted;
mod policy;
mod portal;
mod ports;
mod power_loss;
mod purge;
mod quorum;
mod refusals;
mod rekey;
mod renewal;
mod require;
mod rotation;
mod samba;
mod seal;
mod shared_id;
mod slow_link;
#[path = "../agent/soft_tpm.rs"]
mod soft_tpm;
mod status;
mod story;
mod systemd;
mod upgrade;
mod wake_ups;
mod withdrawal;
