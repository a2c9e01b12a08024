//! Commands that wait go into the log together: one wake-up of the consensus, one message to each follower, one fdatasync on each disk, one apply.

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, Stream, StreamExt as _};
use holdfast_state::Applied;
use openraft::Raft;
use openraft::errors::{ClientWriteError, Fatal};
use openraft::raft::WriteResult;
use tokio::sync::{mpsc, oneshot};

use super::consensus::Miss;
use super::machine::StateMachine;
use super::types::{CommandBytes, TypeConfig};
use crate::raft::api::RaftError;
use crate::raft::gather::{BATCH, Gather};

type Answer = oneshot::Sender<Result<Applied, Miss>>;

/// Proposes commands as the leader. Cheap to clone.
#[derive(Clone)]
pub(super) struct Batches(mpsc::Sender<(Bytes, Answer)>);

impl Batches {
    pub(super) fn start(raft: Raft<TypeConfig, StateMachine>) -> Self {
        let (queue, waiting) = mpsc::channel(2 * BATCH);
        tokio::spawn(propose(raft, waiting));
        Self(queue)
    }

    /// Proposes a command, and waits until it is applied here.
    pub(super) async fn write(&self, command: Bytes) -> Result<Applied, Miss> {
        let (answer, outcome) = oneshot::channel();
        // It may be in the log already, and others may commit it. Why the consensus stopped is said once, as the process's last word.
        let stopped = || Miss::Final(RaftError::OutcomeUnknown);
        self.0.send((command, answer)).await.map_err(|_| stopped())?;
        outcome.await.map_err(|_| stopped())?
    }
}

async fn propose(
    raft: Raft<TypeConfig, StateMachine>,
    mut waiting: mpsc::Receiver<(Bytes, Answer)>,
) {
    let (mut gather, mut under_way, mut batches) = (Gather::default(), 0, FuturesUnordered::new());
    loop {
        tokio::select! {
            biased;
            Some(answered) = batches.next() => under_way -= answered,
            batch = gather.next(&mut waiting, under_way) => {
                let Some(batch) = batch else { return };
                let wanted = batch.into_iter().filter(|(_, answer)| !answer.is_closed());
                let (commands, answers): (Vec<_>, Vec<_>) =
                    wanted.map(|(command, answer)| (CommandBytes(command), answer)).unzip();
                let count = commands.len();
                if count > 0 {
                    let Ok(outcomes) = raft.client_write_many(commands).await else { return };
                    under_way += count;
                    batches.push(answer(outcomes, answers).map(move |()| count));
                }
            }
        }
    }
}

/// Ends where the consensus stops: those who get no answer know what that means.
async fn answer(
    mut outcomes: impl Stream<Item = Result<WriteResult<TypeConfig>, Fatal<TypeConfig>>> + Unpin,
    answers: Vec<Answer>,
) {
    for answer in answers {
        let Some(Ok(outcome)) = outcomes.next().await else { return };
        let outcome = match outcome {
            Ok(written) => written.response.0.ok_or_else(|| {
                Miss::Final(RaftError::Stopped("a command was applied without an outcome".into()))
            }),
            Err(ClientWriteError::ForwardToLeader(_)) => Err(Miss::NotProposed),
            Err(_) => Err(Miss::Unknown),
        };
        // Whoever has given up needs no answer.
        drop(answer.send(outcome));
    }
}
