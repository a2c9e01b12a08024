//! Starts openraft.

use std::sync::Arc;
use std::time::Duration;

use holdfast_core::domain::NodeId;
use openraft::{Config, Raft, SnapshotPolicy};

use super::consensus::Consensus;
use super::log_store::LogStore;
use super::machine::StateMachine;
use super::network::Network;
use crate::raft::api::{RaftTimes, StorageSizes};

/// Most entries in one replication request.
const PAYLOAD_ENTRIES: u64 = 512;

/// Checks Raft's times, and makes openraft's configuration of them.
///
/// # Errors
/// If they contradict each other; for a person.
pub(crate) fn configure(times: &RaftTimes, sizes: &StorageSizes) -> Result<Arc<Config>, String> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: "holdfast".into(),
        heartbeat_interval: ms(times.heartbeat),
        election_timeout_min: ms(times.election_min),
        election_timeout_max: ms(times.election_max),
        install_snapshot_timeout: ms(times.snapshot_chunk),
        max_payload_entries: PAYLOAD_ENTRIES,
        // Snapshots are taken by size of the log, see `guard/snapshots.rs`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: sizes.wal_keep_entries,
        enable_pre_vote: Some(true),
        // A leader sends entries on before its own disk has them. Killed and started again, it may lack what a follower
        // holds; leading on in the same term it would give the same log id to another entry, which nobody can detect. So
        // whoever comes back stands for election like everybody else.
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    config.validate().map(Arc::new).map_err(|error| error.to_string())
}

impl Consensus {
    /// Starts to take part.
    ///
    /// # Errors
    /// If the log or the state can't be read; for a person.
    pub async fn start(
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
