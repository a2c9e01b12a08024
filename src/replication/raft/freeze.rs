//! Freezes a node, so that an external tool can copy its disk.
//!
//! Nothing in the data directory changes during a freeze. The node leaves a freeze marker there,
//! which becomes part of the copy. A node that starts with the marker may lack entries that it had
//! acknowledged, and cannot vote until it has caught up with a leader (`guard/disk_copy.rs`).

use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use holdfast_core::clock::SharedClock;
use holdfast_core::fs::StdFs;
use holdfast_proto::peer::v1 as pb;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Request;

use super::adapter::consensus::stopped;
use super::api::{Identity, Member, NodeOptions, RaftError};
use super::dial::TlsDial;
use super::freezer::Freeze;
use super::membership::Change;
use super::node::Node;
use super::peers::{ConnectionClass, Peers};
use super::start::StartError;
use crate::storage::layout::{DataDir, ExpectedIdentity};

/// Maximum duration of a freeze, regardless of the requested duration.
pub const MAX_FREEZE_DURATION: Duration = Duration::from_secs(600);
/// Timeout for all disk writes to stop at the start of a freeze.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(20);

/// Guard held by the owner of the current freeze. The freeze ends when the guard is dropped, even
/// if the caller was cancelled.
struct FreezeGuard {
    node: Node,
    _ends: watch::Sender<()>,
}

impl Drop for FreezeGuard {
    fn drop(&mut self) {
        *self.node.0.freezer.freeze.lock() = None;
    }
}

impl Node {
    /// Transfers leadership, flushes everything to disk, and freezes the node for up to `at_most`.
    /// The other voters must be able to form a quorum without this node.
    ///
    /// # Errors
    /// Fails if they cannot, or if the node is already frozen. Nothing has changed in that case.
    pub async fn freeze(&self, at_most: Duration) -> Result<(), RaftError> {
        self.check_running()?;
        self.check_quorum_without_self().await?;
        let at_most = at_most.min(MAX_FREEZE_DURATION);
        let ((thaw, thawed), (ends, over)) = (channel(), watch::channel(()));
        {
            let mut freeze = self.0.freezer.freeze.lock();
            if freeze.is_some() {
                return Err(RaftError::Membership("this server is frozen already".into()));
            }
            *freeze = Some(Freeze { thaw: Some(thaw), over });
        }
        let done = self
            .start_freeze(at_most, thawed, FreezeGuard { node: self.clone(), _ends: ends })
            .await;
        if done.is_err() {
            self.signal_thaw();
        }
        done
    }

    async fn start_freeze(
        &self,
        at_most: Duration,
        thawed: Receiver<()>,
        guard: FreezeGuard,
    ) -> Result<(), RaftError> {
        if self.0.link.raft.is_leader()
            && let Err(error) = self.0.link.change_here(Change::Transfer(None)).await
        {
            // Continue anyway: the other nodes elect a leader while this node is unresponsive.
            tracing::warn!(%error, event = "freeze.transfer_failed", "transferring leadership before the freeze failed");
        }
        let (quiesced, quiesced_rx) = tokio::sync::oneshot::channel();
        let thread = std::thread::Builder::new().name("freeze".to_owned());
        let holding = thread.spawn(move || guard.node.run_freeze(at_most, &thawed, quiesced));
        holding.map_err(stopped)?;
        match tokio::time::timeout(QUIESCE_TIMEOUT, quiesced_rx).await {
            Ok(Ok(held)) => held,
            Ok(Err(_)) => Err(RaftError::Membership("the freeze was interrupted".into())),
            Err(_) => {
                Err(RaftError::Membership("timed out waiting for disk writes to stop".into()))
            }
        }
    }

    /// Ends the freeze and waits until the node writes again. Returns false if the node was not
    /// frozen.
    pub async fn thaw(&self) -> bool {
        let Some(mut over) = self.signal_thaw() else { return false };
        // No value is ever sent: the wait ends when the sender is dropped.
        drop(over.changed().await);
        true
    }

    fn signal_thaw(&self) -> Option<watch::Receiver<()>> {
        let mut freeze = self.0.freezer.freeze.lock();
        let freeze = freeze.as_mut()?;
        freeze.thaw = None;
        Some(freeze.over.clone())
    }

    fn run_freeze(
        &self,
        at_most: Duration,
        thawed: &Receiver<()>,
        quiesced: tokio::sync::oneshot::Sender<Result<(), RaftError>>,
    ) {
        let (view, data_dir) = (&self.0.applied.state_store, &self.0.data_dir);
        let last = self.0.link.wal.last().map_or(0, |last| last.index);
        let (begun, now) = (Instant::now(), self.0.link.time.now());
        let noted = data_dir.mark_frozen(now, last, at_most);
        if let Err(error) = noted.map_err(stopped).and_then(|()| view.flush().map_err(stopped)) {
            // Sending fails only if the caller has stopped waiting.
            drop(quiesced.send(Err(error)));
        } else {
            let (_engine, _files) = (view.pause_writer(), self.0.freezer.write_barrier.close());
            tracing::info!(at_most = at_most.as_secs(), "frozen: nothing is written to the disk");
            // If the caller has gone away, do not wait for it to end the freeze.
            let delivered = quiesced.send(Ok(())).is_ok();
            if delivered
                && thawed.recv_timeout(at_most) == Err(std::sync::mpsc::RecvTimeoutError::Timeout)
            {
                tracing::warn!(
                    seconds = at_most.as_secs(),
                    event = "freeze.timed_out",
                    "the freeze timed out; thawing automatically"
                );
            }
        }
        match data_dir.clear_frozen_marker() {
            Ok(()) => tracing::info!(seconds = begun.elapsed().as_secs(), "thawed"),
            Err(error) => {
                tracing::error!(%error, event = "freeze.marker_removal_failed", "failed to remove the freeze marker; the next start will wait for a leader");
            }
        }
    }

    /// Fails if the cluster would lose its quorum without this node.
    async fn check_quorum_without_self(&self) -> Result<(), RaftError> {
        let voters = self.statuses(true).await.members.into_iter().filter(|member| member.voter);
        let own = self.0.identity.id;
        let (answers, all) = voters.fold((0, 0), |(answers, all), member| {
            let writes = member.report.is_ok_and(|report| !report.frozen);
            let answers = answers + usize::from(member.member.id != own && writes);
            (answers, all + 1)
        });
        if all <= 1 || answers > all / 2 {
            return Ok(());
        }
        let what = format!(
            "only {answers} of the other {} servers write at the moment: the cluster would stop while this one is frozen",
            all - 1
        );
        Err(RaftError::Membership(what))
    }
}

/// Asks the local server with these options to freeze for up to `at_most`, or to thaw if `at_most`
/// is `None`. Returns whether the server was frozen before the call.
pub async fn request_local_freeze(
    options: &NodeOptions,
    address: String,
    clock: SharedClock,
    at_most: Option<Duration>,
) -> Result<bool, FreezeError> {
    let expected = ExpectedIdentity { cluster: options.cluster, node: options.id };
    let directory = DataDir::identity_of(&StdFs.into(), &options.data_dir, expected)?;
    let incarnation = directory.incarnation;
    let identity = Identity { cluster: options.cluster, id: options.id, incarnation };
    let dial = TlsDial::new(identity, &options.tls).map_err(StartError::from)?;
    let peers = Peers::new(identity, std::sync::Arc::new(dial), clock);
    let own = Member {
        id: options.id,
        peer_address: address,
        client_address: String::new(),
        incarnation,
    };
    let mut client = peers.client(&own, ConnectionClass::Control)?;
    let at_most_ms = encode_duration(at_most);
    let answer = client.freeze(Request::new(pb::FreezeRequest { at_most_ms })).await;
    let answer = answer.map_err(|status| FreezeError::Refused(status.message().to_owned()))?;
    Ok(answer.into_inner().was_frozen)
}

/// Returns the `at_most_ms` field of a freeze request. 0 means thaw (`None`), so a duration is
/// encoded as at least 1 ms.
fn encode_duration(at_most: Option<Duration>) -> u64 {
    at_most.map_or(0, |at_most| u64::try_from(at_most.as_millis()).unwrap_or(u64::MAX).max(1))
}

/// The reason why a server could not be frozen or thawed.
#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    /// The server's data directory or certificates cannot be read.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The call to the server could not be made.
    #[error(transparent)]
    Call(#[from] RaftError),
    /// The server refused the request or did not respond.
    #[error("{0}")]
    Refused(String),
}

impl From<crate::storage::layout::LayoutError> for FreezeError {
    fn from(error: crate::storage::layout::LayoutError) -> Self {
        Self::Start(error.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_thaw_is_encoded_as_zero() {
        assert_eq!(encode_duration(None), 0);
        assert_eq!(encode_duration(Some(Duration::ZERO)), 1);
        assert_eq!(encode_duration(Some(Duration::from_micros(999))), 1);
        assert_eq!(encode_duration(Some(Duration::from_secs(60))), 60_000);
        assert_eq!(encode_duration(Some(Duration::MAX)), u64::MAX);
    }
}
