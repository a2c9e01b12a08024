//! Tests of installation, settings and the development commands.

pub(crate) mod bench;
pub(crate) mod containers;
pub(crate) mod fleet;
mod hosts;
pub(crate) mod install;
pub(crate) mod local;
pub(crate) mod logs;
pub(crate) mod network;
pub(crate) mod settings;
pub(crate) mod systemd;
pub(crate) mod units;
