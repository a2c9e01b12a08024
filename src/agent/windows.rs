//! The parts of the Windows integration that make no system calls, and are therefore compiled and
//! tested on every platform: Group Policy settings, WinHTTP's proxy setting, and Event Log entries.

pub mod events;
pub mod policy;
pub mod winhttp;
