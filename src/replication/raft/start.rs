//! How a node starts: from its data directory to a part of the consensus.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use holdfast_core::clock::SharedClock;
use holdfast_core::domain::NodeId;
use holdfast_core::fs::Fs;
use holdfast_state::StateVersion;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::adapter::consensus::{self, Consensus};
use super::adapter::log_store::LogStore;
use super::adapter::machine::StateMachine;
use super::adapter::network::Network;
use super::adapter::start::configure;
use super::addresses::AddressBook;
use super::api::{Identity, NodeOptions, StorageSizes};
use super::applied::AppliedState;
use super::barrier::Barrier;
use super::dial::{Dial, TlsDial};
use super::freezer::Freezer;
use super::guard;
use super::link::LeaderLink;
use super::node::{Inner, Node};
use super::peers::Peers;
use super::time::TimeGuard;
use crate::storage::addresses::Addresses;
use crate::storage::layout::{DataDir, ExpectedIdentity, LayoutError};
use crate::storage::recovery;
use crate::storage::snapshot::{SnapshotError, Snapshots};
use crate::storage::view::ViewOptions;
use crate::storage::wal::{Wal, WalError, WalOptions};

/// Most records of a view that a node checks after a crash before it serves. That takes a moment, and spares it a second start if they are damaged.
const CHECKED_FIRST: u64 = 250_000;

/// Why a node can't start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory is not usable.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The log is not usable.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The snapshots are not usable.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The view can be neither opened nor rebuilt.
    #[error(transparent)]
    Recovery(#[from] recovery::RecoveryError),
    /// The state can't be read.
    #[error(transparent)]
    State(#[from] holdfast_state::StoreError),
    /// The certificates for the peer port are not usable.
    #[error(transparent)]
    Tls(#[from] holdfast_core::tls::TlsError),
    /// I7: the node was a member and its log is gone.
    #[error(
        "node {0} was a member of the cluster, but its log is gone. It must not come back under this id: \
         it may have acknowledged entries that it no longer has. Remove it from the cluster, and add it again with an \
         empty data directory under a new id (docs/operations.md, \"Replace a node\")"
    )]
    LogLost(NodeId),
    /// Raft's times contradict each other.
    #[error("raft: {0}")]
    Times(String),
    /// Openraft did not start.
    #[error("the consensus did not start: {0}")]
    Raft(String),
}

/// A size in memory; no machine has more than it can address.
fn in_memory(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

fn storage_options(
    sizes: &StorageSizes,
    joined: bool,
    knows: StateVersion,
    simulated: bool,
) -> (WalOptions, ViewOptions) {
    let wal = WalOptions {
        segment_bytes: sizes.wal_segment_bytes,
        cache_bytes: in_memory(sizes.wal_cache_bytes),
        // I7: whoever has taken part has a log.
        must_exist: joined,
        cut_at_damage: false,
        inline: simulated,
    };
    let view = ViewOptions {
        overlay_bytes: in_memory(sizes.overlay_bytes),
        overlay_age: sizes.overlay_age,
        cache_bytes: sizes.view_cache_bytes,
        checked_first: CHECKED_FIRST,
        knows,
        ..ViewOptions::default()
    };
    (wal, view)
}

fn peers(
    identity: Identity,
    options: &NodeOptions,
    clock: &SharedClock,
    simulated: Option<Arc<dyn Dial>>,
) -> Result<Arc<Peers>, StartError> {
    let dial = match simulated {
        None => Arc::new(TlsDial::new(identity, &options.tls)?),
        Some(dial) => dial,
    };
    Ok(Arc::new(Peers::new(identity, dial, clock.clone())))
}

impl Node {
    /// Opens the data directory and starts to take part. A node with an empty directory waits to be made part of a
    /// cluster.
    ///
    /// # Errors
    /// If the data directory, the log, the snapshots or the certificates are not usable. Nothing is repaired silently.
    pub async fn start(
        fs: impl Into<Fs>,
        options: NodeOptions,
        clock: SharedClock,
    ) -> Result<Self, StartError> {
        Self::start_with(fs.into(), options, clock, None).await
    }

    /// The same within a simulation: the node reaches the others as `dial` does. Its log is written in turn, and its view is
    /// in memory, so that each start rebuilds it from snapshot and log.
    ///
    /// # Errors
    /// As [`Node::start`]; and on a thread that is no simulation's ([`holdfast_core::runtime`]).
    pub async fn start_simulated(
        fs: impl Into<Fs>,
        options: NodeOptions,
        clock: SharedClock,
        dial: Arc<dyn Dial>,
    ) -> Result<Self, StartError> {
        if !(cfg!(any(test, feature = "testing")) || holdfast_core::runtime::simulated()) {
            return Err(StartError::Raft("this is no simulation".to_owned()));
        }
        Self::start_with(fs.into(), options, clock, Some(dial)).await
    }

    async fn start_with(
        fs: Fs,
        options: NodeOptions,
        clock: SharedClock,
        simulated: Option<Arc<dyn Dial>>,
    ) -> Result<Self, StartError> {
        let expected = ExpectedIdentity { cluster: options.cluster, node: options.id };
        let freezer = Freezer::default();
        let fs = freezer.gate.before(fs);
        let data_dir = DataDir::open_or_create(fs.clone(), &options.data_dir, expected)?;
        let copied = data_dir.is_frozen().map_err(LayoutError::from)?;
        let incarnation = data_dir.identity().incarnation;
        let identity = Identity { cluster: options.cluster, id: options.id, incarnation };
        let joined = data_dir.joined().is_noted()?;
        let (wal_options, view_options) =
            storage_options(&options.sizes, joined, options.knows, simulated.is_some());
        let wal = match Wal::open(fs.clone(), &data_dir.wal(), wal_options) {
            Err(WalError::Gone { .. }) => return Err(StartError::LogLost(options.id)),
            opened => opened?,
        };
        if wal.vote().is_some() || wal.last().is_some() {
            data_dir.joined().note()?;
        }
        let snapshots = Arc::new(Snapshots::open(fs.clone(), &data_dir.snapshots())?);
        if let Some(newest) = snapshots.current() {
            newest.meta().version.check(options.knows)?;
        }
        let bounds = bounds_of(&wal);
        let view = match &simulated {
            None => recovery::open_view(&data_dir.view(), view_options, bounds, &snapshots),
            Some(_) => recovery::open_view_in_memory(view_options, bounds, &snapshots),
        };
        let view = Arc::new(view?);
        let (machine, applied) = StateMachine::open(view, snapshots.clone(), &wal, options.knows)?;
        let peers = peers(identity, &options, &clock, simulated)?;
        let network = Network::new(peers.clone());
        let config = configure(&options.times, &options.sizes).map_err(StartError::Times)?;
        let log = LogStore::new(wal.clone(), data_dir.joined());
        let raft = Consensus::start(options.id, config, network, log, machine);
        let raft = raft.await.map_err(StartError::Raft)?;
        raft.set_voting(!copied);
        introduce(&peers, &raft, &applied, data_dir.addresses()?);
        let time = TimeGuard::new(clock);
        let link = Arc::new(LeaderLink::new(raft, peers, wal, applied.clone(), time));
        let barrier = Barrier::start({
            let link = link.clone();
            move || {
                let link = link.clone();
                async move { link.read_index().await }
            }
        });
        let node = Self(Arc::new(Inner {
            identity,
            options,
            link,
            snapshots,
            applied,
            data_dir,
            failed: watch::Sender::new(None),
            elections: AtomicU64::new(0),
            draining: AtomicBool::new(false),
            divergence: Mutex::default(),
            suspicions: AtomicU32::new(0),
            started: Instant::now(),
            heard_ms: AtomicU64::new(0),
            barrier,
            unsealed: AtomicBool::new(false),
            freezer,
            copied: AtomicBool::new(copied),
        }));
        guard::start(&node);
        Ok(node)
    }
}

/// Tells those who speak with the other nodes what they have to know of this one.
fn introduce(
    peers: &Arc<Peers>,
    raft: &Consensus,
    applied: &Arc<AppliedState>,
    addresses: Addresses,
) {
    peers.tell_quorum_age(Box::new({
        let raft = raft.clone();
        move || consensus::quorum_age(&raft.now())
    }));
    peers.tell_denied(applied.clone());
    peers.tell_addresses(AddressBook::new(raft.news(), addresses));
    peers.tell_revert(Box::new({
        let (raft, peers) = (raft.clone(), Arc::downgrade(peers));
        move |member| {
            let (raft, peers) = (raft.clone(), peers.clone());
            tokio::spawn(async move {
                if raft.allow_revert(member).await
                    && let Some(peers) = peers.upgrade()
                {
                    peers.note_reverted(member);
                }
            });
        }
    }));
}

pub(super) fn bounds_of(wal: &Wal) -> recovery::LogBounds {
    recovery::LogBounds { purged: wal.purged(), last: wal.last(), committed: wal.committed() }
}
