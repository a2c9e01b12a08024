//! The Windows integration. Only `system` makes system calls. The other modules are compiled and
//! tested on every platform: accounts, Event Log entries, Group Policy and WinHTTP's proxy setting.

pub mod accounts;
pub mod events;
pub mod policy;
#[cfg(windows)]
pub(super) mod system;
pub mod winhttp;
