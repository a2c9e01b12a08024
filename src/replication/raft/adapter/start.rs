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
use crate::raft::reads::contact::QUORUM_FRESHNESS_WINDOW;

/// Maximum number of entries in one replication request.
const MAX_PAYLOAD_ENTRIES: u64 = 512;

/// Validates the Raft timing settings and builds openraft's configuration.
pub(crate) fn configure(times: &RaftTimeouts, sizes: &StorageSizes) -> Result<Arc<Config>, String> {
    let to_millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);

    // Openraft uses its maximum election timeout as the leader's lease. A leader accepts writes
    // only while it has the lease, so the lease must outlast two round trips between sites. Apart
    // from that, openraft's election timeouts only limit the duration of a leadership transfer.
    let lease = times.election_max.max(QUORUM_FRESHNESS_WINDOW);
    let config = Config {
        cluster_name: "holdfast".into(),
        heartbeat_interval: to_millis(times.heartbeat),
        election_timeout_min: to_millis(times.election_min.max(lease * 3 / 4)),
        election_timeout_max: to_millis(lease),
        // The timers are in `guard/heartbeat.rs` and `guard/election.rs`.
        enable_tick: false,
        enable_elect: false,
        max_payload_entries: MAX_PAYLOAD_ENTRIES,
        // Snapshots are triggered by log size; see `guard/snapshots.rs`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: sizes.wal_keep_entries,
        enable_pre_vote: Some(true),
        // If this were enabled, a restarted leader would campaign immediately and without a
        // pre-vote, even if it runs on a disk copy and must not vote.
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
        let raft = Raft::new(id.get(), config, network, log, machine)
            .await
            .map_err(|error| error.to_string())?;
        Ok(Self::new(raft))
    }
}
