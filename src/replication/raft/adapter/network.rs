//! Implements openraft's network traits over gRPC between nodes.

use std::future::Future;
use std::sync::Arc;

use futures::{FutureExt as _, Stream, StreamExt as _};
use holdfast_core::domain::NodeId;
use holdfast_proto::peer::v1 as pb;
use holdfast_state::Position;
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use tokio::time::Instant;
use tokio::time::error::Elapsed;
use tonic::{Request, Status};

use super::chunks::{send_chunks, wait_for_send_error};
use super::outgoing::{InFlightTracker, piggyback_commits, retry_probe};
use super::types::{TypeConfig, Vote, position};
use super::wire::{
    append_result_from_wire, append_to_wire, log_id_to_wire, sanitise_response_vote,
    snapshot_header_to_wire, vote_from_wire, vote_request_to_wire, vote_response_from_wire,
    vote_to_wire,
};
use crate::raft::api::Member;
use crate::raft::health::distance::RESPONSE_TIMEOUT;
use crate::raft::reads::confirm::LogicalTime;
use crate::raft::transport::peers::{ConnectionClass, PeerClient, Peers};
use crate::storage::snapshot::SnapshotFile;

/// Maximum number of snapshot chunks that are read ahead of the network.
const MAX_READ_AHEAD_CHUNKS: usize = 4;

type BoxStream<'a, T> = futures::stream::BoxStream<'a, T>;

/// Factory for openraft's connections.
pub(crate) struct Network {
    peers: Arc<Peers>,
}

impl Network {
    pub(crate) fn new(peers: Arc<Peers>) -> Self {
        Self { peers }
    }

    fn connection(&self, node: &Member, class: ConnectionClass) -> Connection {
        let peers = self.peers.clone();
        let member = node.clone();
        Connection { peers, member, class, heartbeats: None, has_probed: false }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, _target: u64, node: &Member) -> Connection {
        self.connection(node, ConnectionClass::Log)
    }

    async fn new_heartbeat_client(&mut self, _target: u64, node: &Member) -> Connection {
        self.connection(node, ConnectionClass::Control)
    }

    async fn new_snapshot_client(&mut self, _target: u64, node: &Member) -> Connection {
        self.connection(node, ConnectionClass::Bulk)
    }
}

/// Openraft's connection to one member, for one class of traffic (control, log or bulk).
pub(crate) struct Connection {
    peers: Arc<Peers>,
    member: Member,
    class: ConnectionClass,
    /// The heartbeat stream. Opened by the first heartbeat and dropped when a heartbeat fails.
    heartbeats: Option<HeartbeatStream>,
    /// Whether the first replication request has been sent.
    has_probed: bool,
}

/// A long-lived stream for heartbeats. Every linearizable read waits for a heartbeat response from
/// a majority, and a separate RPC for each would cost more than the heartbeat itself.
struct HeartbeatStream {
    /// The member's address at the time the stream was opened.
    address: String,
    requests: tokio::sync::mpsc::Sender<pb::AppendRequest>,
    answers: tonic::Streaming<pb::AppendResponse>,
}

impl HeartbeatStream {
    /// Opens a stream and exchanges its first heartbeat in one round trip.
    async fn open(
        address: String,
        mut client: PeerClient,
        first: pb::AppendRequest,
    ) -> Result<(Self, pb::AppendResponse), Status> {
        let (requests, outgoing) = tokio::sync::mpsc::channel(1);
        let outgoing = futures::stream::iter([first])
            .chain(tokio_stream::wrappers::ReceiverStream::new(outgoing));

        let mut answers = client.append(outgoing).await?.into_inner();
        let answer = answers.message().await?.ok_or_else(|| Status::unavailable("no answer"))?;
        Ok((Self { address, requests, answers }, answer))
    }

    async fn exchange(&mut self, request: pb::AppendRequest) -> Result<pb::AppendResponse, Status> {
        let no_answer = || Status::unavailable("no answer");

        // If the stream has ended, its final status is more informative than the send error.
        let is_sent = self.requests.send(request).await.is_ok();
        let answer = self.answers.message().await?;
        if !is_sent {
            return Err(no_answer());
        }

        answer.ok_or_else(no_answer)
    }
}

/// Wraps an error as `Unreachable`, which makes openraft back off. Used when no response arrived,
/// or when the member cannot serve the request.
fn unreachable(error: impl std::error::Error + 'static) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&error))
}

fn status_to_rpc_error(status: &Status) -> RPCError<TypeConfig> {
    // The member's disk is full, or the member refuses because it was started from a disk copy.
    // Neither condition ends quickly, so make openraft back off.
    if matches!(status.code(), tonic::Code::ResourceExhausted | tonic::Code::FailedPrecondition) {
        return RPCError::Unreachable(Unreachable::new(status));
    }

    RPCError::Network(NetworkError::new(status))
}

fn message_error(message: impl Into<String>) -> std::io::Error {
    std::io::Error::other(message.into())
}

impl Connection {
    /// Waits until the entry that added the member is committed. No entries and no snapshot may be
    /// sent to the member before that.
    ///
    /// Openraft starts to replicate to a learner as soon as it appends that entry, before the
    /// commit. If the next leader discarded the entry, the server would have data without being a
    /// member. The server could then not be added again, because it would look like a server from
    /// before a restore (I7).
    ///
    /// A new learner also waits for its snapshot (`guard/new_learners.rs`).
    async fn wait_until_joined(&self) -> Result<(), RPCError<TypeConfig>> {
        // The address book is missing only during startup, before this node can win an election.
        let Some(book) = self.peers.book() else { return Ok(()) };
        tokio::time::timeout(RESPONSE_TIMEOUT, book.wait_until_joined(self.member.id))
            .await
            .map_err(|_| unreachable(message_error("its membership is not committed yet")))?
            .map_err(unreachable)?;

        let mut new_learners = self.peers.new_learners.subscribe();
        let release = new_learners.wait_for(|learners| !learners.contains(&self.member.id));
        tokio::time::timeout(RESPONSE_TIMEOUT, release)
            .await
            .map_err(|_| unreachable(message_error("its snapshot is not ready yet")))?
            .map_err(unreachable)?;
        Ok(())
    }

    fn client(&self) -> Result<PeerClient, RPCError<TypeConfig>> {
        self.peers.client(&self.member, self.class).map_err(unreachable)
    }

    fn address(&self) -> Result<String, RPCError<TypeConfig>> {
        self.peers.address(&self.member).map_err(unreachable)
    }

    /// Handles a snapshot that could not be read or whose transfer timed out, and returns the error
    /// for openraft.
    fn on_snapshot_send_error(&self, error: &std::io::Error) -> StreamingError<TypeConfig> {
        self.peers.rejections.on_snapshot_send_failed(self.member.id, &error.to_string());
        if error.kind() == std::io::ErrorKind::TimedOut {
            self.peers.disconnect(&self.member, self.class);
        } else {
            self.peers.notify_snapshot_refused();
        }
        StreamingError::Unreachable(Unreachable::new(error))
    }

    /// Returns a client on the control connection. Votes and heartbeats must not queue behind a
    /// batch of entries.
    fn control_client(&self) -> Result<PeerClient, RPCError<TypeConfig>> {
        self.peers.client(&self.member, ConnectionClass::Control).map_err(unreachable)
    }

    /// Sends one request without entries over the heartbeat stream. After a timeout, the next call
    /// opens a new stream, so a response is never mistaken for that of a later request.
    async fn send_heartbeat(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        // The stream is taken out, and is put back only after a successful exchange. A timeout or
        // an error therefore drops it.
        let heartbeats = self
            .heartbeats
            .take()
            .filter(|stream| self.peers.is_valid_at(&self.member, &stream.address));

        let term = request.vote.leader_id.term;
        let matching = request.prev_log_id.as_ref().map(position);
        let request = encode_with_quorum_age(&self.peers, request);
        let sent_at = Some(LogicalTime::now());

        let exchange = async {
            match heartbeats {
                Some(mut stream) => stream.exchange(request).await.map(|answer| (stream, answer)),
                None => {
                    HeartbeatStream::open(self.address()?, self.control_client()?, request).await
                }
            }
            .map_err(unreachable)
        };
        let (heartbeats, answer) =
            tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await.map_err(unreachable)??;

        let result = decode_append_response(&self.peers, self.member.id, term, sent_at, answer)?;
        if matches!(result, Err(AppendError::Conflict { .. }))
            && let Some(matching) = matching
            && !self.peers.is_reverted(self.member.id)
        {
            return Err(self.report_lost_entries(term, matching));
        }

        // The follower closes the stream after a rejection.
        self.heartbeats = result.is_ok().then_some(heartbeats);
        Ok(result)
    }

    /// Handles a conflict response to a heartbeat. A heartbeat refers to the last entry that the
    /// member acknowledged, so a conflict means that the member has lost that entry. Openraft would
    /// panic on this response, so the member is reported to openraft as unreachable instead. A
    /// handshake tells the member the reason.
    fn report_lost_entries(&self, term: u64, matching: Position) -> RPCError<TypeConfig> {
        self.peers.record_acknowledged(self.member.id, term, matching);

        let peers = Arc::clone(&self.peers);
        let member = self.member.clone();
        // Spawned so that it delays no heartbeat. `handshake` logs its own result.
        tokio::spawn(async move { drop(peers.handshake(&member, term).await) });

        unreachable(message_error("the member lost entries that it had acknowledged"))
    }

    /// Sends each request over the heartbeat stream and yields the responses.
    fn send_heartbeats<'s, S>(
        &'s mut self,
        input: S,
    ) -> BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        futures::stream::unfold((self, input), |(connection, mut input)| async {
            let request = input.next().await?;
            Some((connection.send_heartbeat(request).await, (connection, input)))
        })
        .boxed()
    }

    /// Awaits a peer RPC within the response timeout, because openraft never cancels one. Any
    /// failure is reported as unreachable.
    async fn call_with_deadline<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, RPCError<TypeConfig>> {
        match tokio::time::timeout(RESPONSE_TIMEOUT, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => {
                if status.code() == tonic::Code::PermissionDenied {
                    self.peers.rejections.on_refused_by(self.member.id, status.message());
                }
                Err(unreachable(status))
            }
            Err(elapsed) => Err(unreachable(elapsed)),
        }
    }

    /// Sends only the first request of `input`, with retries. The remaining requests are dropped,
    /// and openraft sends them again in its next stream.
    async fn send_first_request(
        &self,
        mut input: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    ) -> Result<Option<AppendResult<TypeConfig>>, RPCError<TypeConfig>> {
        self.wait_until_joined().await?;
        let Some(request) = input.next().await else { return Ok(None) };

        retry_probe(|| async {
            let mut answers = self.open_append(futures::stream::iter([request.clone()])).await?;
            answers.next().await.transpose()
        })
        .await
    }

    async fn open_append<'s, S>(
        &'s self,
        input: S,
    ) -> Result<
        BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>,
        RPCError<TypeConfig>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        self.wait_until_joined().await?;
        let address = self.address()?;
        let mut client = self.client()?;

        let mut input = input;
        let Some(first) = input.next().await else { return Ok(futures::stream::empty().boxed()) };

        let term = first.vote.leader_id.term;
        self.peers
            .handshake(&self.member, term)
            .await
            .map_err(|message| unreachable(message_error(message)))?;

        let traffic = InFlightTracker::default();
        let peers_for_encoding = self.peers.clone();
        // Before each batch, check that the member is not on the deny-list and still has the same
        // address. Otherwise the stream ends.
        let peers_for_check = self.peers.clone();
        let receiver = self.member.clone();
        let opened_address = address.clone();
        let requests = futures::stream::once(std::future::ready(first))
            .chain(Box::pin(piggyback_commits(input, |request| request.entries.is_empty())))
            .take_while(move |_| {
                std::future::ready(peers_for_check.is_valid_at(&receiver, &opened_address))
            })
            .map(move |request| encode_with_quorum_age(&peers_for_encoding, request));
        let requests = traffic.track(requests);

        let call = client.append(requests);
        let Ok(answers) = tokio::time::timeout(RESPONSE_TIMEOUT, call).await else {
            self.peers.disconnect(&self.member, ConnectionClass::Log);
            return Err(unreachable(message_error("timed out opening the replication stream")));
        };
        let answers = answers.map_err(unreachable)?.into_inner();

        let peers = self.peers.clone();
        let member = self.member.clone();
        let answers = futures::stream::unfold(Some(answers), move |state| {
            let peers = peers.clone();
            let traffic = traffic.clone();
            let member = member.clone();
            let address = address.clone();
            async move {
                let mut answers = state?;
                let response =
                    next_append_response(&peers, member.id, term, &mut answers, &traffic).await;
                let result = match response {
                    Ok(answer) => answer?,
                    Err(elapsed) => {
                        // Whatever stalls this stream might also stall a new stream on the same
                        // connection.
                        peers.disconnect(&member, ConnectionClass::Log);
                        Err(RPCError::Network(NetworkError::new(&elapsed)))
                    }
                };

                if !peers.is_valid_at(&member, &address) {
                    return None;
                }
                if let Ok(Ok(Some(id))) = &result {
                    peers.record_acknowledged(member.id, term, position(id));
                }

                let can_continue = matches!(result, Ok(Ok(_)));
                Some((result, can_continue.then_some(answers)))
            }
        });

        Ok(answers.boxed())
    }
}

/// Encodes an AppendEntries request and adds the time since a quorum last acknowledged the leader.
fn encode_with_quorum_age(
    peers: &Peers,
    request: AppendEntriesRequest<TypeConfig>,
) -> pb::AppendRequest {
    pb::AppendRequest { quorum_age_ms: peers.quorum_age_ms(), ..append_to_wire(request) }
}

/// Decodes a follower's response to a batch of `term`. `sent_at` is when the batch was sent, or
/// `None` for an unsolicited response, which confirms no read.
fn decode_append_response(
    peers: &Peers,
    member: NodeId,
    term: u64,
    sent_at: Option<LogicalTime>,
    answer: pb::AppendResponse,
) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
    let result = append_result_from_wire(answer, peers.now()).map_err(unreachable)?;
    if let Some(sent_at) = sent_at
        && result.is_ok()
        && !peers.is_denied(member)
    {
        peers.confirmations.record(member, term, sent_at);
    }

    let own_id = peers.identity().id;
    Ok(result.map_err(|error| match error {
        AppendError::HigherVote(vote) => {
            AppendError::HigherVote(sanitise_response_vote(vote, own_id, term, member))
        }
        conflict @ AppendError::Conflict { .. } => conflict,
    }))
}

/// Waits for a follower's next response. While no request is in flight, the follower may stay
/// silent indefinitely. A request can be sent during the wait and start a deadline, so the wait
/// wakes up regularly to check for one.
async fn next_append_response(
    peers: &Peers,
    member: NodeId,
    term: u64,
    answers: &mut tonic::Streaming<pb::AppendResponse>,
    traffic: &InFlightTracker,
) -> Result<Option<Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, Elapsed> {
    let answer = loop {
        let deadline = traffic.deadline().unwrap_or_else(|| Instant::now() + RESPONSE_TIMEOUT);
        match tokio::time::timeout_at(deadline, answers.message()).await {
            Ok(answer) => break answer,
            Err(elapsed)
                if traffic.deadline().is_some_and(|deadline| deadline <= Instant::now()) =>
            {
                return Err(elapsed);
            }
            Err(_) => {}
        }
    };

    Ok(match answer {
        Ok(Some(response)) => {
            let sent_at = traffic.record_response();
            Some(decode_append_response(peers, member, term, sent_at, response))
        }
        Ok(None) => None,
        Err(status) => Some(Err(status_to_rpc_error(&status))),
    })
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        self.send_heartbeat(request).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> futures::future::BoxFuture<
        's,
        Result<
            BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>,
            RPCError<TypeConfig>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.class == ConnectionClass::Control {
            return std::future::ready(Ok(self.send_heartbeats(input))).boxed();
        }

        if self.has_probed {
            return self.open_append(input).boxed();
        }

        self.has_probed = true;
        self.send_first_request(input)
            .map(|answer| Ok(futures::stream::iter(answer?.map(Ok)).boxed()))
            .boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.control_client()?;
        let response = self.call_with_deadline(client.vote(vote_request_to_wire(&request))).await?;
        vote_response_from_wire(response, self.peers.now()).map_err(unreachable)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.control_client()?;
        let sent_at = Instant::now();
        let response =
            self.call_with_deadline(client.pre_vote(vote_request_to_wire(&request))).await?;

        // Record the round-trip time of the pre-vote, so that the election allows for the current
        // latency even if it has only just increased.
        self.peers.round_trips.record(self.member.id, sent_at.elapsed());
        vote_response_from_wire(response, self.peers.now()).map_err(unreachable)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.wait_until_joined().await.map_err(StreamingError::from)?;

        // The handshake fails if the member's log is newer than the cluster's, because a snapshot
        // must not replace that log.
        self.peers
            .handshake(&self.member, vote.leader_id.term)
            .await
            .map_err(|message| StreamingError::from(unreachable(message_error(message))))?;
        let mut client = self.client().map_err(StreamingError::from)?;

        let file = snapshot.snapshot;
        let header = snapshot_header_to_wire(&vote, &snapshot.meta, file.meta());
        let (sender, chunks) = tokio::sync::mpsc::channel(MAX_READ_AHEAD_CHUNKS);
        let peers = self.peers.clone();
        let to = self.member.id;
        let size_bytes = file.bytes();
        let sending = tokio::spawn(send_chunks(file, header, sender, move || peers.is_denied(to)));
        let send_error = wait_for_send_error(sending, size_bytes);

        let call = client.install_snapshot(tokio_stream::wrappers::ReceiverStream::new(chunks));
        let response = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            // A failed reader cuts the stream short, so the call fails as well. The reader's error
            // is more informative.
            error = send_error => return Err(self.on_snapshot_send_error(&error)),
            response = call => response,
        };

        let response = response.map_err(|status| {
            self.peers.rejections.on_snapshot_send_failed(to, status.message());
            if status.code() == tonic::Code::DataLoss {
                self.peers.notify_snapshot_refused();
                // An immediate retry would not help.
                return StreamingError::Unreachable(Unreachable::new(&status));
            }
            StreamingError::Network(NetworkError::new(&status))
        })?;

        let received_vote = vote_from_wire(response.into_inner().vote, self.peers.now())
            .map_err(|error| StreamingError::Network(NetworkError::new(&error)))?;
        let own_id = self.peers.identity().id;
        let term = vote.leader_id.term;
        Ok(SnapshotResponse::new(sanitise_response_vote(received_vote, own_id, term, to)))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.control_client()?;
        let wire = pb::TransferLeaderRequest {
            from: Some(vote_to_wire(request.from_leader())),
            to: *request.to_node_id(),
            last_log_id: request.last_log_id().map(log_id_to_wire),
        };

        let response = self.call_with_deadline(client.transfer_leader(Request::new(wire))).await?;
        if response.accepted {
            Ok(Ok(()))
        } else {
            Err(unreachable(message_error(response.refusal)))
        }
    }
}
