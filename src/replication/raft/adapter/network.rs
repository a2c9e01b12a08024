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
        let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
        let outgoing = futures::stream::iter([first]).chain(outgoing);

        let mut answers = client.append(outgoing).await?.into_inner();
        let answer = answers.message().await?.ok_or_else(|| Status::unavailable("no answer"))?;
        Ok((Self { address, requests, answers }, answer))
    }

    async fn exchange(&mut self, request: pb::AppendRequest) -> Result<pb::AppendResponse, Status> {
        let ended = || Status::unavailable("no answer");

        // If the stream has ended, its final status is more informative than the send error.
        let sent = self.requests.send(request).await.map_err(|_| ended());
        let answer = self.answers.message().await?;
        sent.and(answer.ok_or_else(ended))
    }
}

/// Wraps an error as `Unreachable`, which makes openraft back off. Used when no response arrived,
/// or when the member cannot serve the request.
fn unreachable(error: impl std::error::Error + 'static) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&error))
}

fn status_to_rpc_error(status: &Status) -> RPCError<TypeConfig> {
    // Neither a full disk nor a disk copy's refusal ends immediately, so make openraft back off.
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
    /// Openraft starts to replicate to a learner when it appends that entry. If the next leader
    /// discarded the entry, the server would have data without being a member. It could then not be
    /// added again, because it would look like a server from before a restore (I7).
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
        let released = new_learners.wait_for(|waiting| !waiting.contains(&self.member.id));
        tokio::time::timeout(RESPONSE_TIMEOUT, released)
            .await
            .map_err(|_| unreachable(message_error("its snapshot is not ready yet")))?
            .map(drop)
            .map_err(unreachable)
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
    fn control(&self) -> Result<PeerClient, RPCError<TypeConfig>> {
        self.peers.client(&self.member, ConnectionClass::Control).map_err(unreachable)
    }

    /// Sends one request without entries over the heartbeat stream. After a timeout, the next call
    /// opens a new stream, so a response is never mistaken for that of a later request.
    async fn send_heartbeat(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let heartbeats = self.heartbeats.take();
        let heartbeats =
            heartbeats.filter(|stream| self.peers.is_valid_at(&self.member, &stream.address));

        let term = request.vote.leader_id.term;
        let matching = request.prev_log_id.as_ref();
        let matching = matching.map(position);
        let request = encode_with_quorum_age(&self.peers, request);
        let sent = Some(LogicalTime::now());

        let exchange = async {
            match heartbeats {
                Some(mut stream) => stream.exchange(request).await.map(|answer| (stream, answer)),
                None => HeartbeatStream::open(self.address()?, self.control()?, request).await,
            }
            .map_err(unreachable)
        };
        let (heartbeats, answer) =
            tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await.map_err(unreachable)??;

        let result = decode_append_response(&self.peers, self.member.id, term, sent, answer)?;
        if let (Err(AppendError::Conflict { .. }), Some(matching)) = (&result, matching)
            && !self.peers.is_reverted(self.member.id)
        {
            return Err(self.lost_entries(term, matching));
        }

        // The follower closes the stream after a rejection.
        self.heartbeats = result.is_ok().then_some(heartbeats);
        Ok(result)
    }

    /// Handles a conflict response to a heartbeat. A heartbeat refers to the last entry that the
    /// member acknowledged, so a member that lacks the entry has lost it. Openraft would panic, so
    /// the member is reported to openraft as unreachable, and is told the reason.
    fn lost_entries(&self, term: u64, matching: Position) -> RPCError<TypeConfig> {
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
        let answers = futures::stream::unfold((self, input), |(connection, mut input)| async {
            let request = input.next().await?;
            Some((connection.send_heartbeat(request).await, (connection, input)))
        });
        answers.boxed()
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

    /// Sends only the first request of `input`, with retries. Openraft sends any others in its next
    /// stream.
    async fn probe(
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
        let greeting = self.peers.handshake(&self.member, term).await;
        greeting.map_err(|message| unreachable(message_error(message)))?;

        let traffic = InFlightTracker::default();
        let peers_for_encoding = self.peers.clone();
        // End the stream at the first batch for which the member is on the deny-list or has moved
        // to another address.
        let peers_for_check = self.peers.clone();
        let receiver = self.member.clone();
        let opened_address = address.clone();
        let allowed = futures::stream::once(std::future::ready(first))
            .chain(Box::pin(piggyback_commits(input, |request| request.entries.is_empty())))
            .take_while(move |_| {
                std::future::ready(peers_for_check.is_valid_at(&receiver, &opened_address))
            });
        let requests = traffic.track(
            allowed.map(move |request| encode_with_quorum_age(&peers_for_encoding, request)),
        );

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

/// Decodes a follower's response to a batch of `term`. `sent` is when the batch was sent, or `None`
/// for an unsolicited response, which confirms no read.
fn decode_append_response(
    peers: &Peers,
    member: NodeId,
    term: u64,
    sent: Option<LogicalTime>,
    answer: pb::AppendResponse,
) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
    let result = append_result_from_wire(answer, peers.now()).map_err(unreachable)?;
    if let Some(sent) = sent.filter(|_| result.is_ok() && !peers.is_denied(member)) {
        peers.confirmations.record(member, term, sent);
    }

    let own_id = peers.identity().id;
    Ok(result.map_err(|error| match error {
        AppendError::HigherVote(vote) => {
            AppendError::HigherVote(sanitise_response_vote(vote, own_id, term, member))
        }
        conflict @ AppendError::Conflict { .. } => conflict,
    }))
}

/// Waits for a follower's next response. With no request in flight, the follower may stay silent
/// indefinitely. Otherwise a deadline applies, which is known only once a request is in flight.
async fn next_append_response(
    peers: &Peers,
    member: NodeId,
    term: u64,
    answers: &mut tonic::Streaming<pb::AppendResponse>,
    traffic: &InFlightTracker,
) -> Result<Option<Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, Elapsed> {
    let answer = loop {
        let until = traffic.deadline().unwrap_or_else(|| Instant::now() + RESPONSE_TIMEOUT);
        match tokio::time::timeout_at(until, answers.message()).await {
            Ok(answer) => break answer,
            Err(elapsed) if traffic.deadline().is_some_and(|until| until <= Instant::now()) => {
                return Err(elapsed);
            }
            Err(_) => {}
        }
    };

    Ok(match answer {
        Ok(Some(response)) => {
            Some(decode_append_response(peers, member, term, traffic.record_response(), response))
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

        if std::mem::replace(&mut self.has_probed, true) {
            return self.open_append(input).boxed();
        }

        self.probe(input).map(|answer| Ok(futures::stream::iter(answer?.map(Ok)).boxed())).boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.control()?;
        let response = self.call_with_deadline(client.vote(vote_request_to_wire(&request))).await?;
        vote_response_from_wire(response, self.peers.now()).map_err(unreachable)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.control()?;
        let sent = Instant::now();
        let response =
            self.call_with_deadline(client.pre_vote(vote_request_to_wire(&request))).await?;

        // An election must succeed even if the distance has only just grown.
        self.peers.round_trips.record(self.member.id, sent.elapsed());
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

        // A snapshot must not replace a log that is newer than the cluster's.
        let greeting = self.peers.handshake(&self.member, vote.leader_id.term).await;
        greeting.map_err(|message| StreamingError::from(unreachable(message_error(message))))?;
        let mut client = self.client().map_err(StreamingError::from)?;

        let file = snapshot.snapshot;
        let header = snapshot_header_to_wire(&vote, &snapshot.meta, file.meta());
        let (sender, chunks) = tokio::sync::mpsc::channel(MAX_READ_AHEAD_CHUNKS);
        let peers = self.peers.clone();
        let to = self.member.id;
        let denied = move || peers.is_denied(to);
        let size_bytes = file.bytes();
        let sending = tokio::spawn(send_chunks(file, header, sender, denied));
        let unsent = wait_for_send_error(sending, size_bytes);

        let call = client.install_snapshot(tokio_stream::wrappers::ReceiverStream::new(chunks));
        let response = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            // A failed reader cuts the stream short, so the call fails as well. The reader's error
            // is more informative.
            error = unsent => return Err(self.on_snapshot_send_error(&error)),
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
        let mut client = self.control()?;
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
