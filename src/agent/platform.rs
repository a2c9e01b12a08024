//! The interface to the operating system.
//!
//! `linux` and `windows::system` define the same names, and this module exports those of the target.
//! [`machine`] identifies the machine, and `timeouts` limits the wait for disks and programs that
//! hang.

#[cfg(target_os = "linux")]
mod linux;
pub mod machine;
pub(crate) mod timeouts;
pub mod windows;

#[cfg(target_os = "linux")]
pub(crate) use self::linux::*;
#[cfg(windows)]
pub(crate) use self::windows::system::*;
