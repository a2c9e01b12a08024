//! The configuration of a workload, and the identities that its clients use.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::IdentityFiles;
use holdfast_core::domain::OperatorName;
use uuid::Uuid;

use super::portal::Portals;
use crate::recorder::Recorder;

/// An operator's name and certificate.
#[derive(Debug, Clone)]
pub struct Operator {
    pub name: OperatorName,
    pub files: IdentityFiles,
}

/// A device and its agent's certificate.
#[derive(Debug, Clone)]
pub struct Agent {
    pub device: Uuid,
    pub files: IdentityFiles,
}

/// The configuration of a workload.
#[derive(Debug, Clone)]
pub struct WorkloadOptions {
    /// Node IDs and client addresses of the servers.
    pub endpoints: Vec<(u64, String)>,
    /// The portals, through which the help desk requests half of its disclosures.
    pub portals: Portals,
    /// Path of the node CA certificate, in PEM.
    pub ca: PathBuf,
    /// The devices. 8 to 16 provide enough volumes for ten minutes.
    pub agents: Vec<Agent>,
    /// Help-desk operators. Each may disclose 200 keys per hour, about half of them in the final
    /// phase, so more operators mean more disclosed keys. 40 suit a two-minute run.
    pub help_desk: Vec<Operator>,
    /// The user who reads the audit log.
    pub auditor: Operator,
    /// The user who grants the roles.
    pub administrator: Operator,
    /// The user who approves the first administrator's pending changes.
    pub second_administrator: Operator,
    /// The devices that the administrators retire, mark and merge. They must not be in `agents`.
    pub life_cycle_agents: [Agent; 2],
    /// The devices that use network unlock. They must be in neither of the other lists.
    pub unlock_agents: [Agent; 3],
    /// The seed of all random choices.
    pub seed: u64,
    /// Number of clients, of which two thirds are agents. 24 is a good value.
    pub clients: u32,
    /// Maximum number of operations per second, over all clients.
    pub rate: u32,
    /// Expected duration of the run, over which disclosures are spread.
    pub expected: Duration,
    /// Records the history.
    pub recorder: Arc<Recorder>,
}
