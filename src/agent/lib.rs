//! The agent on a client machine. It never encrypts a volume without an escrow receipt, and never
//! prompts the user when the servers are down.
//!
//! - [`planner`] decides which step may be taken next on a volume, and enforces the order of steps.
//! - [`reconciler`] executes those steps, and holds the only plaintext keys.
//! - [`spool`] stores keys and reports until a server has them. [`servers`] delivers them, with a
//!   backoff that keeps an outage from causing a flood of retries.
//! - [`volume::store`] stores the state of the volumes, and [`report`] reports it to the servers.
//! - `prompt` is the channel through which a user without privileges answers the service.
//! - `logins` records who logs in at the console.
//! - `unlock_changes` detects added and removed unlock methods, which the servers audit.
//! - `state_file` reads and writes the small JSON files in the state directory.
//! - `dependencies` limits the wait for disks and programs that hang, and `state_fs` applies those
//!   limits to the state directory.
//! - `volume::duplicates` ensures that only one volume per id is managed, whatever copies exist.
//! - `unlocks` provides the secrets other than recovery keys, using systemd.
//! - `fleet` simulates devices for load tests; it is not part of the agent binary.
//! - [`volume`] defines the abstraction shared by LUKS2 and BitLocker. `luks2` implements it with
//!   the machine's cryptsetup, and [`bitlocker`] with WMI on Windows.
//! - `platform` contains the operating system interface: one module per system, each with the same
//!   names. [`windows`] holds the parts for Windows that can be tested on any system.
//!
//! A plaintext recovery key exists only in memory, in types that zeroise it, and never in an
//! argument, a file, a log line or an error.

#![forbid(unsafe_code)]

pub mod bitlocker;
pub mod config;
mod control;
mod daemon;
mod dependencies;
mod engine;
mod error;
#[cfg(target_os = "linux")]
pub mod fleet;
mod logins;
#[cfg(target_os = "linux")]
pub mod luks2;
pub mod machine;
pub mod planner;
#[cfg(target_os = "linux")]
mod platform_linux;
#[cfg(windows)]
mod platform_windows;
pub mod program;
mod prompt;
pub mod reconciler;
pub mod report;
pub mod servers;
pub mod spool;
mod state_file;
mod state_fs;
pub mod status;
mod unlock_changes;
#[cfg(target_os = "linux")]
pub mod unlocks;
pub mod volume;
pub mod windows;

#[cfg(test)]
mod testing;

pub use error::VolumeError;

// The two modules have the same interface.
#[cfg(target_os = "linux")]
use platform_linux as platform;
#[cfg(windows)]
use platform_windows as platform;
