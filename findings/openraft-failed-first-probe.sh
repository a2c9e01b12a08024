#!/usr/bin/env bash
# A new leader of openraft first sends each follower the end of its log. If that request fails in the network, is it sent again? No: the leader starts a binary search of
# its whole log, one round trip after another, although the follower has every entry and has reported no conflict. Nothing is committed meanwhile.
#
# Seen with openraft 0.10.2 (crates.io) and its defaults: one real node with 20,000 entries, whose only follower is played by its network and accepts everything.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "probe"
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
use std::ops::RangeBounds;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use openraft::entry::RaftEntry;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::*;
use openraft::storage::*;
use openraft::type_config::alias::*;
use openraft::{Config, Membership, Raft, Vote};

openraft::declare_raft_types!(C: D = u8, R = (), Node = ());

const LAST: u64 = 20_000;
static FAIL_NEXT: AtomicBool = AtomicBool::new(false);
static SENT: Mutex<Vec<usize>> = Mutex::new(Vec::new());

/// Node 2 wrote the log in term 1, and node 1 appends to it in term 2.
fn id(index: u64) -> LogIdOf<C> { if index > LAST { openraft::testing::log_id::<C>(2, 1, index) } else { openraft::testing::log_id::<C>(1, 2, index) } }

/// The network, and a storage whose blank entries are all applied.
struct Fixed;
type Data = std::io::Cursor<Vec<u8>>;

impl RaftNetworkFactory<C> for Fixed {
    type Network = Fixed;
    async fn new_client(&mut self, _: u64, _: &()) -> Fixed { Fixed }
}

impl RaftNetworkV2<C> for Fixed {
    type SnapshotData = Data;
    async fn vote(&mut self, request: VoteRequest<C>, _: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> { Ok(VoteResponse::new(request.vote, None, true)) }
    async fn append_entries(&mut self, request: AppendEntriesRequest<C>, _: RPCOption) -> Result<AppendResult<C>, RPCError<C>> {
        let Some(last) = request.entries.last() else { return Ok(Ok(request.prev_log_id)) };
        SENT.lock().unwrap().push(request.entries.len());
        if FAIL_NEXT.swap(false, SeqCst) { return Err(RPCError::Network(NetworkError::new(&io::Error::from(io::ErrorKind::TimedOut)))) }
        Ok(Ok(Some(last.log_id)))
    }
    async fn full_snapshot(&mut self, _: VoteOf<C>, _: SnapshotOf<C, Data>, _: impl Future<Output = ReplicationClosed> + Send + 'static, _: RPCOption)
        -> Result<SnapshotResponse<C>, StreamingError<C>> { pending().await }
}

impl RaftLogReader<C> for Fixed {
    async fn try_get_log_entries<R: RangeBounds<u64> + Send>(&mut self, range: R) -> io::Result<Vec<EntryOf<C>>> {
        Ok((0..=LAST + 1).filter(|index| range.contains(index)).map(|index| RaftEntry::new_blank(id(index))).collect())
    }
    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<C>>> { Ok(Some(Vote::new_committed(1, 2))) }
}

impl RaftLogStorage<C> for Fixed {
    type LogReader = Fixed;
    async fn get_log_state(&mut self) -> io::Result<LogState<C>> { Ok(LogState { last_purged_log_id: None, last_log_id: Some(id(LAST)) }) }
    async fn get_log_reader(&mut self) -> Fixed { Fixed }
    async fn save_vote(&mut self, _: &VoteOf<C>) -> io::Result<()> { Ok(()) }
    async fn append<I: Send>(&mut self, _: I, done: IOFlushed<C>) -> io::Result<()> { done.io_completed(Ok(())); Ok(()) }
    async fn truncate_after(&mut self, _: Option<LogIdOf<C>>) -> io::Result<()> { pending().await }
    async fn purge(&mut self, _: LogIdOf<C>) -> io::Result<()> { pending().await }
}

impl RaftStateMachine<C> for Fixed {
    type SnapshotData = Data;
    type SnapshotBuilder = Fixed;
    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>)> {
        Ok((Some(id(LAST)), StoredMembershipOf::<C>::new(Some(id(0)), Membership::new_with_defaults(vec![[1, 2].into()], []))))
    }
    async fn apply<S: Send>(&mut self, _: S) -> io::Result<()> { pending().await }
    async fn get_snapshot_builder(&mut self) -> Fixed { Fixed }
    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<C>, _: Data) -> io::Result<()> { pending().await }
    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<C, Data>>> { Ok(None) }
}

impl RaftSnapshotBuilder<C> for Fixed {
    type SnapshotData = Data;
    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<C, Data>> { pending().await }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    for fails in [false, true] {
        FAIL_NEXT.store(fails, SeqCst);
        let raft = Raft::new(1, Arc::new(Config::default().validate().unwrap()), Fixed, Fixed, Fixed).await.unwrap();
        let reached = |metrics: &openraft::RaftMetrics<C>| metrics.local_committed.is_some_and(|id| id.index > LAST);
        raft.wait(Some(std::time::Duration::from_secs(60))).metrics(reached, "the first commit").await.unwrap();
        let sent = std::mem::take(&mut *SENT.lock().unwrap());
        println!("first request fails: {fails}; requests: {}; entries: {}", sent.len(), sent.iter().sum::<usize>());
    }
}
RUST
cargo run --quiet | tee seen
diff seen - <<'SEEN' || { echo "CHANGED: this is not what was seen before"; exit 1; }
first request fails: false; requests: 1; entries: 1
first request fails: true; requests: 13; entries: 91
SEEN
