//! History events for membership changes, leadership transfers and reported memberships.

use serde::{Deserialize, Serialize};

use super::Micros;

/// A membership change or leadership transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", content = "node", rename_all = "snake_case")]
pub enum Change {
    /// Adds the node as a learner.
    AddLearner(u64),
    /// Promotes the node to a voter.
    Promote(u64),
    /// Removes the node permanently.
    Remove(u64),
    /// Transfers leadership to the node.
    Transfer(u64),
}

/// The expected result of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "expect", rename_all = "snake_case")]
pub enum Expect {
    /// The change must succeed within this time, with any number of retries, because at most one
    /// server is faulty.
    Made { within_ms: u64 },
    /// The change must not be acknowledged, because there is no majority.
    NotMade,
}

/// A requested change and its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeEvent {
    /// Time of the first attempt.
    pub at: Micros,
    /// Time at which the change was acknowledged or abandoned.
    pub until: Micros,
    #[serde(flatten)]
    pub change: Change,
    #[serde(flatten)]
    pub expect: Expect,
    pub attempts: u32,
    /// Why the change was not acknowledged, or `None` if it was. An unacknowledged change may still
    /// have taken effect.
    pub failed: Option<String>,
}

/// The membership that a server reported once the cluster was healthy after changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    pub at: Micros,
    /// The reporting node.
    pub by: u64,
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
}
