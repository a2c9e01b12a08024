//! Forwards commands to the leader in batches over one stream.
//!
//! A command is forwarded at most once: the receiver never forwards it again. If the stream breaks,
//! the outcome of the commands in flight is unknown. The state machine deduplicates requests, so
//! the caller may propose them again.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_core::domain::NodeId;
use holdfast_proto::peer::v1 as pb;
use holdfast_state::{Applied, codec};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use super::group_commit::{BatchCollector, MAX_BATCH_COMMANDS};
use crate::raft::api::{Member, RaftError, Refusal};
use crate::raft::transport::peers::{ConnectionClass, Peers};

/// Maximum number of commands that can be queued for forwarding to the leader.
const MAX_QUEUED_COMMANDS: usize = 2 * MAX_BATCH_COMMANDS;

/// The reason why a forwarded command has no result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ForwardFailure {
    /// The receiver is not the leader, or the command could not be sent to it; nothing was
    /// proposed.
    NotLeader,
    /// It is unknown whether the command will commit.
    Unknown,
    /// The leader refused the command; nothing was proposed.
    Refused(RaftError),
}

type ReplySender = oneshot::Sender<Result<Applied, ForwardFailure>>;

/// An encoded command that waits to be sent to the leader.
struct QueuedCommand {
    command: Bytes,
    reply_sender: ReplySender,
}

struct LeaderStream {
    leader: Member,
    queue: mpsc::Sender<QueuedCommand>,
}

/// Forwards commands to the current leader.
pub(crate) struct Forwarder {
    peers: Arc<Peers>,
    current: Mutex<Option<LeaderStream>>,
}

impl Forwarder {
    pub(crate) fn new(peers: Arc<Peers>) -> Self {
        Self { peers, current: Mutex::new(None) }
    }

    /// Forwards one encoded command to `leader` and waits for its outcome.
    pub(crate) async fn forward(
        &self,
        leader: &Member,
        command: Bytes,
    ) -> Result<Applied, ForwardFailure> {
        let queue = self.queue_to(leader);
        let (reply_sender, outcome) = oneshot::channel();
        if queue.send(QueuedCommand { command, reply_sender }).await.is_err() {
            return Err(ForwardFailure::NotLeader);
        }

        outcome.await.unwrap_or(Err(ForwardFailure::Unknown))
    }

    fn queue_to(&self, leader: &Member) -> mpsc::Sender<QueuedCommand> {
        let mut current = self.current.lock();
        if let Some(stream) = current.as_ref()
            && stream.leader == *leader
            && !stream.queue.is_closed()
        {
            return stream.queue.clone();
        }

        let (queue, receiver) = mpsc::channel(MAX_QUEUED_COMMANDS);
        self.peers.runtime.spawn(run_stream(self.peers.clone(), leader.clone(), receiver));
        *current = Some(LeaderStream { leader: leader.clone(), queue: queue.clone() });
        queue
    }
}

/// Drives one forwarding stream to the leader until it breaks or all senders of the queue are
/// dropped.
async fn run_stream(
    peers: Arc<Peers>,
    leader: Member,
    mut receiver: mpsc::Receiver<QueuedCommand>,
) {
    let (requests, outgoing) = mpsc::channel(MAX_QUEUED_COMMANDS);
    let opening = async {
        let mut client =
            peers.client(&leader, ConnectionClass::Forward).map_err(RaftError::into_reason)?;
        client
            .forward(ReceiverStream::new(outgoing))
            .await
            .map(tonic::Response::into_inner)
            .map_err(|status| status.message().to_owned())
    };

    let mut answers = match opening.await {
        Ok(answers) => answers,
        Err(message) => {
            tracing::debug!(leader = leader.id.get(), why = message, "no stream to the leader");
            receiver.close();
            while let Some(queued) = receiver.recv().await {
                send_reply(queued.reply_sender, Err(ForwardFailure::NotLeader));
            }
            return;
        }
    };

    let mut sequence = 0u64;
    let mut pending = BTreeMap::new();
    let mut collector = BatchCollector::default();
    let mut unsent: Vec<QueuedCommand> = Vec::new();
    loop {
        tokio::select! {
            biased;
            // Keep reading responses while the request channel is full. The leader may be blocked
            // until its responses are read, so waiting only for the channel could deadlock.
            answer = answers.message() => match answer {
                Ok(Some(response)) => {
                    let waiting = pending.remove(&response.sequence);
                    if let Some(waiting) = waiting {
                        send_reply(waiting, decode_response(response))
                    }
                }
                Ok(None) | Err(_) => break,
            },
            permit = requests.reserve_many(unsent.len()), if !unsent.is_empty() => {
                let Ok(permit) = permit else { break };
                for (permit, queued) in permit.zip(unsent.drain(..)) {
                    sequence = sequence.wrapping_add(1);
                    pending.insert(sequence, queued.reply_sender);
                    permit.send(pb::ForwardRequest { sequence, command: queued.command });
                }
            }
            batch = collector.next(&mut receiver, pending.len()), if unsent.is_empty() => {
                let Some(batch) = batch else { break };
                unsent = batch;
            }
        }
    }

    receiver.close();

    // Commands that were never sent cannot have been proposed.
    for queued in unsent {
        send_reply(queued.reply_sender, Err(ForwardFailure::NotLeader));
    }
    while let Some(queued) = receiver.recv().await {
        send_reply(queued.reply_sender, Err(ForwardFailure::NotLeader));
    }

    // These commands were sent but not answered, so the leader may have proposed them.
    for (_, reply_sender) in pending {
        send_reply(reply_sender, Err(ForwardFailure::Unknown));
    }
}

/// Encodes a refusal for the forwarding node. Also returns the id of the member that the refusal
/// names, or 0.
pub(crate) const fn refusal_to_wire(refusal: Refusal) -> (pb::forward_error::Refusal, u64) {
    use pb::forward_error::Refusal as Wire;
    let kind = match refusal {
        Refusal::DiskLow => Wire::DiskLow,
        Refusal::UpgradeUnfinished => Wire::UpgradeUnfinished,
        Refusal::Unreadable => Wire::Unreadable,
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
        Wire::UpgradeUnfinished => Refusal::UpgradeUnfinished,
        Wire::Unreadable => Refusal::Unreadable,
        Wire::NotMember => Refusal::NotMember,
        Wire::Draining => Refusal::Draining,
        Wire::ClockAhead => Refusal::ClockAhead,
        Wire::TooLarge => Refusal::TooLarge,
        Wire::OldMember => Refusal::OldMember(NodeId::new(old_member)),
    };
    ForwardFailure::Refused(RaftError::Refused(refusal))
}

fn send_reply(reply_sender: ReplySender, result: Result<Applied, ForwardFailure>) {
    // The receiver is dropped once the caller's deadline has passed, and the result is then no
    // longer needed.
    drop(reply_sender.send(result));
}

pub(in crate::raft) fn decode_response(
    response: pb::ForwardResponse,
) -> Result<Applied, ForwardFailure> {
    match response.result {
        Some(pb::forward_response::Result::Applied(bytes)) => codec::decode_applied(&bytes)
            .map_err(|error| {
                tracing::error!(
                    %error,
                    event = "raft.forward_response_invalid",
                    "failed to decode the leader's response to a forwarded command"
                );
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
    fn refusal_round_trips_through_the_wire_format() {
        for refusal in [
            Refusal::DiskLow,
            Refusal::UpgradeUnfinished,
            Refusal::Unreadable,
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
            };
            let result = Some(pb::forward_response::Result::Error(error));

            let decoded = decode_response(pb::ForwardResponse { sequence: 1, result });
            assert_eq!(decoded, Err(ForwardFailure::Refused(RaftError::Refused(refusal))));
        }
    }
}
