//! The agent on a client machine. It never encrypts a volume without an escrow receipt, and never
//! prompts the user when the servers are down.
//!
//! - [`cli`] is the program `holdfast-agent`, and [`config`] its configuration.
//! - `service` runs the rounds of reconciliation, and answers commands and users between them.
//! - [`decisions`] selects and executes the next step on each volume, and reports the result.
//! - [`volume`] is the model of a volume that LUKS2 and BitLocker share, and [`providers`]
//!   implements it for each.
//! - [`platform`] is the interface to Linux and Windows.
//! - [`servers`] delivers keys and reports, with a backoff that keeps an outage from causing a
//!   flood of retries.
//! - [`state`] keeps them on the disk until then.
//!
//! A plaintext recovery key exists only in memory, in types that zeroise it, and never in an
//! argument, a file, a log line or an error.

#![forbid(unsafe_code)]

pub mod cli;
pub mod config;
pub mod decisions;
pub mod platform;
pub mod providers;
pub mod servers;
mod service;
pub mod state;
pub mod volume;

#[cfg(test)]
mod testing;

pub use volume::error::VolumeError;
