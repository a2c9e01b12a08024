//! A node holds still, so that a tool which knows nothing of it can copy its disk.
//!
//! Nothing in the data directory changes meanwhile. The mark that the node leaves there goes into the copy: whoever starts with it may have
//! acknowledged entries that it lacks, and has no vote until a leader has brought it up to date (`guard/copied.rs`).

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
use super::peers::{Lane, Peers};
use super::start::StartError;
use crate::storage::layout::{DataDir, ExpectedIdentity};

/// Longest time that a node holds still, whatever it is asked for.
pub const LONGEST_FREEZE: Duration = Duration::from_secs(600);
/// How long it may take until nothing is written any more.
const STILL_WITHIN: Duration = Duration::from_secs(20);

/// Whoever has it is the one that holds the node still. The freeze is over when it is dropped, also by a caller who has gone.
struct Turn {
    node: Node,
    _ends: watch::Sender<()>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        *self.node.0.freezer.freeze.lock() = None;
    }
}

impl Node {
    /// Brings everything to disk, hands leadership on, and holds still for at most that long. The others have to be able to go on alone.
    ///
    /// # Errors
    /// If they are not, or the node is frozen already. Then nothing has changed.
    pub async fn freeze(&self, at_most: Duration) -> Result<(), RaftError> {
        self.check_running()?;
        self.check_others().await?;
        let at_most = at_most.min(LONGEST_FREEZE);
        let ((thaw, thawed), (ends, over)) = (channel(), watch::channel(()));
        {
            let mut freeze = self.0.freezer.freeze.lock();
            if freeze.is_some() {
                return Err(RaftError::Membership("this server is frozen already".into()));
            }
            *freeze = Some(Freeze { thaw: Some(thaw), over });
        }
        let done = self.hold(at_most, thawed, Turn { node: self.clone(), _ends: ends }).await;
        if done.is_err() {
            self.let_go();
        }
        done
    }

    async fn hold(
        &self,
        at_most: Duration,
        thawed: Receiver<()>,
        turn: Turn,
    ) -> Result<(), RaftError> {
        if self.0.link.raft.is_leader()
            && let Err(error) = self.0.link.change_here(Change::Transfer(None)).await
        {
            // Others elect a leader while this one is silent.
            tracing::warn!(%error, "transferring leadership before the freeze failed");
        }
        let (still, is_still) = tokio::sync::oneshot::channel();
        let thread = std::thread::Builder::new().name("freeze".to_owned());
        let holding = thread.spawn(move || turn.node.hold_still(at_most, &thawed, still));
        holding.map_err(stopped)?;
        match tokio::time::timeout(STILL_WITHIN, is_still).await {
            Ok(Ok(held)) => held,
            Ok(Err(_)) => Err(RaftError::Membership("holding still was interrupted".into())),
            Err(_) => Err(RaftError::Membership("the disk does not come to rest".into())),
        }
    }

    /// Ends the freeze, and waits until the node writes again. False if there was none.
    pub async fn thaw(&self) -> bool {
        let Some(mut over) = self.let_go() else { return false };
        // Nothing is ever sent: it ends when the other end is dropped.
        drop(over.changed().await);
        true
    }

    fn let_go(&self) -> Option<watch::Receiver<()>> {
        let mut freeze = self.0.freezer.freeze.lock();
        let freeze = freeze.as_mut()?;
        freeze.thaw = None;
        Some(freeze.over.clone())
    }

    fn hold_still(
        &self,
        at_most: Duration,
        thawed: &Receiver<()>,
        still: tokio::sync::oneshot::Sender<Result<(), RaftError>>,
    ) {
        let (view, data_dir) = (&self.0.applied.view, &self.0.data_dir);
        let last = self.0.link.wal.last().map_or(0, |last| last.index);
        let (begun, now) = (Instant::now(), self.0.link.time.now());
        let noted = data_dir.note_frozen(now, last, at_most);
        if let Err(error) = noted.map_err(stopped).and_then(|()| view.flush().map_err(stopped)) {
            // Whoever asked has gone if nobody hears it.
            drop(still.send(Err(error)));
        } else {
            let (_engine, _files) = (view.hold(), self.0.freezer.gate.close());
            tracing::info!(at_most = at_most.as_secs(), "frozen: nothing is written to the disk");
            // Nobody has to be waited for who has gone.
            let heard = still.send(Ok(())).is_ok();
            if heard
                && thawed.recv_timeout(at_most) == Err(std::sync::mpsc::RecvTimeoutError::Timeout)
            {
                tracing::warn!(
                    seconds = at_most.as_secs(),
                    "nobody ended the freeze: thawing by itself"
                );
            }
        }
        match data_dir.forget_frozen() {
            Ok(()) => tracing::info!(seconds = begun.elapsed().as_secs(), "thawed"),
            Err(error) => {
                tracing::error!(%error, "the mark of a freeze can't be removed; the next start will wait for a leader");
            }
        }
    }

    /// Refuses if the cluster would stop without this node.
    async fn check_others(&self) -> Result<(), RaftError> {
        let voters = self.statuses(true).await.members.into_iter().filter(|member| member.voter);
        let own = self.0.identity.id;
        let (answers, all) = voters.fold((0, 0), |(answers, all), member| {
            let writes = member.answer.is_ok_and(|report| !report.frozen);
            let answers = answers + usize::from(member.member.id != own && writes);
            (answers, all + 1)
        });
        if all <= 1 || answers > all / 2 {
            return Ok(());
        }
        let what = format!(
            "only {answers} of the other {} servers write at the moment: the cluster would stop while this one holds still",
            all - 1
        );
        Err(RaftError::Membership(what))
    }
}

/// Tells the server that runs on this machine with these options to hold still for at most that long, or with `None` to go on. Says whether it was
/// frozen before that.
///
/// # Errors
/// If it can't be reached, or refuses.
pub async fn ask_own(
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
    let mut client = peers.client(&own, Lane::Control)?;
    let at_most_ms = at_most.map_or(0, |at_most| at_most.as_millis().try_into().unwrap_or(0));
    let answer = client.freeze(Request::new(pb::FreezeRequest { at_most_ms })).await;
    let answer = answer.map_err(|status| FreezeError::Refused(status.message().to_owned()))?;
    Ok(answer.into_inner().was_frozen)
}

/// Why a server does not hold still, or go on.
#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    /// Its data directory or certificates can't be read.
    #[error(transparent)]
    Start(#[from] StartError),
    /// It can't be called.
    #[error(transparent)]
    Call(#[from] RaftError),
    /// It refuses, or does not answer.
    #[error("{0}")]
    Refused(String),
}

impl From<crate::storage::layout::LayoutError> for FreezeError {
    fn from(error: crate::storage::layout::LayoutError) -> Self {
        Self::Start(error.into())
    }
}
