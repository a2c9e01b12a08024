//! The implementations of [`VolumeProvider`](crate::volume::VolumeProvider).
//!
//! `luks2` uses the machine's cryptsetup, and [`bitlocker`] uses WMI on Windows. `simulated` exists
//! only for load tests.

pub mod bitlocker;
#[cfg(target_os = "linux")]
pub mod luks2;
#[cfg(target_os = "linux")]
pub mod simulated;
