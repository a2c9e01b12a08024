//! Connections to the other nodes, and who must be at their end.
//!
//! Every call says which cluster, node and incarnation sends it and which it means to reach; the receiver checks all of
//! it against its certificate, its own identity and the membership (I7).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_core::clock::SharedClock;
use holdfast_core::crypto::Authority;
use holdfast_core::domain::{Incarnation, NodeId, Timestamp};
use holdfast_proto::peer::v1 as pb;
use holdfast_proto::peer::v1::peer_service_client::PeerServiceClient;
use holdfast_proto::peer::v1::unseal_service_client::UnsealServiceClient;
use holdfast_state::{Position, StateVersion};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use uuid::Uuid;

use super::addresses::AddressBook;
use super::api::{Hello, Identity, Member, RaftError};
use super::applied::AppliedState;
use super::confirm::Confirmations;
use super::dial::Dial;
use super::shut_out::ShutOut;

/// Metadata of every call between nodes: the cluster (UUID).
pub const CLUSTER: &str = "holdfast-cluster";
/// Metadata of every call between nodes: the sender's node id.
pub const FROM_NODE: &str = "holdfast-from-node";
/// Metadata of every call between nodes: the life of the sender's data directory (UUID).
pub const FROM_INCARNATION: &str = "holdfast-from-incarnation";
/// Metadata of every call between nodes: the node that is meant.
pub const TO_NODE: &str = "holdfast-to-node";
/// Metadata of calls to members: the life of the data directory that is meant (UUID).
pub const TO_INCARNATION: &str = "holdfast-to-incarnation";

/// Largest message between nodes: a batch of entries of the log store's step size, or one entry of the largest
/// request, and room for the framing.
pub const PEER_MESSAGE_BYTES: usize = 4 * 1024 * 1024;
/// HTTP/2 window: a whole message may be under way.
const PEER_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a connection may leave a ping unanswered where small messages go to and fro.
const KEEPALIVE: Duration = Duration::from_secs(1);
/// The same where much is sent: a ping waits behind what was sent before it, which takes seconds on a slow link. Whether a member
/// is there is found out elsewhere, and answers to entries and pieces of snapshots have deadlines of their own.
const BULK_KEEPALIVE: Duration = Duration::from_secs(30);
/// How often such a connection is pinged. A snapshot whose other end is gone without a word waits this long, and then for
/// the ping, before it is sent anew.
const BULK_PING: Duration = Duration::from_secs(5);
/// How long a node that may join is given to answer.
const GREETING: Duration = Duration::from_secs(3);
const GREETING_PAUSE: Duration = Duration::from_millis(100);

/// What a connection is for. Each purpose has its own, so that a snapshot never delays a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    /// Replication of the log.
    Log,
    /// Heartbeats, votes, status.
    Control,
    /// Snapshots.
    Bulk,
    /// Forwarded commands and read indexes.
    Forward,
}

type Stamped = InterceptedService<Channel, Stamp>;
pub(crate) type PeerClient = PeerServiceClient<Stamped>;

/// Stamps each call with who sends it and whom it is for.
#[derive(Clone)]
pub struct Stamp {
    values: Arc<[(&'static str, MetadataValue<Ascii>)]>,
}

impl Interceptor for Stamp {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (key, value) in self.values.iter() {
            request.metadata_mut().insert(*key, value.clone());
        }
        Ok(request)
    }
}

/// Whether no answer came in time, rather than a bad one.
fn is_silence(status: &Status) -> bool {
    use tonic::Code::{Cancelled, DeadlineExceeded, Unavailable};
    matches!(status.code(), Cancelled | DeadlineExceeded | Unavailable)
}

/// Connections to the other nodes.
pub(crate) struct Peers {
    identity: Identity,
    /// Drawn anew at each start.
    process: Uuid,
    dial: Arc<dyn Dial>,
    clock: SharedClock,
    channels: Mutex<BTreeMap<(NodeId, String, Lane), Channel>>,
    acknowledged: Mutex<BTreeMap<NodeId, (u64, Position)>>,
    /// Members that run on a copy of their disk, and get the log again from where that ends.
    reverted: Mutex<BTreeSet<NodeId>>,
    revert: OnceLock<Box<dyn Fn(NodeId) + Send + Sync>>,
    /// Told when a snapshot could not be read or was refused by its receiver.
    refused: Notify,
    quorum_age: OnceLock<QuorumAge>,
    /// Knows where the members are.
    book: OnceLock<AddressBook>,
    /// Knows the deny-list.
    applied: OnceLock<Arc<AppliedState>>,
    /// Who has accepted this node as the leader, and when.
    pub(crate) confirmations: Confirmations,
    /// What is known of refused calls.
    pub shut_out: ShutOut,
    /// Where the node was started. Its connections are served there, whoever uses one first.
    pub runtime: Handle,
}

/// Tells the time since this node, as the leader, last had proof of a quorum.
type QuorumAge = Box<dyn Fn() -> Option<Duration> + Send + Sync>;

impl Peers {
    pub fn new(identity: Identity, dial: Arc<dyn Dial>, clock: SharedClock) -> Self {
        Self {
            identity,
            process: holdfast_core::runtime::draw_uuid(),
            dial,
            clock,
            channels: Mutex::new(BTreeMap::new()),
            acknowledged: Mutex::new(BTreeMap::new()),
            reverted: Mutex::default(),
            revert: OnceLock::new(),
            refused: Notify::new(),
            quorum_age: OnceLock::new(),
            book: OnceLock::new(),
            applied: OnceLock::new(),
            confirmations: Confirmations::default(),
            shut_out: ShutOut::default(),
            runtime: Handle::current(),
        }
    }

    /// Whether anybody listens at the address of another node.
    pub async fn knock(&self, member: &Member) -> std::io::Result<()> {
        let address = self.address(member).map_err(|error| std::io::Error::other(error.why()))?;
        self.dial.knock(&address).await
    }

    /// Says where the members' addresses are known from now on. Only the first word counts.
    pub(crate) fn tell_addresses(&self, book: AddressBook) {
        drop(self.book.set(book));
    }

    pub(crate) fn book(&self) -> Option<&AddressBook> {
        self.book.get()
    }

    /// Where a member is reached now: it may have moved since whoever holds `member` learnt of it.
    pub fn address(&self, member: &Member) -> Result<String, RaftError> {
        let Some(book) = self.book.get() else { return Ok(member.peer_address.clone()) };
        let moving = || RaftError::Membership(format!("node {} is moving", member.id));
        book.address(member).ok_or_else(moving)
    }

    /// Whether what a member says at an address still counts: it has not moved, and is not denied.
    pub fn counts(&self, member: &Member, address: &str) -> bool {
        !self.is_denied(member.id) && self.address(member).is_ok_and(|now| now == address)
    }

    /// Says where the age of the last proof of a quorum is known from now on. Only the first word counts.
    pub(crate) fn tell_quorum_age(&self, age: QuorumAge) {
        drop(self.quorum_age.set(age));
    }

    /// Takes another certificate and CA for calls that begin from now on: a connection with the old ones would be refused
    /// once they end.
    pub fn renew(&self, authority: Authority, certificate: holdfast_core::tls::Identity) {
        self.dial.renew(authority, certificate);
        self.channels.lock().clear();
    }

    /// Says where the deny-list is known from now on. Only the first word counts.
    pub(crate) fn tell_denied(&self, applied: Arc<AppliedState>) {
        drop(self.applied.set(applied));
    }

    /// Whether a node is on the deny-list. Nothing is sent to such a one, and nothing that it says counts: whoever has
    /// its key may run anything there.
    pub(crate) fn is_denied(&self, node: NodeId) -> bool {
        self.applied.get().is_some_and(|applied| applied.is_denied(node))
    }

    /// Time since this node, as the leader, last had proof of a quorum, in milliseconds, rounded up.
    pub(crate) fn quorum_age_ms(&self) -> Option<u64> {
        let age = self.quorum_age.get()?()?;
        u64::try_from(age.as_millis()).ok().map(|age| age.saturating_add(1))
    }

    /// A snapshot of this node could not be read, or its receiver found it damaged.
    pub(crate) fn note_snapshot_refused(&self) {
        self.refused.notify_one();
    }

    /// Waits until a snapshot is refused.
    pub(crate) async fn snapshot_refused(&self) {
        self.refused.notified().await;
    }

    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// What tells this process from another one with a copy of its data directory.
    pub fn process(&self) -> Uuid {
        self.process
    }

    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// A client of a member. Connects when it is first used, and again after each failure.
    pub fn client(&self, member: &Member, lane: Lane) -> Result<PeerClient, RaftError> {
        self.client_at(member.id, &self.address(member)?, Some(member.incarnation), lane)
    }

    /// A client that asks a member for the root key.
    pub(crate) fn unseal_client(
        &self,
        member: &Member,
    ) -> Result<UnsealServiceClient<Stamped>, RaftError> {
        let (id, incarnation) = (member.id, Some(member.incarnation));
        let stamped = self.stamped(id, &self.address(member)?, incarnation, Lane::Control)?;
        Ok(UnsealServiceClient::new(stamped))
    }

    fn client_at(
        &self,
        to: NodeId,
        address: &str,
        incarnation: Option<Incarnation>,
        lane: Lane,
    ) -> Result<PeerClient, RaftError> {
        let client = PeerServiceClient::new(self.stamped(to, address, incarnation, lane)?);
        Ok(client
            .max_decoding_message_size(PEER_MESSAGE_BYTES)
            .max_encoding_message_size(PEER_MESSAGE_BYTES))
    }

    fn stamped(
        &self,
        to: NodeId,
        address: &str,
        incarnation: Option<Incarnation>,
        lane: Lane,
    ) -> Result<Stamped, RaftError> {
        if self.is_denied(to) {
            let what = format!("the certificate of node/{to} was denied by an administrator");
            return Err(RaftError::Membership(what));
        }
        let mut values = vec![
            (CLUSTER, self.identity.cluster.to_string()),
            (FROM_NODE, self.identity.id.to_string()),
            (FROM_INCARNATION, self.identity.incarnation.to_string()),
            (TO_NODE, to.to_string()),
        ];
        values.extend(incarnation.map(|incarnation| (TO_INCARNATION, incarnation.to_string())));
        let values: Result<Vec<_>, _> = values
            .into_iter()
            .map(|(key, value)| MetadataValue::try_from(value).map(|value| (key, value)))
            .collect();
        let values =
            values.map_err(|_| RaftError::Membership("an id is no metadata value".into()))?;
        let stamp = Stamp { values: values.into() };
        Ok(InterceptedService::new(self.channel(to, address, lane)?, stamp))
    }

    fn channel(&self, to: NodeId, address: &str, lane: Lane) -> Result<Channel, RaftError> {
        let key = (to, address.to_owned(), lane);
        if let Some(channel) = self.channels.lock().get(&key) {
            return Ok(channel.clone());
        }
        let (ping, keepalive) = match lane {
            Lane::Log | Lane::Bulk => (BULK_PING, BULK_KEEPALIVE),
            Lane::Control | Lane::Forward => (KEEPALIVE, KEEPALIVE),
        };
        // The dial makes the TLS connection; the scheme only names the authority.
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| RaftError::Membership(format!("peer address {address}: {error}")))?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(ping)
            .keep_alive_timeout(keepalive)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(PEER_WINDOW_BYTES)
            .initial_connection_window_size(PEER_WINDOW_BYTES);
        let _there = self.runtime.enter();
        let channel = self.dial.channel(&endpoint, to, CONNECT_TIMEOUT)?;
        self.channels.lock().insert(key, channel.clone());
        Ok(channel)
    }

    /// Makes the next call to a member over this lane open a new connection.
    pub(crate) fn hang_up(&self, member: &Member, lane: Lane) {
        self.channels.lock().retain(|(id, _, of), _| (*id, *of) != (member.id, lane));
    }

    /// Notes that `member` has everything up to `position` on its disk, as its leader of `term` saw.
    pub(crate) fn note_acknowledged(&self, member: NodeId, term: u64, position: Position) {
        self.reverted.lock().remove(&member);
        let mut acknowledged = self.acknowledged.lock();
        let entry = acknowledged.entry(member).or_insert((term, position));
        if entry.0 != term || entry.1 < position {
            *entry = (term, position);
        }
    }

    /// Tells how this node, as the leader, has the log of a member searched anew.
    pub(crate) fn tell_revert(&self, revert: Box<dyn Fn(NodeId) + Send + Sync>) {
        // There is one consensus to a node.
        drop(self.revert.set(revert));
    }

    /// From now on the member is not taken for one that lost what it had acknowledged.
    pub(crate) fn note_reverted(&self, member: NodeId) {
        self.acknowledged.lock().remove(&member);
        self.reverted.lock().insert(member);
    }

    /// Whether the consensus expects that a member lacks entries which it had acknowledged.
    pub(crate) fn is_reverted(&self, member: NodeId) -> bool {
        self.reverted.lock().contains(&member)
    }

    /// Greets a member, and tells it what this leader saw it acknowledge in `term`: refuses it if its log ends below that, as an older
    /// copy of its data does (I7). The member then refuses itself.
    pub async fn greet(&self, member: &Member, term: u64) -> Result<(), String> {
        let address = self.address(member).map_err(RaftError::why)?;
        self.greet_at(&address, member, term).await.map(drop)
    }

    /// What this leader of `term` saw a member acknowledge.
    pub fn acknowledged(&self, member: NodeId, term: u64) -> Option<Position> {
        let acknowledged = self.acknowledged.lock();
        acknowledged.get(&member).filter(|(of, _)| *of == term).map(|(_, position)| *position)
    }

    /// Greets a member in the same way at an address that it says is its own now.
    pub(crate) async fn greet_at(
        &self,
        address: &str,
        member: &Member,
        term: u64,
    ) -> Result<Hello, String> {
        let seen = self.acknowledged(member.id, term);
        let client = self.client_at(member.id, address, Some(member.incarnation), Lane::Control);
        let client = client.map_err(RaftError::why)?;
        let known = pb::HelloRequest {
            acknowledged: seen.map(|seen| pb::LogId { term: seen.term, index: seen.index }),
            term,
        };
        let hello = self.greet_with(client, member.id, known).await;
        let hello = hello.map_err(|error| error.to_string())?;
        let lost = seen.filter(|seen| hello.last_log.is_none_or(|last| last.index < seen.index));
        match lost {
            None => Ok(hello),
            Some(_) if hello.copied => {
                tracing::warn!(
                    node = member.id.get(),
                    "a member runs on a copy of its disk: it gets what it lacks, and has no vote before"
                );
                if let Some(revert) = self.revert.get() {
                    revert(member.id);
                }
                Err(format!("node {} runs on a copy of its disk", member.id))
            }
            Some(seen) => {
                tracing::error!(
                    node = member.id.get(),
                    acknowledged = seen.index,
                    last = hello.last_log.map(|last| last.index),
                    "a member lost entries that it had acknowledged; replace it under a new id"
                );
                Err(format!("node {} lost entries that it had acknowledged", member.id))
            }
        }
    }

    /// Who answers as a node at an address, if anybody does at once.
    pub(crate) async fn answers_at(&self, node: NodeId, address: &str) -> Option<Hello> {
        let client = self.client_at(node, address, None, Lane::Control).ok()?;
        let answer = self.greet_with(client, node, pb::HelloRequest::default()).await;
        self.channels.lock().remove(&(node, address.to_owned(), Lane::Control));
        answer.ok()
    }

    /// Greets a running node that may not be a member yet.
    pub async fn hello(&self, to: NodeId, address: &str) -> Result<Hello, RaftError> {
        let client = self.client_at(to, address, None, Lane::Control)?;
        let deadline = Instant::now() + GREETING;
        loop {
            match self.greet_with(client.clone(), to, pb::HelloRequest::default()).await {
                Ok(hello) => return Ok(hello),
                // A busy machine may take longer than a connection between members does.
                Err(status) if is_silence(&status) && Instant::now() < deadline => {
                    tokio::time::sleep(GREETING_PAUSE).await;
                }
                Err(status) => {
                    let what = format!("node {to} at {address}: {}", status.message());
                    return Err(RaftError::Membership(what));
                }
            }
        }
    }

    async fn greet_with(
        &self,
        mut client: PeerClient,
        to: NodeId,
        known: pb::HelloRequest,
    ) -> Result<Hello, Status> {
        let mut request = Request::new(known);
        request.set_timeout(CONNECT_TIMEOUT);
        let hello = client.hello(request).await?.into_inner();
        if hello.node_id != to.get() {
            return Err(Status::failed_precondition(format!(
                "node {} answers there",
                hello.node_id
            )));
        }
        let incarnation = Incarnation::from_slice(&hello.incarnation)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let last_log = hello.last_log.map(|id| Position { term: id.term, index: id.index });
        let process = Uuid::from_slice(&hello.process)
            .map_err(|_| Status::invalid_argument("process must have 16 bytes"))?;
        let knows = StateVersion::new(hello.state_version);
        Ok(Hello { id: to, incarnation, last_log, process, knows, copied: hello.copied })
    }
}
