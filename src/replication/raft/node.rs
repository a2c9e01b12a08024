//! A running node: what the layers above ask of it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_state::{Applied, Command, StateVersion, codec};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::api::{Identity, NodeOptions, RaftError, Refusal};
use super::applied::AppliedState;
use super::barrier::Barrier;
use super::freezer::Freezer;
use super::link::{LeaderLink, READ_DEADLINE};
use crate::storage::layout::DataDir;
use crate::storage::snapshot::Snapshots;
use crate::storage::view::View;

pub struct Inner {
    pub identity: Identity,
    pub options: NodeOptions,
    pub(crate) link: Arc<LeaderLink>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub applied: Arc<AppliedState>,
    /// Also holds its lock.
    pub data_dir: DataDir,
    pub failed: watch::Sender<Option<String>>,
    pub(crate) elections: AtomicU64,
    pub(crate) draining: AtomicBool,
    pub divergence: Mutex<Option<String>>,
    /// Why the leader is being looked after, counted; see `lost_leader.rs`.
    pub(crate) suspicions: AtomicU32,
    pub started: Instant,
    /// When a leader last had proof of a quorum, in milliseconds since the start; 0 for never.
    pub(crate) heard_ms: AtomicU64,
    pub barrier: Barrier,
    pub unsealed: AtomicBool,
    pub(crate) freezer: Freezer,
    /// Whether it started from a copy, and no leader has brought it up to date; see `guard/copied.rs`.
    pub copied: AtomicBool,
}

/// A node of the cluster. Cheap to clone.
pub struct Node(pub Arc<Inner>);

impl Clone for Node {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl Node {
    /// Who this node is towards the others.
    pub fn identity(&self) -> Identity {
        self.0.identity
    }

    /// The runtime that it was started on. What is said to the other nodes costs least there: no other thread has to be woken for it.
    pub fn runtime(&self) -> &tokio::runtime::Handle {
        &self.0.link.peers.runtime
    }

    /// Newest version of the state that the program knows.
    pub fn knows(&self) -> StateVersion {
        self.0.applied.knows
    }

    /// Waits until the node has failed for good by a local fault (disk, corruption); returns the cause for a person. The process must
    /// stop then.
    pub async fn failed(&self) -> String {
        let mut failed = self.0.failed.subscribe();
        // The sender lives as long as this node.
        match failed.wait_for(Option::is_some).await.map(|why| why.clone()) {
            Ok(Some(why)) => why,
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }

    /// Takes another certificate and CA towards the other nodes.
    pub fn renew(
        &self,
        authority: holdfast_core::crypto::Authority,
        certificate: holdfast_core::tls::Identity,
    ) {
        self.0.link.peers.renew(authority, certificate);
    }

    /// Proposes a command on any node, forwarding it to the leader at most once a try, and answers when it is committed
    /// and applied where it was proposed. Does not wait for the local apply.
    ///
    /// # Errors
    /// [`RaftError::OutcomeUnknown`] if it may still commit; any other error if nothing was proposed.
    pub async fn propose(&self, command: Command) -> Result<Applied, RaftError> {
        self.check_running()?;
        self.check_room()?;
        #[cfg(feature = "planted")]
        if let Some(applied) = super::foretold::answer(&self.0.link, &command).await {
            return Ok(applied);
        }
        self.0.link.propose(codec::encode_command(&command)).await
    }

    pub fn check_running(&self) -> Result<(), RaftError> {
        if let Some(why) = self.0.failed.borrow().as_ref() {
            return Err(RaftError::Stopped(why.clone()));
        }
        if self.0.draining.load(Ordering::Relaxed) {
            Err(RaftError::Refused(Refusal::Draining))
        } else if self.0.applied.was_removed(self.0.identity.id) {
            Err(RaftError::Refused(Refusal::NotMember))
        } else {
            Ok(())
        }
    }

    /// A node that takes no entries can't follow either, so whoever asks it is better served by another one.
    fn check_room(&self) -> Result<(), RaftError> {
        if self.0.link.disk_low() { Err(RaftError::Refused(Refusal::DiskLow)) } else { Ok(()) }
    }

    /// Waits until the local state has applied `index`.
    ///
    /// # Errors
    /// [`RaftError::NoLeader`] if that takes longer than `deadline`.
    pub async fn wait_applied(&self, index: u64, deadline: Duration) -> Result<(), RaftError> {
        let mut applied = self.0.applied.subscribe();
        let reached = applied.wait_for(|applied| applied.is_some_and(|applied| applied >= index));
        match tokio::time::timeout(deadline, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(RaftError::Stopped("nothing is applied any more".into())),
            Err(_) => Err(RaftError::NoLeader),
        }
    }

    /// Tells when the local state has applied more, and up to which index.
    pub fn applied_news(&self) -> watch::Receiver<Option<u64>> {
        self.0.applied.subscribe()
    }

    /// Makes the next local read linearizable (ReadIndex); returns the local applied index.
    ///
    /// # Errors
    /// If no quorum answers.
    pub async fn read_barrier(&self) -> Result<u64, RaftError> {
        let read = self.0.barrier.read_index().await?;
        if self.0.applied.index() < Some(read.index) {
            self.check_room()?;
        }
        let mut stands_still = self.0.link.stands_still.subscribe();
        tokio::select! {
            biased;
            applied = self.wait_applied(read.index, READ_DEADLINE) => applied?,
            // Nothing is applied while the disk hangs: another server answers sooner.
            Ok(_) = stands_still.wait_for(|stands| *stands) => return Err(RaftError::NoLeader),
        }
        Ok(self.0.applied.index().unwrap_or(0))
    }

    /// Whether this node leads, as far as it knows.
    pub fn leads(&self) -> bool {
        self.0.link.raft.is_leader()
    }

    /// The applied state.
    pub fn view(&self) -> &View {
        &self.0.applied.view
    }

    /// Whether the node is, or was, a member of a cluster.
    pub fn initialized(&self) -> bool {
        self.0.link.initialized()
    }

    /// Entries of the deny-list as it is applied here, and how often it was changed. Costs no read of the view.
    pub fn denials(&self) -> (u64, u64) {
        self.0.applied.denials()
    }

    /// Tells the other members, in status reports, whether this node can open keys.
    pub fn set_unsealed(&self, unsealed: bool) {
        self.0.unsealed.store(unsealed, Ordering::Relaxed);
    }

    /// The node can't go on; the first reason counts, and that of the log before all.
    pub fn fail(&self, why: &str) {
        let storage = self.0.link.wal.failure().map(|error| error.to_string());
        self.0.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert_with(|| storage.unwrap_or_else(|| why.to_owned()));
            first
        });
    }

    /// Whether the node has failed or is shutting down.
    pub fn ending(&self) -> bool {
        self.0.failed.borrow().is_some() || self.0.draining.load(Ordering::Relaxed)
    }
}
