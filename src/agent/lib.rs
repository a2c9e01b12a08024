//! The client machine: no receipt, no encryption; no server, no prompt.
//!
//! - [`gate`] says what may be done to a volume next, and what must come before it.
//! - [`keeper`] carries it out, and holds the only plaintext there is.
//! - [`spool`] keeps what has to be delivered until a server has it; [`courier`] delivers it, at a [`pace`] that an outage does
//!   not turn into a flood.
//! - [`ledger`] keeps what is known of the volumes, and [`report`] tells it to the servers.
//! - `duplicates` sees to it that one volume of each id is looked after, whatever copies there are.
//! - `unlocks` has what opens the volumes besides the recovery keys, by systemd's means.
//! - `fleet` is a device without a machine, for load tests; the agent's program has nothing of it.
//! - [`volume`] says in the terms of whoever protects them what LUKS2 and BitLocker have in common; `luks2` does it with
//!   the cryptsetup of the machine, and [`bitlocker`] with the WMI of Windows.
//! - `platform` is what the rest needs of the system that it runs on: one module for each, with the same names in it.
//!
//! A recovery key exists here in memory alone, in types that wipe it, and never in an argument, a file, a log line or an error.

#![forbid(unsafe_code)]

pub mod bitlocker;
mod care;
pub mod config;
mod control;
pub mod courier;
mod daemon;
mod duplicates;
mod engine;
pub mod enrolment;
mod epoch;
mod error;
#[cfg(target_os = "linux")]
pub mod fleet;
pub mod gate;
pub mod keeper;
pub mod ledger;
#[cfg(target_os = "linux")]
pub mod luks2;
pub mod machine;
pub mod pace;
#[cfg_attr(target_os = "linux", path = "platform/linux/mod.rs")]
#[cfg_attr(windows, path = "platform/windows/mod.rs")]
mod platform;
pub mod program;
pub mod report;
pub mod servers;
pub mod spool;
pub mod status;
#[cfg(target_os = "linux")]
pub mod unlocks;
pub mod volume;
mod wanted;

#[cfg(test)]
mod testing;

pub use error::VolumeError;
