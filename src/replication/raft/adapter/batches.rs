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

/// Handle that proposes commands in batches on the leader. Cheap to clone.
#[derive(Clone)]
pub(super) struct ProposalBatcher(mpsc::Sender<(Bytes, ReplySender)>);

impl ProposalBatcher {
    pub(super) fn start(raft: Raft<TypeConfig, StateMachine>) -> Self {
        let (queue, waiting) = mpsc::channel(2 * MAX_BATCH_COMMANDS);
        tokio::spawn(propose(raft, waiting));
        Self(queue)
    }

    /// Proposes a command and waits until it has been applied on this node.
    pub(super) async fn write(&self, command: Bytes) -> Result<Applied, AttemptError> {
        let (answer, outcome) = oneshot::channel();
        // The command may already be in the log, and other nodes may commit it. The reason why Raft
        // stopped is logged once, in the final log line of the process.
        let stopped = || AttemptError::Final(RaftError::OutcomeUnknown);
        self.0.send((command, answer)).await.map_err(|_| stopped())?;
        outcome.await.map_err(|_| stopped())?
    }
}

async fn propose(
    raft: Raft<TypeConfig, StateMachine>,
    mut waiting: mpsc::Receiver<(Bytes, ReplySender)>,
) {
    let mut collector = BatchCollector::default();
    let mut in_flight = 0;
    let mut batches = FuturesUnordered::new();

    loop {
        tokio::select! {
            biased;
            Some(answered) = batches.next() => in_flight -= answered,
            batch = collector.next(&mut waiting, in_flight) => {
                let Some(batch) = batch else { return };

                // A command is not proposed if its proposer has stopped waiting.
                let awaited = batch.into_iter().filter(|(_, answer)| !answer.is_closed());
                let (commands, answers): (Vec<_>, Vec<_>) =
                    awaited.map(|(command, answer)| (CommandBytes(command), answer)).unzip();

                let count = commands.len();
                if count > 0 {
                    let written = raft.client_write_many(commands, WriteOption::default());
                    let Ok(outcomes) = written.await else { return };
                    in_flight += count;
                    batches.push(answer(outcomes, answers).map(move |()| count));
                }
            }
        }
    }
}

/// Sends each proposer the outcome of its command. Returns early if Raft stops: proposers treat a
/// dropped reply channel as an unknown outcome.
async fn answer(
    mut outcomes: impl Stream<Item = Result<WriteResult<TypeConfig>, Fatal<TypeConfig>>> + Unpin,
    answers: Vec<ReplySender>,
) {
    for answer in answers {
        let Some(Ok(outcome)) = outcomes.next().await else { return };

        let outcome = match outcome {
            Ok(written) => written.response.0.ok_or_else(|| {
                AttemptError::Final(RaftError::Stopped(
                    "a command was applied without an outcome".into(),
                ))
            }),
            Err(ClientWriteError::ForwardToLeader(_)) => Err(AttemptError::NotProposed),
            Err(_) => Err(AttemptError::Unknown),
        };

        // Sending fails only if the proposer has stopped waiting.
        drop(answer.send(outcome));
    }
}
