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

mod address_changes;
mod agent;
mod agent_absence;
mod agent_clock;
mod agent_enrolment;
mod agent_exemption;
mod agent_footprint;
mod agent_setup;
mod agent_walkthrough;
mod automatic_renewal;
mod backup;
mod backup_histories;
mod backup_security;
mod bench;
mod bitlocker_states;
mod changes;
mod checkpoints;
mod clocks;
mod containers;
mod controls;
mod credential;
mod damage;
mod data_dir;
mod denial;
mod device_states;
mod disclosure_needs_quorum;
mod disk;
mod disk_errors;
mod enrolment;
mod erasure;
mod escrow_and_disclose;
mod evidence;
mod failover;
mod five_years;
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
mod key_leaks;
mod key_status;
mod load;
mod local;
mod login;
mod logs;
mod lookups;
mod machine;
mod mail;
mod mainboard;
mod membership;
mod memory;
mod node_ca;
mod oidc;
mod passwords;
mod peer_unseal;
mod peers;
mod pkcs11;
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
mod resend;
mod retention;
mod rotation;
mod samba;
mod seal;
mod search;
mod settings;
mod shared_id;
mod slow_link;
#[path = "../agent/soft_tpm.rs"]
mod soft_tpm;
mod status;
mod suites;
mod systemd;
mod ten_years;
mod upgrade;
mod users;
mod wake_ups;
mod withdrawal;
