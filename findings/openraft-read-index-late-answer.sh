#!/usr/bin/env bash
# Does `ReadPolicy::ReadIndex` of openraft wait for a quorum to answer something that was sent after the read began? Not where `stream_append` is pipelined. When the commit index
# moves, each follower is sent a request without entries. Answers are matched to requests by log id, which is the same for that request and the one before; so a late answer to
# the entries counts as an answer to both, and confirms the read. Here nothing that is sent after the read began is ever answered.
#
# Seen with openraft 0.10.0-alpha.37 (crates.io): one real node, whose two followers are played by its network.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "late"
edition = "2024"
[dependencies]
openraft = "=0.10.0-alpha.37"
openraft-memstore = "=0.10.0-alpha.37"
futures = "=0.3.31"
tokio = { version = "=1.48.0", features = ["full"] }
[profile.dev]
debug = false
TOML
cat >src/main.rs <<'RUST'
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use futures::future::{BoxFuture, pending};
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::*;
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{Config, Raft, ReadPolicy};
use openraft_memstore::{ClientRequest, IntoMemClientRequest, TypeConfig as C};
use tokio::sync::Notify;

/// Once `cut`, entries are still answered, when `late` says so. Nothing else is.
#[derive(Default)]
struct Wire { cut: AtomicBool, late: [Notify; 4] }
struct Link(Arc<Wire>, usize);
type Data = std::io::Cursor<Vec<u8>>;

impl RaftNetworkFactory<C> for Link {
    type Network = Link;
    async fn new_client(&mut self, to: u64, _: &()) -> Link { Link(self.0.clone(), to as usize) }
}

impl RaftNetworkV2<C> for Link {
    type SnapshotData = Data;
    async fn vote(&mut self, asked: VoteRequest<C>, _: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> {
        Ok(VoteResponse::new(asked.vote, None, true))
    }
    fn stream_append<'s, S>(&'s mut self, requests: S, _: RPCOption) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<C>, RPCError<C>>>, RPCError<C>>>
    where S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin + 'static {
        let (wire, to) = (self.0.clone(), self.1);
        let answers = requests.map(move |request| {
            let (wire, cut) = (wire.clone(), wire.cut.load(SeqCst));
            async move {
                if cut && request.entries.is_empty() { pending::<()>().await }
                if cut { wire.late[to].notified().await }
                Ok(Ok(request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)))
            }
        });
        std::future::ready(Ok(answers.buffered(8).boxed())).boxed()
    }
    async fn append_entries(&mut self, _: AppendEntriesRequest<C>, _: RPCOption) -> Result<AppendEntriesResponse<C>, RPCError<C>> { pending().await }
    async fn full_snapshot(&mut self, _: VoteOf<C>, _: SnapshotOf<C, Data>, _: impl Future<Output = ReplicationClosed> + Send + 'static, _: RPCOption)
        -> Result<SnapshotResponse<C>, StreamingError<C>> { pending().await }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let pause = || tokio::time::sleep(Duration::from_millis(100));
    for late in [&[][..], &[2], &[2, 3]] {
        let (wire, (log, machine)) = (Arc::new(Wire::default()), openraft_memstore::new_mem_store());
        let config = Config { heartbeat_interval: 200, election_timeout_min: 1000, election_timeout_max: 2000, ..Config::default() };
        let raft = Raft::new(1, Arc::new(config.validate().unwrap()), Link(wire.clone(), 0), log, machine).await.unwrap();
        raft.initialize(BTreeSet::from([1, 2, 3])).await.unwrap();
        raft.wait(None).applied_index(Some(1), "leads").await.unwrap();
        pause().await;
        wire.cut.store(true, SeqCst);
        let (writer, reader) = (raft.clone(), raft.clone());
        tokio::spawn(async move { writer.client_write(ClientRequest::make_request("a", 1)).await });
        pause().await;
        let read = tokio::spawn(async move { reader.get_read_log_id(ReadPolicy::ReadIndex).await });
        for follower in late {
            pause().await;
            wire.late[*follower].notify_one();
        }
        println!("late answers from {late:?}: the read is {}", if read.await.unwrap().is_ok() { "confirmed" } else { "refused" });
    }
}
RUST
cargo run --quiet | tee seen
diff seen - <<'SEEN' || { echo "CHANGED: this is not what was seen before"; exit 1; }
late answers from []: the read is refused
late answers from [2]: the read is refused
late answers from [2, 3]: the read is confirmed
SEEN
