//! What a test makes of a node's log: what it lets through, what it loses, and what others write meanwhile.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "test support: a panic fails the test"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_state::{Applied, Command, Entry, Position, codec};
use parking_lot::Mutex;

use super::adapter::consensus::Miss;
use super::api::{Member, RaftError};
use super::link::LeaderLink;
use super::node::Node;
use super::scratch::foretell;

/// What becomes of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Log {
    /// It is committed and applied.
    #[default]
    Commits,
    /// Nothing is proposed.
    NoLeader,
    /// Nothing is proposed, and reads are answered: the leader is lost in between.
    ReadsOnly,
    /// It is committed elsewhere, and this node never gets to apply it.
    CommitsElsewhere,
    /// There is never an answer.
    Stalls,
    /// The same, and reads are answered.
    StallsWrites,
}

/// What a leader that lies makes of an answer.
pub type Lie = Arc<dyn Fn(Applied) -> BoxFuture<'static, Applied> + Send + Sync>;

/// What a test wants.
#[derive(Default)]
pub struct Staged {
    /// Set by [`Node::staged`]. Cargo also turns the `testing` feature on for the server processes
    /// of integration tests, which must not keep every proposal in memory.
    enabled: AtomicBool,
    pub log: Mutex<Log>,
    pub lie: Mutex<Option<Lie>>,
    /// Time since the last proof of a quorum.
    pub age: Mutex<Option<Duration>>,
    /// Whether the clock is known to be far ahead, and far behind.
    pub clock_off: Mutex<Option<(bool, bool)>>,
    /// All that was proposed.
    pub proposed: Mutex<Vec<Command>>,
    /// What others write between what is proposed next and its commit.
    pub meanwhile: Mutex<Vec<Command>>,
    /// What others wrote while this node was away: it has it once a quorum answers.
    pub missed: Mutex<Vec<Command>>,
}

impl Staged {
    /// What is answered to a proposal; none if it takes its way.
    pub(super) async fn write(
        &self,
        link: &LeaderLink,
        command: &Bytes,
    ) -> Option<Result<Applied, Miss>> {
        if !self.enabled.load(Ordering::Relaxed) {
            return None;
        }
        self.proposed.lock().push(codec::decode_command(command).unwrap());
        let log = *self.log.lock();
        let applied = match log {
            Log::Commits => {
                let others = std::mem::take(&mut *self.meanwhile.lock());
                for other in others {
                    link.commit(&other).await.outcome.unwrap();
                }
                self.lie.lock().as_ref()?;
                link.raft.write(command.clone()).await.ok().unwrap()
            }
            Log::NoLeader | Log::ReadsOnly => return Some(Err(Miss::Final(RaftError::NoLeader))),
            Log::CommitsElsewhere => {
                let Position { term, index } = link.applied.heads().position.unwrap();
                let entry = Entry::Command(command.clone());
                let entries = [(Position { term, index: index + 1 }, entry)];
                foretell(&link.applied.view, entries).unwrap()
            }
            Log::Stalls | Log::StallsWrites => std::future::pending().await,
        };
        let lie = self.lie.lock().clone();
        Some(Ok(match lie {
            Some(lie) => lie(applied).await,
            None => applied,
        }))
    }

    /// Whether a quorum answers a read.
    pub(super) async fn read(&self, link: &LeaderLink) -> Result<(), Miss> {
        let log = *self.log.lock();
        if matches!(log, Log::NoLeader | Log::Stalls) {
            return Err(Miss::Final(RaftError::NoLeader));
        }
        let missed = std::mem::take(&mut *self.missed.lock());
        for command in missed {
            link.commit(&command).await.outcome.unwrap();
        }
        Ok(())
    }
}

impl LeaderLink {
    /// Commits a command of somebody else, which no test stands in the way of.
    pub(crate) async fn commit(&self, command: &Command) -> Applied {
        self.raft.write(codec::encode_command(command)).await.ok().unwrap()
    }
}

impl Node {
    /// Enables the test hooks of this node, and returns them.
    pub fn staged(&self) -> &Staged {
        self.0.link.staged.enabled.store(true, Ordering::Relaxed);
        &self.0.link.staged
    }

    /// Adds a learner without contacting it first.
    pub async fn add_learner_directly(&self, member: Member) {
        self.0.link.raft.add_learner(member).await.unwrap();
    }

    /// Commits a command of another client, bypassing the test hooks.
    pub async fn commit_directly(&self, command: &Command) -> Applied {
        self.0.link.commit(command).await
    }
}
