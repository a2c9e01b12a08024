//! Openraft's state machine over ours: applies committed entries to the view and makes snapshots of it.
//!
//! Keeps I2: nothing is applied before the log holds it on this node's own disk.

use std::io;
use std::sync::Arc;

use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use holdfast_core::domain::NodeId;
use holdfast_core::planted::{self, Plant};
use holdfast_state::{Machine, StateVersion};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::type_config::alias::SnapshotOf;
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::log_store::entry_from_log;
use super::types::{
    Entry, LogId, Response, SnapshotMeta, StoredMembership, TypeConfig, log_id, position,
};
use super::wire::{decode_stored_membership, encode_stored_membership};
use crate::raft::applied::{self, AppliedState};
use crate::storage::snapshot::{SnapshotFile, Snapshots};
use crate::storage::view::View;
use crate::storage::wal::{LogEntry, Wal};

/// Most entries that are applied in one commit. Bounds the time that one step keeps a thread.
const APPLY_BATCH: usize = 256;
/// Most entries, and most bytes of them, that the thread of the consensus applies itself. More may have to read so much from the disk that
/// heartbeats would be late, and they pay for waking another thread.
const INLINE_ENTRIES: usize = 8;
const INLINE_BYTES: usize = 4096;

/// Applies entries, one batch after another.
pub(crate) struct StateMachine {
    /// Nobody waits for the lock: it lends the machine to another thread.
    machine: Arc<Mutex<Machine<View>>>,
    applied: Arc<AppliedState>,
    snapshots: Arc<Snapshots>,
    durable: watch::Receiver<Option<u64>>,
    wal: Wal,
}

impl StateMachine {
    pub fn open(
        view: Arc<View>,
        snapshots: Arc<Snapshots>,
        wal: &Wal,
        knows: StateVersion,
    ) -> Result<(Self, Arc<AppliedState>), holdfast_state::StoreError> {
        let machine = Machine::open(view.clone())?.knowing(knows);
        let applied = Arc::new(AppliedState::new(view, knows, machine.heads().clone()));
        let durable = wal.subscribe_durable();
        let (machine, wal) = (Arc::new(Mutex::new(machine)), wal.clone());
        Ok((Self { machine, applied: applied.clone(), snapshots, durable, wal }, applied))
    }

    async fn apply_batch(&mut self, batch: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let Some((last, _)) = batch.last() else { return Ok(()) };
        let last = last.log_id.index;
        // I2: openraft may ask for entries that a majority holds and this node's disk does not yet.
        self.durable
            .wait_for(|durable| {
                durable.is_some_and(|durable| durable >= last) || planted::is(Plant::ApplyBeforeLog)
            })
            .await
            .map_err(|_| io::Error::other("the log has stopped"))?;
        self.make_room().await?;
        let mut responders = Vec::with_capacity(batch.len());
        let entries: Vec<_> = batch
            .into_iter()
            .map(|(entry, responder)| {
                let at = position(&entry.log_id);
                responders.push(responder);
                (at, state_entry(entry))
            })
            .collect();
        let is_small = is_small(&entries) && !self.applied.view.is_in_doubt();
        let (machine, applied) = (self.machine.clone(), self.applied.clone());
        let is_awaited = responders.iter().any(Option::is_some);
        let apply = move || {
            let mut machine = machine.lock();
            let outcomes = match is_awaited {
                true => machine.apply(entries),
                false => machine.follow(entries).map(|()| Vec::new()),
            };
            outcomes.inspect(|_| applied.publish(machine.heads()))
        };
        let outcomes = match is_small {
            true => apply(),
            false => holdfast_core::runtime::blocking(apply).await.map_err(io::Error::other)?,
        };
        let mut outcomes = outcomes.map_err(io::Error::other)?.into_iter();
        for responder in responders {
            let outcome = outcomes.next();
            if let Some(responder) = responder {
                responder.send(Response(outcome));
            }
        }
        Ok(())
    }

    /// Waits, off the async threads, while too much is applied and not yet in the engine (I3).
    async fn make_room(&self) -> io::Result<()> {
        if self.applied.view.has_room() {
            return Ok(());
        }
        let view = self.applied.view.clone();
        holdfast_core::runtime::blocking(move || view.wait_for_room())
            .await
            .map_err(io::Error::other)?
            .map_err(io::Error::other)
    }
}

fn is_small(entries: &[(holdfast_state::Position, holdfast_state::Entry)]) -> bool {
    let bytes = entries.iter().map(|(_, entry)| match entry {
        holdfast_state::Entry::Command(command) => command.len(),
        holdfast_state::Entry::Blank | holdfast_state::Entry::Membership { .. } => 0,
    });
    entries.len() <= INLINE_ENTRIES && bytes.sum::<usize>() <= INLINE_BYTES
}

/// A batch ends at the indexes whose digests are kept (I4), so that all nodes see the state there.
fn ends_batch(batch: &[EntryResponder<TypeConfig>]) -> bool {
    batch.last().is_some_and(|(entry, _)| entry.log_id.index.is_multiple_of(applied::EVERY))
}

fn state_entry(entry: Entry) -> holdfast_state::Entry {
    match entry.payload {
        EntryPayload::Blank => holdfast_state::Entry::Blank,
        EntryPayload::Normal(command) => holdfast_state::Entry::Command(command.0),
        EntryPayload::Membership(membership) => {
            let members = membership.nodes().map(|(id, _)| NodeId::new(*id)).collect();
            let stored = StoredMembership::new(Some(entry.log_id), membership);
            holdfast_state::Entry::Membership { bytes: encode_stored_membership(&stored), members }
        }
    }
}

/// An entry of the log, for a state that is made without the consensus.
pub(crate) fn from_log(
    entry: LogEntry,
) -> io::Result<(holdfast_state::Position, holdfast_state::Entry)> {
    let entry = entry_from_log(entry)?;
    Ok((position(&entry.log_id), state_entry(entry)))
}

fn raft_meta(
    last: Option<holdfast_state::Position>,
    membership: &[u8],
) -> io::Result<SnapshotMeta> {
    let last_membership = decode_stored_membership(membership).map_err(io::Error::other)?;
    Ok(SnapshotMeta { last_log_id: last.map(log_id), last_membership })
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let heads = self.applied.heads();
        let membership = decode_stored_membership(&heads.membership).map_err(io::Error::other)?;
        Ok((heads.position.map(log_id), membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(first) = entries.try_next().await? {
            let mut batch = vec![first];
            while batch.len() < APPLY_BATCH && !ends_batch(&batch) {
                match entries.next().now_or_never().flatten() {
                    Some(entry) => batch.push(entry?),
                    None => break,
                }
            }
            self.apply_batch(batch).await?;
        }
        Ok(())
    }

    /// Openraft takes a failed build for the end of the node. So snapshots are built beside it (`snapshots.rs`), and it
    /// is only handed what is there already, or told that there is nothing. It must have one when it starts with a log
    /// that was purged and no snapshot.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        // One that came from the leader is there before it is installed, and openraft would look in its log for where that ends.
        let applied = self.applied.index();
        let reached = |file: &SnapshotFile| file.meta().last.map(|last| last.index) <= applied;
        match self.snapshots.all().into_iter().find(reached) {
            Some(file) if !force => Some(SnapshotBuilder::Ready(file)),
            None if !force => None,
            _ => Some(self.get_snapshot_builder().await),
        }
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder::Build(self.applied.view.clone(), self.snapshots.clone())
    }

    /// The file was read back and checked in full when it had come (`peer.rs`): one that is damaged on the way is refused there,
    /// and the sender looks at its own and sends another. What fails here is this node's disk or view, and openraft does
    /// the right thing with that: the node stops. The old view stays until the new one is whole.
    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        let (view, snapshots) = (self.applied.view.clone(), self.snapshots.clone());
        let bytes = snapshot.bytes();
        holdfast_core::runtime::blocking(move || snapshots.install(&snapshot, &view))
            .await
            .map_err(io::Error::other)?
            .map_err(io::Error::other)?;
        let machine = Machine::open(self.applied.view.clone()).map_err(io::Error::other)?;
        self.applied.publish(machine.heads());
        *self.machine.lock() = machine.knowing(self.applied.knows);
        let index = self.applied.index().unwrap_or(0);
        tracing::info!(index, bytes, "snapshot installed");
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<TypeConfig, SnapshotFile>>, io::Error> {
        if let Some(file) = self.snapshots.current() {
            let meta = raft_meta(file.meta().last, &file.meta().membership)?;
            return Ok(Some(openraft::storage::Snapshot { meta, snapshot: file }));
        }
        // All that there were are damaged. What was purged from the log can reach a member by a snapshot only.
        if self.wal.purged().is_none() {
            return Ok(None);
        }
        tracing::warn!("no intact snapshot is left; taking a new one");
        self.get_snapshot_builder().await.build_snapshot().await.map(Some)
    }
}

/// Gives openraft a snapshot.
pub(crate) enum SnapshotBuilder {
    /// One that is published.
    Ready(SnapshotFile),
    /// One that is made while writes go on.
    Build(Arc<View>, Arc<Snapshots>),
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<TypeConfig, SnapshotFile>, io::Error> {
        let file = match self {
            Self::Ready(file) => file.clone(),
            Self::Build(view, snapshots) => {
                let (view, snapshots) = (view.clone(), snapshots.clone());
                holdfast_core::runtime::blocking(move || snapshots.build(&view))
                    .await
                    .map_err(io::Error::other)?
                    .map_err(io::Error::other)?
            }
        };
        let meta = raft_meta(file.meta().last, &file.meta().membership)?;
        Ok(openraft::storage::Snapshot { meta, snapshot: file })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_consensus_applies_eight_entries_and_four_kib_itself_and_no_more() {
        let is_inline = |(entries, bytes)| {
            let command = holdfast_state::Entry::Command(vec![0; bytes].into());
            is_small(&vec![(holdfast_state::Position { term: 1, index: 1 }, command); entries])
        };
        assert_eq!([(8, 512), (8, 513), (9, 1)].map(is_inline), [true, false, false]);
    }
}
