//! The composition root: configuration, listeners, health, metrics and shutdown. Nothing here decides anything about keys.

#![forbid(unsafe_code)]

pub mod backups;
mod checkpoints;
mod chores;
pub mod config;
mod credentials;
mod error;
mod expiry;
mod forwarder;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
pub mod grpc;
mod health;
mod http;
mod mailer;
mod metrics;
mod portal;
mod process;
mod readiness;
mod renewal;
mod serve;
pub mod service;
mod syslog;
#[cfg(test)]
mod tests;
mod threads;
mod webhook;

pub use checkpoints::CheckpointFileError;
pub use credentials::Credentials;
pub use error::ServeError;
pub use process::{ServerArgs, run};
pub use serve::{HttpLimits, Listeners, Outcome, Server, serve_pages};
