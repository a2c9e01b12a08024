//! What the agent does with a volume, and what it reports about it.
//!
//! - [`planner`] selects the next step on a volume, and enforces the order of steps.
//! - [`reconciler`] executes those steps, and holds the only plaintext keys.
//! - [`report`] describes the volumes to the servers, and [`status`] to the machine's administrator.

pub mod planner;
pub mod reconciler;
pub mod report;
pub mod status;
