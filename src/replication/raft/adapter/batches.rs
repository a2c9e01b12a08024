//! Group commit on the leader: queued commands are appended to the log as one batch, which costs
//! one wake-up of the Raft core, one message to each follower, one fdatasync on each disk and one
//! apply.

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, Stream, StreamExt as _};
use holdfast_state::Applied;
use openraft::Raft;
use openraft::errors::{ClientWriteError, Fatal};
use openraft::raft::{WriteOption, WriteResult};
use tokio::sync::{mpsc, oneshot};

use super::consensus::AttemptError;
use super::machine::StateMachine;
use super::types::{CommandBytes, TypeConfig};
use crate::raft::api::RaftError;
use crate::raft::writes::group_commit::{BatchCollector, MAX_BATCH_COMMANDS};

type ReplySender = oneshot::Sender<Result<Applied, AttemptError>>;

/// A command that waits to be proposed.
struct Proposal {
    command: Bytes,
    /// The channel on which the proposer waits for the outcome.
    reply: ReplySender,
}

/// Handle that proposes commands in batches on the leader. Cheap to clone.
#[derive(Clone)]
pub(super) struct ProposalBatcher(mpsc::Sender<Proposal>);

impl ProposalBatcher {
    pub(super) fn start(raft: Raft<TypeConfig, StateMachine>) -> Self {
        let (sender, queue) = mpsc::channel(2 * MAX_BATCH_COMMANDS);
        tokio::spawn(propose_batches(raft, queue));
        Self(sender)
    }

    /// Proposes a command and waits until it has been applied on this node.
    pub(super) async fn write(&self, command: Bytes) -> Result<Applied, AttemptError> {
        let (reply, outcome) = oneshot::channel();
        // A closed channel means that Raft has stopped. The outcome is then unknown, because the
        // command may already be in the log and other nodes may commit it. The error omits why Raft
        // stopped, since the final log line of the process states that.
        let stopped_error = || AttemptError::Final(RaftError::OutcomeUnknown);
        self.0.send(Proposal { command, reply }).await.map_err(|_| stopped_error())?;
        outcome.await.map_err(|_| stopped_error())?
    }
}

async fn propose_batches(
    raft: Raft<TypeConfig, StateMachine>,
    mut queue: mpsc::Receiver<Proposal>,
) {
    let mut collector = BatchCollector::default();

    // The number of proposed commands that have no outcome yet.
    let mut in_flight = 0;
    let mut batches = FuturesUnordered::new();

    loop {
        tokio::select! {
            biased;
            Some(answered_count) = batches.next() => in_flight -= answered_count,
            batch = collector.next(&mut queue, in_flight) => {
                let Some(batch) = batch else { return };

                // A command is not proposed if its proposer has stopped waiting.
                let (commands, replies): (Vec<_>, Vec<_>) = batch
                    .into_iter()
                    .filter(|proposal| !proposal.reply.is_closed())
                    .map(|proposal| (CommandBytes(proposal.command), proposal.reply))
                    .unzip();

                let count = commands.len();
                if count > 0 {
                    let result = raft.client_write_many(commands, WriteOption::default()).await;
                    let Ok(outcomes) = result else { return };
                    in_flight += count;
                    batches.push(send_outcomes(outcomes, replies).map(move |()| count));
                }
            }
        }
    }
}

/// Sends each proposer the outcome of its command. Returns early if Raft stops: proposers treat a
/// dropped reply channel as an unknown outcome.
async fn send_outcomes(
    mut outcomes: impl Stream<Item = Result<WriteResult<TypeConfig>, Fatal<TypeConfig>>> + Unpin,
    replies: Vec<ReplySender>,
) {
    for reply in replies {
        let Some(Ok(outcome)) = outcomes.next().await else { return };

        let outcome = match outcome {
            Ok(write) => write.response.0.ok_or_else(|| {
                AttemptError::Final(RaftError::Stopped(
                    "a command was applied without an outcome".into(),
                ))
            }),
            Err(ClientWriteError::ForwardToLeader(_)) => Err(AttemptError::NotProposed),
            Err(_) => Err(AttemptError::Unknown),
        };

        // Sending fails only if the proposer has stopped waiting.
        drop(reply.send(outcome));
    }
}
