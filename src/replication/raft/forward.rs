//! Hands commands to the leader over one stream, many at a time.
//!
//! A command is forwarded at most once: the leader never hands it on. If the stream breaks, what was under way has an
//! unknown outcome; the state machine recognises a repeated request, so the caller may propose it again.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_core::domain::NodeId;
use holdfast_proto::peer::v1 as pb;
use holdfast_state::{Applied, codec};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use super::api::{Member, RaftError, Refusal};
use super::gather::{BATCH, Gather};
use super::peers::{Lane, Peers};

/// Commands that may wait for the stream.
const QUEUE: usize = 2 * BATCH;

/// Why a forwarded command has no outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ForwardFailure {
    /// The receiver doesn't lead; nothing was proposed.
    NotLeader,
    /// Nobody knows whether it will commit.
    Unknown,
    /// The leader refused it; nothing was proposed.
    Refused(RaftError),
}

type Answer = oneshot::Sender<Result<Applied, ForwardFailure>>;

struct Lease {
    leader: Member,
    queue: mpsc::Sender<(Bytes, Answer)>,
}

/// Forwards to whoever leads.
pub(crate) struct Forwarder {
    peers: Arc<Peers>,
    current: Mutex<Option<Lease>>,
}

impl Forwarder {
    pub fn new(peers: Arc<Peers>) -> Self {
        Self { peers, current: Mutex::new(None) }
    }

    /// Forwards one encoded command to `leader` and waits for its outcome.
    pub async fn forward(
        &self,
        leader: &Member,
        command: Bytes,
    ) -> Result<Applied, ForwardFailure> {
        let queue = self.queue_to(leader);
        let (answer, outcome) = oneshot::channel();
        if queue.send((command, answer)).await.is_err() {
            return Err(ForwardFailure::NotLeader);
        }
        outcome.await.unwrap_or(Err(ForwardFailure::Unknown))
    }

    fn queue_to(&self, leader: &Member) -> mpsc::Sender<(Bytes, Answer)> {
        let mut current = self.current.lock();
        if let Some(lease) =
            current.as_ref().filter(|lease| lease.leader == *leader && !lease.queue.is_closed())
        {
            return lease.queue.clone();
        }
        let (queue, receiver) = mpsc::channel(QUEUE);
        self.peers.runtime.spawn(run_stream(self.peers.clone(), leader.clone(), receiver));
        *current = Some(Lease { leader: leader.clone(), queue: queue.clone() });
        queue
    }
}

/// Serves one stream until it breaks or nobody can send any more.
async fn run_stream(
    peers: Arc<Peers>,
    leader: Member,
    mut receiver: mpsc::Receiver<(Bytes, Answer)>,
) {
    let (requests, outgoing) = mpsc::channel(QUEUE);
    let opening = async {
        let mut client = peers.client(&leader, Lane::Forward).map_err(RaftError::why)?;
        let opened = client.forward(ReceiverStream::new(outgoing)).await;
        opened.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned())
    };
    let mut answers = match opening.await {
        Ok(answers) => answers,
        Err(message) => {
            tracing::debug!(leader = leader.id.get(), why = message, "no stream to the leader");
            receiver.close();
            while let Some((_, answer)) = receiver.recv().await {
                reply(answer, Err(ForwardFailure::NotLeader));
            }
            return;
        }
    };
    let (mut sequence, mut pending) = (0u64, BTreeMap::new());
    let (mut gather, mut unsent) = (Gather::default(), Vec::new());
    loop {
        tokio::select! {
            biased;
            // Answers are read while there is no room for a request: the leader may wait for that itself.
            answer = answers.message() => match answer {
                Ok(Some(response)) => {
                    let waiting = pending.remove(&response.sequence);
                    if let Some(waiting) = waiting { reply(waiting, read_answer(response)) }
                }
                Ok(None) | Err(_) => break,
            },
            room = requests.reserve_many(unsent.len()), if !unsent.is_empty() => {
                let Ok(room) = room else { break };
                for (room, (command, answer)) in room.zip(unsent.drain(..)) {
                    sequence = sequence.wrapping_add(1);
                    pending.insert(sequence, answer);
                    room.send(pb::ForwardRequest { sequence, command });
                }
            }
            batch = gather.next(&mut receiver, pending.len()), if unsent.is_empty() => {
                let Some(batch) = batch else { break };
                unsent = batch;
            }
        }
    }
    receiver.close();
    for (_, answer) in unsent {
        reply(answer, Err(ForwardFailure::NotLeader));
    }
    while let Some((_, answer)) = receiver.recv().await {
        reply(answer, Err(ForwardFailure::NotLeader));
    }
    for (_, answer) in pending {
        reply(answer, Err(ForwardFailure::Unknown));
    }
}

/// A refusal as it goes back to the node that forwarded, and the member that it names.
pub(crate) const fn refusal_to_wire(refusal: Refusal) -> (pb::forward_error::Refusal, u64) {
    use pb::forward_error::Refusal as Wire;
    let kind = match refusal {
        Refusal::DiskLow => Wire::DiskLow,
        Refusal::NotMember => Wire::NotMember,
        Refusal::Draining => Wire::Draining,
        Refusal::ClockAhead => Wire::ClockAhead,
        Refusal::TooLarge => Wire::TooLarge,
        Refusal::OldMember(node) => return (Wire::OldMember, node.get()),
    };
    (kind, 0)
}

const fn refusal_from_wire(refusal: pb::forward_error::Refusal, old_member: u64) -> ForwardFailure {
    use pb::forward_error::Refusal as Wire;
    let refusal = match refusal {
        Wire::Unspecified => return ForwardFailure::Unknown,
        Wire::DiskLow => Refusal::DiskLow,
        Wire::NotMember => Refusal::NotMember,
        Wire::Draining => Refusal::Draining,
        Wire::ClockAhead => Refusal::ClockAhead,
        Wire::TooLarge => Refusal::TooLarge,
        Wire::OldMember => Refusal::OldMember(NodeId::new(old_member)),
    };
    ForwardFailure::Refused(RaftError::Refused(refusal))
}

fn reply(answer: Answer, result: Result<Applied, ForwardFailure>) {
    // The caller is gone when its deadline has passed; then nobody wants the answer.
    drop(answer.send(result));
}

pub(super) fn read_answer(response: pb::ForwardResponse) -> Result<Applied, ForwardFailure> {
    match response.result {
        Some(pb::forward_response::Result::Applied(bytes)) => codec::decode_applied(&bytes)
            .map_err(|error| {
                tracing::error!(%error, "the leader's answer can't be read");
                ForwardFailure::Unknown
            }),
        Some(pb::forward_response::Result::Error(error)) => Err(match error.kind() {
            pb::forward_error::Kind::NotLeader => ForwardFailure::NotLeader,
            pb::forward_error::Kind::Refused => {
                refusal_from_wire(error.refusal(), error.old_member)
            }
            pb::forward_error::Kind::OutcomeUnknown | pb::forward_error::Kind::Unspecified => {
                ForwardFailure::Unknown
            }
        }),
        None => Err(ForwardFailure::Unknown),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_keeps_its_kind_on_its_way_back() {
        for refusal in [
            Refusal::DiskLow,
            Refusal::NotMember,
            Refusal::Draining,
            Refusal::ClockAhead,
            Refusal::TooLarge,
            Refusal::OldMember(NodeId::new(3)),
        ] {
            let (kind, old_member) = refusal_to_wire(refusal);
            let error = pb::ForwardError {
                kind: pb::forward_error::Kind::Refused.into(),
                refusal: kind.into(),
                old_member,
                ..pb::ForwardError::default()
            };
            let result = Some(pb::forward_response::Result::Error(error));
            let read = read_answer(pb::ForwardResponse { sequence: 1, result });
            assert_eq!(read, Err(ForwardFailure::Refused(RaftError::Refused(refusal))));
        }
    }
}
