//! Tests that no input from another node makes a decoder panic. A peer is authenticated by its
//! certificate, but may still be faulty.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_core::domain::{Incarnation, NodeId, Timestamp};
use holdfast_core::testing::survives;
use holdfast_proto::peer::v1 as pb;
use holdfast_state::Position;
use prost::Message;

use super::adapter::types::{Membership, StoredMembership, log_id};
use super::adapter::wire::*;
use super::api::Member;
use super::membership::{Change, change_from_wire, change_to_wire};

const NOW: Timestamp = Timestamp::from_millis(1_700_000_000_000);

fn decoded<M: Message + Default>(bytes: &[u8], take: impl Fn(M) -> bool) -> bool {
    M::decode(bytes).is_ok_and(take)
}

fn member(id: u64) -> Member {
    Member {
        id: NodeId::new(id),
        peer_address: format!("10.0.0.{id}:7402"),
        client_address: format!("10.0.0.{id}:7401"),
        incarnation: Incarnation::from_bytes([7; 16]),
    }
}

fn vote() -> pb::RaftVote {
    pb::RaftVote { term: 3, node_id: Some(1), committed: true }
}

fn membership() -> StoredMembership {
    let members: BTreeMap<_, _> = (1..=3).map(|id| (id, member(id))).collect();
    let membership = Membership::new(vec![[1, 2].into(), [1, 2, 3].into()], members).unwrap();
    StoredMembership::new(Some(log_id(Position { term: 1, index: 4 })), membership)
}

fn append(payloads: Vec<pb::entry::Payload>) -> pb::AppendRequest {
    let entries = payloads.into_iter().zip(8..).map(|(payload, index)| pb::Entry {
        log_id: Some(pb::LogId { term: 3, index }),
        payload: Some(payload),
    });
    pb::AppendRequest {
        vote: Some(vote()),
        prev_log_id: Some(pb::LogId { term: 3, index: 7 }),
        leader_commit: Some(pb::LogId { term: 3, index: 6 }),
        entries: entries.collect(),
        quorum_age_ms: None,
    }
}

#[test]
fn append_request_decoder_survives_arbitrary_bytes() {
    use pb::entry::Payload;
    let stored = membership();
    let message = append(vec![
        Payload::Blank(true),
        Payload::Command(Bytes::from_static(b"x")),
        Payload::Membership(membership_to_wire(stored.membership())),
    ]);
    let last = pb::AppendRequest {
        prev_log_id: Some(pb::LogId { term: 3, index: u64::MAX }),
        ..append(vec![])
    };

    survives(vec![message.encode_to_vec(), last.encode_to_vec()], |bytes| {
        decoded(bytes, |request: pb::AppendRequest| append_from_wire(request, NOW).is_ok())
    });
}

#[test]
fn vote_and_response_decoders_survive_arbitrary_bytes() {
    let request = pb::VoteRequest {
        vote: Some(vote()),
        last_log_id: Some(pb::LogId { term: 3, index: 7 }),
        transfer_from: Some(vote()),
    };
    survives(vec![request.encode_to_vec()], |bytes| {
        decoded(bytes, |request: pb::VoteRequest| vote_request_from_wire(request, NOW).is_ok())
    });

    let response =
        pb::VoteResponse { vote: Some(vote()), granted: true, last_log_id: request.last_log_id };
    survives(vec![response.encode_to_vec()], |bytes| {
        decoded(bytes, |response: pb::VoteResponse| vote_response_from_wire(response, NOW).is_ok())
    });

    let results = [
        pb::append_response::Result::Conflict(pb::AppendConflict {
            log_id: Some(pb::LogId { term: 3, index: 7 }),
            hint: vec![pb::LogId { term: 2, index: 5 }],
        }),
        pb::append_response::Result::HigherVote(vote()),
        pb::append_response::Result::Accepted(pb::AppendAccepted { log_id: None }),
    ];
    let results = results.map(|result| pb::AppendResponse { result: Some(result) });
    survives(results.iter().map(Message::encode_to_vec).collect(), |bytes| {
        decoded(bytes, |response: pb::AppendResponse| {
            append_result_from_wire(response, NOW).is_ok()
        })
    });
}

#[test]
fn membership_and_snapshot_header_decoders_survive_arbitrary_bytes() {
    let stored = membership();
    survives(vec![encode_stored_membership(&stored).to_vec()], |bytes| {
        decode_stored_membership(bytes).is_ok()
    });

    let header = pb::SnapshotHeader {
        vote: Some(vote()),
        last_log_id: Some(pb::LogId { term: 3, index: 7 }),
        membership: Some(stored_membership_to_wire(&stored)),
        size_bytes: u64::MAX,
        state_version: 1,
    };
    survives(vec![header.encode_to_vec()], |bytes| {
        decoded(bytes, |header: pb::SnapshotHeader| snapshot_header_from_wire(header, NOW).is_ok())
    });

    let changes = [
        Change::AddLearner(member(4)),
        Change::Promote(NodeId::new(4)),
        Change::Remove(NodeId::new(4)),
        Change::Transfer(None),
        Change::Relocate(member(4)),
    ];
    let changes = changes.iter().map(|change| change_to_wire(change).encode_to_vec());
    survives(changes.collect(), |bytes| {
        decoded(bytes, |request: pb::MembershipRequest| change_from_wire(request).is_ok())
    });
}

/// Returns well-formed messages of each kind, as seeds for the corpora in `fuzz/`.
pub(super) fn seeds() -> Vec<holdfast_core::fuzzing::Seed> {
    use pb::entry::Payload;
    use pb::{append_response, forward_response};

    let stored = membership();
    let log_id = Some(pb::LogId { term: 3, index: 7 });
    let payloads = vec![
        Payload::Blank(true),
        Payload::Command(Bytes::from_static(b"x")),
        Payload::Membership(membership_to_wire(stored.membership())),
    ];
    let header = pb::SnapshotHeader {
        vote: Some(vote()),
        last_log_id: log_id,
        membership: Some(stored_membership_to_wire(&stored)),
        size_bytes: 12_345,
        state_version: 1,
    };
    let chunk =
        pb::SnapshotChunk { header: Some(header), offset: 0, data: "data".into(), done: true };
    let transfer = pb::TransferLeaderRequest { from: Some(vote()), to: 2, last_log_id: log_id };
    let change = change_to_wire(&Change::AddLearner(member(4)));
    let request = pb::VoteRequest { vote: Some(vote()), last_log_id: log_id, ..Default::default() };
    let (command, applied) = command_and_answer();
    let forward = pb::ForwardRequest { sequence: 5, command };
    let requests = [
        ("append", append(payloads).encode_to_vec()),
        ("heartbeat", append(vec![]).encode_to_vec()),
        ("vote", request.encode_to_vec()),
        ("snapshot", chunk.encode_to_vec()),
        ("transfer", transfer.encode_to_vec()),
        ("membership", change.encode_to_vec()),
        ("stored-membership", encode_stored_membership(&stored).to_vec()),
        ("forward", forward.encode_to_vec()),
        ("root-key", pb::GetRootKeyRequest { public_key: vec![7; 1216].into() }.encode_to_vec()),
    ];

    let root_key = pb::GetRootKeyResponse {
        encapsulated_key: vec![7; 1120].into(),
        ciphertext: vec![8; 48].into(),
        seals: 2,
        log_id,
    };
    let granted = pb::VoteResponse { vote: Some(vote()), granted: true, last_log_id: log_id };
    let conflict = append_response::Result::Conflict(pb::AppendConflict { log_id, hint: vec![] });
    let conflict = pb::AppendResponse { result: Some(conflict) };
    let result = Some(forward_response::Result::Applied(applied));
    let forwarded = pb::ForwardResponse { sequence: 5, result };
    let state = pb::StateDigest { index: 1024, digest: vec![7; 32].into() };
    let compared = pb::CompareResponse { states: vec![state], ..Default::default() };
    let report = holdfast_proto::v1::MemberStatus {
        term: 3,
        state_digest: vec![7; 32].into(),
        audit_head: Some(holdfast_proto::v1::AuditHead { sequence: 3, hash: vec![8; 32].into() }),
        version: "1.0".to_owned(),
        ..Default::default()
    };
    let answers = [
        ("vote", granted.encode_to_vec()),
        ("append", conflict.encode_to_vec()),
        ("snapshot", pb::InstallSnapshotResponse { vote: Some(vote()) }.encode_to_vec()),
        ("forward", forwarded.encode_to_vec()),
        ("compare", compared.encode_to_vec()),
        ("read-index", pb::ReadIndexResponse { log_id }.encode_to_vec()),
        ("status", report.encode_to_vec()),
        ("root-key", root_key.encode_to_vec()),
    ];

    let requests = requests.map(|(name, bytes)| ("peer_request", name.to_owned(), bytes));
    let answers = answers.map(|(name, bytes)| ("peer_answer", name.to_owned(), bytes));
    requests.into_iter().chain(answers).collect()
}

/// Returns an encoded command and its encoded result, as one node forwards them to another.
fn command_and_answer() -> (bytes::Bytes, bytes::Bytes) {
    use holdfast_core::domain::{Actor, NodeId, RequestId, Timestamp};
    use holdfast_state::{Command, CommandBody, Entry, Machine, MemoryStore, Position, codec};

    let command = codec::encode_command(&Command {
        salt: Default::default(),
        actor: Actor::Node(NodeId::new(1)),
        certificate: None,
        address: None,
        claims: Default::default(),
        request_id: RequestId::from_bytes([7; 16]),
        time: Timestamp::from_millis(5),
        body: CommandBody::BeginBackup(0),
    });

    let mut machine = Machine::open(std::sync::Arc::new(MemoryStore::default())).unwrap();
    let entry = (Position { term: 1, index: 1 }, Entry::Command(command.clone()));
    (command, codec::encode_applied(&machine.apply([entry]).unwrap()[0]))
}
