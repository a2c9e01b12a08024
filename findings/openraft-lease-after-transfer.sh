#!/usr/bin/env bash
# A follower of openraft refuses its vote while heartbeats renew its leader's lease. A leadership transfer ends that lease. If the same leader then keeps sending
# heartbeats, do they renew the lease? No: the follower accepts them, but has no lease until the vote changes, and grants the next candidate its vote.
#
# Seen with openraft 0.10.2 (crates.io): one real follower, whose leader and candidate are played by the script.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "lease"
edition = "2024"
[dependencies]
openraft = "=0.10.2"
tokio = { version = "=1.48.0", features = ["macros", "rt"] }
[profile.dev]
debug = false
TOML
cat >src/main.rs <<'RUST'
use std::future::pending;
use std::io;
use std::sync::Arc;

use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::*;
use openraft::storage::*;
use openraft::type_config::alias::*;
use openraft::{Config, Raft, Vote};

openraft::declare_raft_types!(C: D = u8, R = (), Node = ());

/// The network and the storage of a follower that sends no requests and has no entries.
struct Empty;
type Data = std::io::Cursor<Vec<u8>>;

impl RaftNetworkFactory<C> for Empty {
    type Network = Empty;
    async fn new_client(&mut self, _: u64, _: &()) -> Empty { Empty }
}

impl RaftNetworkV2<C> for Empty {
    type SnapshotData = Data;
    async fn vote(&mut self, _: VoteRequest<C>, _: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> { pending().await }
    async fn append_entries(&mut self, _: AppendEntriesRequest<C>, _: RPCOption) -> Result<AppendResult<C>, RPCError<C>> { pending().await }
    async fn full_snapshot(&mut self, _: VoteOf<C>, _: SnapshotOf<C, Data>, _: impl Future<Output = ReplicationClosed> + Send + 'static, _: RPCOption)
        -> Result<SnapshotResponse<C>, StreamingError<C>> { pending().await }
}

impl RaftLogReader<C> for Empty {
    async fn try_get_log_entries<R: Send>(&mut self, _: R) -> io::Result<Vec<EntryOf<C>>> { Ok(vec![]) }
    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<C>>> { Ok(None) }
}

impl RaftLogStorage<C> for Empty {
    type LogReader = Empty;
    async fn get_log_state(&mut self) -> io::Result<LogState<C>> { Ok(LogState { last_purged_log_id: None, last_log_id: None }) }
    async fn get_log_reader(&mut self) -> Empty { Empty }
    async fn save_vote(&mut self, _: &VoteOf<C>) -> io::Result<()> { Ok(()) }
    async fn append<I: Send>(&mut self, _: I, _: IOFlushed<C>) -> io::Result<()> { pending().await }
    async fn truncate_after(&mut self, _: Option<LogIdOf<C>>) -> io::Result<()> { pending().await }
    async fn purge(&mut self, _: LogIdOf<C>) -> io::Result<()> { pending().await }
}

impl RaftStateMachine<C> for Empty {
    type SnapshotData = Data;
    type SnapshotBuilder = Empty;
    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>)> { Ok(Default::default()) }
    async fn apply<S: Send>(&mut self, _: S) -> io::Result<()> { pending().await }
    async fn get_snapshot_builder(&mut self) -> Empty { Empty }
    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<C>, _: Data) -> io::Result<()> { pending().await }
    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<C, Data>>> { Ok(None) }
}

impl RaftSnapshotBuilder<C> for Empty {
    type SnapshotData = Data;
    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<C, Data>> { pending().await }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    for transfer in [false, true] {
        let config = Config { election_timeout_min: 60_000, election_timeout_max: 120_000, ..Config::default() };
        let follower = Raft::new(2, Arc::new(config.validate().unwrap()), Empty, Empty, Empty).await.unwrap();
        let vote = Vote::new_committed(1, 1);
        let heartbeat = || follower.append_entries(AppendEntriesRequest { vote, prev_log_id: None, entries: vec![], leader_commit: None });
        heartbeat().await.unwrap().unwrap();
        if transfer {
            follower.handle_transfer_leader(TransferLeaderRequest::new(vote, 3, None)).await.unwrap().unwrap();
        }
        let accepted = heartbeat().await.unwrap().is_ok();
        let granted = follower.vote(VoteRequest::new(Vote::new(2, 4), None)).await.unwrap().vote_granted;
        println!("transfer: {transfer}; later heartbeat accepted: {accepted}; vote granted: {granted}");
    }
}
RUST
cargo run --quiet | tee seen
diff seen - <<'SEEN' || { echo "CHANGED: this is not what was seen before"; exit 1; }
transfer: false; later heartbeat accepted: true; vote granted: false
transfer: true; later heartbeat accepted: true; vote granted: true
SEEN
