//! Starts openraft.

use std::sync::Arc;
use std::time::Duration;

use holdfast_core::domain::NodeId;
use openraft::{Config, Raft, SnapshotPolicy};

use super::consensus::Consensus;
use super::log_store::LogStore;
use super::machine::StateMachine;
use super::network::Network;
use crate::raft::api::{RaftTimeouts, StorageSizes};

/// Maximum number of entries in one replication request.
const MAX_PAYLOAD_ENTRIES: u64 = 512;

/// Validates the Raft timing settings and builds openraft's configuration.
pub(crate) fn configure(times: &RaftTimeouts, sizes: &StorageSizes) -> Result<Arc<Config>, String> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: "holdfast".into(),
        heartbeat_interval: ms(times.heartbeat),
        election_timeout_min: ms(times.election_min),
        election_timeout_max: ms(times.election_max),
        max_payload_entries: MAX_PAYLOAD_ENTRIES,
        // Snapshots are triggered by log size; see `guard/snapshots.rs`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: sizes.wal_keep_entries,
        enable_pre_vote: Some(true),
        // A leader replicates entries before they are on its own disk. After a crash and restart it
        // may lack entries that a follower holds. If it resumed leadership in the same term, it
        // would assign the same log id to a different entry, which cannot be detected. A restarted
        // leader must therefore win an election like any other node.
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    config.validate().map(Arc::new).map_err(|error| error.to_string())
}

impl Consensus {
    /// Starts this node's openraft instance and returns a handle to it.
    pub(crate) async fn start(
        id: NodeId,
        config: Arc<Config>,
        network: Network,
        log: LogStore,
        machine: StateMachine,
    ) -> Result<Self, String> {
        let raft = Raft::new(id.get(), config, network, log, machine).await;
        let raft = raft.map_err(|error| error.to_string())?;
        Ok(Self::new(raft))
    }
}
