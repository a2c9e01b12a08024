//! The test environment: hosts, links and disks that can fail individually.
//!
//! As root, each host has its own ext4 file system and a network namespace on an isolated bridge.
//! Without root, all servers are processes on loopback, every connection passes through a [`proxy`]
//! that can cut or delay it, and faults that need more are skipped.

pub mod cgroup;
mod cluster;
pub mod command;
pub mod disk;
pub mod files;
mod interrupt;
mod line;
mod members;
pub mod name_servers;
pub mod network;
mod pki;
pub mod proxy;
mod registry;
mod server;
mod world;

pub(crate) use cluster::{LEADER, RECOVERY_TIMEOUT, own_status};
pub use interrupt::Interrupt;
pub use line::LogLine;
pub(crate) use members::MAX_PROMOTION_TIME;
pub use pki::{ADMINISTRATOR, AUDITOR, HELP_DESK, READER, TestPki};
pub use registry::{Registry, process_start_time};
pub(crate) use server::BUG_ENV;
pub use server::{Addresses, Server, Usage};
pub(crate) use world::find_server_binary;
pub use world::{World, WorldConfig};
