//! The parts of the Windows integration that make no system calls, and are therefore compiled and
//! tested on every platform: accounts, Group Policy, WinHTTP's proxy setting, and Event Log entries.

pub mod accounts;
pub mod events;
pub mod policy;
pub mod winhttp;
