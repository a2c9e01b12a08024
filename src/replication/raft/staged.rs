//! Test hooks for a node's log: they control which proposals commit, which are lost, and what other
//! clients write concurrently.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "test support: a panic fails the test"
)]

mod node;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_state::{Applied, Command, Entry, Position, codec};
use parking_lot::Mutex;

use super::adapter::consensus::AttemptError;
use super::api::RaftError;
use super::scratch::dry_run;
use super::transport::link::LeaderLink;

/// The simulated state of a node's clock.
#[derive(Debug, Clone, Copy)]
pub struct ClockOff {
    /// True if the clock is known to be far ahead.
    pub ahead: bool,
    /// True if the clock is known to be far behind.
    pub behind: bool,
}

/// The simulated outcome of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Log {
    /// The proposal is committed and applied.
    #[default]
    Commits,
    /// There is no leader, so nothing is proposed.
    NoLeader,
    /// Reads succeed but nothing is proposed, as if the leader were lost between the read and the
    /// write.
    ReadsOnly,
    /// The proposal is committed on other nodes, but this node never applies it.
    CommitsElsewhere,
    /// Reads fail, and proposals never return.
    Stalls,
    /// Proposals never return, but reads succeed.
    StallsWrites,
}

/// A function with which a malicious leader tampers with a result.
pub type ResultTamperer = Arc<dyn Fn(Applied) -> BoxFuture<'static, Applied> + Send + Sync>;

/// Test hooks that simulate proposal outcomes, concurrent writes and clock or quorum states on a
/// node.
#[derive(Default)]
pub struct TestHooks {
    /// Whether the hooks are active; set by `Node::staged`. Cargo also turns the `testing` feature
    /// on for the server processes of integration tests, which must not keep every proposal in
    /// memory.
    enabled: AtomicBool,
    pub log: Mutex<Log>,
    pub tamper: Mutex<Option<ResultTamperer>>,
    /// Overrides the time since the last quorum acknowledgement.
    pub age: Mutex<Option<Duration>>,
    /// Overrides how much older the applied state is than the last quorum acknowledgement.
    pub apply_lag: Mutex<Option<Duration>>,
    /// Overrides whether the clock is known to be far ahead, and far behind.
    pub clock_off: Mutex<Option<ClockOff>>,
    /// All commands that were proposed since the test hooks were enabled.
    pub proposed: Mutex<Vec<Command>>,
    /// Commands of other clients that are committed between the next proposal and its commit.
    pub concurrent_writes: Mutex<Vec<Command>>,
    /// Commands of other clients that this node missed while it was disconnected. They are applied
    /// once a quorum confirms a read.
    pub missed_writes: Mutex<Vec<Command>>,
}

impl TestHooks {
    /// Returns the simulated result of a proposal, or `None` if the proposal is to be handled
    /// normally.
    pub(super) async fn write(
        &self,
        link: &LeaderLink,
        command: &Bytes,
    ) -> Option<Result<Applied, AttemptError>> {
        if !self.enabled.load(Ordering::Relaxed) {
            return None;
        }

        self.proposed.lock().push(codec::decode_command(command).unwrap());
        let log = *self.log.lock();
        let applied = match log {
            Log::Commits => {
                let others = std::mem::take(&mut *self.concurrent_writes.lock());
                for other in others {
                    link.commit(&other).await.outcome.unwrap();
                }

                // Without a tamper function there is nothing more to simulate, so return `None` and
                // let the caller write the command normally.
                self.tamper.lock().as_ref()?;
                link.raft.write(command.clone()).await.ok().unwrap()
            }
            Log::NoLeader | Log::ReadsOnly => {
                return Some(Err(AttemptError::Final(RaftError::NoLeader)));
            }
            Log::CommitsElsewhere => {
                let Position { term, index } = link.applied.meta().position.unwrap();
                let entry = Entry::Command(command.clone());
                let entries = [(Position { term, index: index + 1 }, entry)];
                dry_run(&link.applied.state_store, entries).unwrap()
            }
            Log::Stalls | Log::StallsWrites => std::future::pending().await,
        };

        let tamper = self.tamper.lock().clone();
        Some(Ok(match tamper {
            Some(tamper) => tamper(applied).await,
            None => applied,
        }))
    }

    /// Simulates whether a quorum confirms a read.
    pub(super) async fn read(&self, link: &LeaderLink) -> Result<(), AttemptError> {
        let log = *self.log.lock();
        if matches!(log, Log::NoLeader | Log::Stalls) {
            return Err(AttemptError::Final(RaftError::NoLeader));
        }

        let missed_writes = std::mem::take(&mut *self.missed_writes.lock());
        for command in missed_writes {
            link.commit(&command).await.outcome.unwrap();
        }

        Ok(())
    }
}

impl LeaderLink {
    /// Commits another client's command, bypassing the test hooks.
    pub(crate) async fn commit(&self, command: &Command) -> Applied {
        self.raft.write(codec::encode_command(command)).await.ok().unwrap()
    }
}
