//! Tests of the state machine as a whole.
#![allow(
    clippy::wildcard_enum_match_arm,
    clippy::cast_possible_truncation,
    clippy::too_many_arguments,
    let_underscore_drop,
    dropping_copy_types,
    clippy::drop_non_drop,
    reason = "the model uses catch-all match arms, and its numbers are small"
)]

mod access;
mod audit;
mod batching;
mod boundaries;
mod cluster;
mod compliance;
mod content;
mod controls;
mod devices;
mod enrolment;
mod escrow;
mod faults;
mod hostile;
mod keyring;
mod model;
mod network_unlock;
mod property;
mod recovery;
mod releases;
mod requests;
mod retention;
mod steps;

pub(super) use hostile::fuzzing_seeds;
pub(super) use releases::Recorder;
