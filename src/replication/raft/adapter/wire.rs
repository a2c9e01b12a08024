//! Converts between openraft's messages and holdfast.peer.v1. Every received field is validated,
//! and no input causes a panic.

use bytes::Bytes;
use holdfast_core::domain::{Incarnation, NodeId, Timestamp};
use holdfast_proto::peer::v1 as pb;
use holdfast_state::Position;
use openraft::EntryPayload;
use openraft::impls::leader_id_std::LeaderId;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, VoteRequest, VoteResponse,
};
use prost::Message as _;

use super::types::{
    CommandBytes, Entry, LogId, Membership, SnapshotMeta, StoredMembership, TypeConfig, Vote,
    log_id, position,
};
use crate::raft::api::Member;
use crate::storage::snapshot::SnapshotMeta as SnapshotFileMeta;
use crate::storage::wal::MAX_ENTRY_BYTES;

/// Error for a malformed message from another node. Contains a description of the defect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed peer message: {0}")]
pub(crate) struct WireError(pub(crate) &'static str);

pub(crate) fn log_id_to_wire(id: &LogId) -> pb::LogId {
    let Position { term, index } = position(id);
    pb::LogId { term, index }
}

pub(crate) fn log_id_from_wire(id: pb::LogId) -> LogId {
    log_id(Position { term: id.term, index: id.index })
}

pub(crate) fn vote_to_wire(vote: &Vote) -> pb::RaftVote {
    pb::RaftVote {
        term: vote.leader_id.term,
        node_id: Some(vote.leader_id.voted_for),
        committed: vote.committed,
    }
}

/// Decodes a vote received at `now`, and rejects implausibly high terms.
///
/// A node that sees a higher term adopts it permanently and campaigns in the next term. A single
/// message with the maximum term would therefore prevent all future elections. The limit is the
/// number of milliseconds since 1970: an election takes longer than a millisecond, so no real term
/// can exceed it. The limit also rises with time, so the term after a forged one is valid by the
/// next election.
pub(crate) fn vote_from_wire(
    vote: Option<pb::RaftVote>,
    now: Timestamp,
) -> Result<Vote, WireError> {
    let vote = vote.ok_or(WireError("vote is missing"))?;
    let voted_for = vote.node_id.ok_or(WireError("vote.node_id is missing"))?;
    if vote.term > now.as_millis() {
        return Err(WireError("vote.term is implausibly high"));
    }

    Ok(Vote { leader_id: LeaderId { term: vote.term, voted_for }, committed: vote.committed })
}

/// Checks that a vote is the sender's own and of the right kind. A leader's messages carry the
/// committed vote that a majority granted it, and a candidate's messages carry the uncommitted vote
/// that it requests.
pub(crate) fn check_sender_vote(vote: &Vote, sender: NodeId, leads: bool) -> Result<(), WireError> {
    if vote.leader_id.voted_for != sender.get() {
        return Err(WireError("vote.node_id is not the sender"));
    }
    if vote.committed != leads {
        return Err(WireError("vote.committed does not match the message type"));
    }

    Ok(())
}

/// Sanitises the vote with which `member` responded to a request that node `own_id` sent in `term`.
///
/// A vote that names `own_id` in a later term is either forged, or shows that `own_id` was
/// restarted from an older copy of its data. Given that vote, openraft would make `own_id` the
/// leader of that term without an election, although another node may have won it. So only its term
/// is kept, as an uncommitted vote for `member`.
pub(crate) fn sanitise_response_vote(
    received: Vote,
    own_id: NodeId,
    term: u64,
    member: NodeId,
) -> Vote {
    if received.leader_id.voted_for != own_id.get() || received.leader_id.term <= term {
        return received;
    }

    let leader_id = LeaderId { term: received.leader_id.term, voted_for: member.get() };
    Vote { leader_id, committed: false }
}

pub(crate) fn member_to_wire(member: &Member) -> pb::Member {
    pb::Member {
        node_id: member.id.get(),
        peer_address: member.peer_address.clone(),
        client_address: member.client_address.clone(),
        incarnation: Bytes::copy_from_slice(member.incarnation.as_bytes()),
    }
}

pub(crate) fn member_from_wire(member: pb::Member) -> Result<Member, WireError> {
    let incarnation = Incarnation::from_slice(&member.incarnation)
        .map_err(|_| WireError("member.incarnation must have 16 bytes"))?;
    Ok(Member {
        id: NodeId::new(member.node_id),
        peer_address: member.peer_address,
        client_address: member.client_address,
        incarnation,
    })
}

pub(crate) fn membership_to_wire(membership: &Membership) -> pb::Membership {
    pb::Membership {
        configs: (membership.get_joint_config().iter())
            .map(|ids| pb::VoterSet { node_ids: ids.iter().copied().collect() })
            .collect(),
        members: membership.nodes().map(|(_, member)| member_to_wire(member)).collect(),
    }
}

pub(crate) fn membership_from_wire(membership: pb::Membership) -> Result<Membership, WireError> {
    let mut members = std::collections::BTreeMap::new();
    for member in membership.members {
        let member = member_from_wire(member)?;
        members.insert(member.id.get(), member);
    }

    let configs =
        membership.configs.into_iter().map(|set| set.node_ids.into_iter().collect()).collect();
    Membership::new(configs, members).map_err(|_| WireError("membership is not consistent"))
}

pub(crate) fn stored_membership_to_wire(stored: &StoredMembership) -> pb::StoredMembership {
    pb::StoredMembership {
        log_id: stored.log_id().as_ref().map(log_id_to_wire),
        membership: Some(membership_to_wire(stored.membership())),
    }
}

/// Encodes a membership together with its log id, as stored in snapshots and in the state metadata.
pub(crate) fn encode_stored_membership(stored: &StoredMembership) -> Bytes {
    stored_membership_to_wire(stored).encode_to_vec().into()
}

pub(crate) fn stored_membership_from_wire(
    stored: pb::StoredMembership,
) -> Result<StoredMembership, WireError> {
    let membership = stored.membership.ok_or(WireError("membership is missing"))?;
    let membership = membership_from_wire(membership)?;
    Ok(StoredMembership::new(stored.log_id.map(log_id_from_wire), membership))
}

/// Decodes the output of [`encode_stored_membership`]. Empty input means no membership.
pub(crate) fn decode_stored_membership(bytes: &[u8]) -> Result<StoredMembership, WireError> {
    if bytes.is_empty() {
        return Ok(StoredMembership::default());
    }

    let stored = pb::StoredMembership::decode(bytes)
        .map_err(|_| WireError("membership can't be decoded"))?;
    stored_membership_from_wire(stored)
}

pub(crate) fn entry_to_wire(entry: Entry) -> pb::Entry {
    let payload = match entry.payload {
        EntryPayload::Blank => pb::entry::Payload::Blank(true),
        EntryPayload::Normal(command) => pb::entry::Payload::Command(command.0),
        EntryPayload::Membership(membership) => {
            pb::entry::Payload::Membership(membership_to_wire(&membership))
        }
    };
    pb::Entry { log_id: Some(log_id_to_wire(&entry.log_id)), payload: Some(payload) }
}

pub(crate) fn entry_from_wire(entry: pb::Entry) -> Result<Entry, WireError> {
    let id = log_id_from_wire(entry.log_id.ok_or(WireError("entry.log_id is missing"))?);
    let payload = entry.payload.ok_or(WireError("entry.payload is missing"))?;

    let size_bytes = match &payload {
        pb::entry::Payload::Blank(_) => 0,
        pb::entry::Payload::Command(bytes) => bytes.len(),
        pb::entry::Payload::Membership(membership) => membership.encoded_len(),
    };
    // Reject an oversized entry here, because the log would refuse it and openraft treats a failed
    // append as fatal.
    if size_bytes > MAX_ENTRY_BYTES {
        return Err(WireError("an entry exceeds the maximum log entry size"));
    }

    let payload = match payload {
        pb::entry::Payload::Blank(_) => EntryPayload::Blank,
        pb::entry::Payload::Command(bytes) => EntryPayload::Normal(CommandBytes(bytes)),
        pb::entry::Payload::Membership(membership) => {
            EntryPayload::Membership(membership_from_wire(membership)?)
        }
    };
    Ok(Entry { log_id: id, payload })
}

pub(crate) fn append_to_wire(request: AppendEntriesRequest<TypeConfig>) -> pb::AppendRequest {
    pb::AppendRequest {
        vote: Some(vote_to_wire(&request.vote)),
        prev_log_id: request.prev_log_id.as_ref().map(log_id_to_wire),
        leader_commit: request.leader_commit.as_ref().map(log_id_to_wire),
        entries: request.entries.into_iter().map(entry_to_wire).collect(),
        quorum_age_ms: None,
    }
}

pub(crate) fn append_from_wire(
    request: pb::AppendRequest,
    now: Timestamp,
) -> Result<AppendEntriesRequest<TypeConfig>, WireError> {
    let vote = vote_from_wire(request.vote, now)?;
    let entries =
        request.entries.into_iter().map(entry_from_wire).collect::<Result<Vec<_>, _>>()?;
    let request = AppendEntriesRequest::<TypeConfig> {
        vote,
        prev_log_id: request.prev_log_id.map(log_id_from_wire),
        leader_commit: request.leader_commit.map(log_id_from_wire),
        entries,
    };

    // Openraft assumes that entries are consecutive, so a request that violates this is rejected
    // here.
    let mut last = request.prev_log_id;
    for id in request.entries.iter().map(|entry| entry.log_id) {
        if id.index != last.map_or(0, |last| last.index.saturating_add(1)) {
            return Err(WireError("entries are not consecutive"));
        }
        if last.is_some_and(|last| id.leader_id < last.leader_id) {
            return Err(WireError("an entry is of an earlier term than the one before it"));
        }
        last = Some(id);
    }

    // No entry may have a later term than the leader's vote. With such an entry, this node's log
    // would look newer than every other log, so the node would never again vote for another node.
    let newest_term =
        last.into_iter().chain(request.leader_commit).map(|id| id.leader_id.term).max();
    if newest_term > Some(request.vote.leader_id.term) {
        return Err(WireError("an entry is of a later term than the vote"));
    }

    Ok(request)
}

pub(crate) fn append_result_to_wire(result: AppendResult<TypeConfig>) -> pb::AppendResponse {
    use pb::append_response::Result as Wire;

    let result = match result {
        Ok(id) => Wire::Accepted(pb::AppendAccepted { log_id: id.as_ref().map(log_id_to_wire) }),
        Err(AppendError::Conflict { log_id, hint }) => Wire::Conflict(pb::AppendConflict {
            log_id: Some(log_id_to_wire(&log_id)),
            hint: hint.iter().flat_map(|hint| &hint.log_ids).map(log_id_to_wire).collect(),
        }),
        Err(AppendError::HigherVote(vote)) => Wire::HigherVote(vote_to_wire(&vote)),
    };
    pb::AppendResponse { result: Some(result) }
}

pub(crate) fn append_result_from_wire(
    response: pb::AppendResponse,
    now: Timestamp,
) -> Result<AppendResult<TypeConfig>, WireError> {
    use pb::append_response::Result as Wire;

    Ok(match response.result.ok_or(WireError("append result is missing"))? {
        Wire::Accepted(accepted) => Ok(accepted.log_id.map(log_id_from_wire)),
        Wire::Conflict(pb::AppendConflict { log_id, hint }) => {
            let log_id = log_id_from_wire(log_id.ok_or(WireError("conflict.log_id is missing"))?);
            // The follower has removed the conflicting entry and all later ones, so its hint can
            // name only earlier entries.
            if hint.iter().any(|id| id.index >= log_id.index) {
                return Err(WireError("conflict.hint is not before the conflict"));
            }

            let hint = ConflictHint::new(hint.into_iter().map(log_id_from_wire).collect());
            Err(AppendError::Conflict { log_id, hint: Some(hint) })
        }
        Wire::HigherVote(vote) => Err(AppendError::HigherVote(vote_from_wire(Some(vote), now)?)),
    })
}

pub(crate) fn vote_request_to_wire(request: &VoteRequest<TypeConfig>) -> pb::VoteRequest {
    pb::VoteRequest {
        vote: Some(vote_to_wire(&request.vote)),
        last_log_id: request.last_log_id.as_ref().map(log_id_to_wire),
        transfer_from: request.leadership_transfer_from.as_ref().map(vote_to_wire),
    }
}

pub(crate) fn vote_request_from_wire(
    request: pb::VoteRequest,
    now: Timestamp,
) -> Result<VoteRequest<TypeConfig>, WireError> {
    let vote = vote_from_wire(request.vote, now)?;
    let mut decoded = VoteRequest::new(vote, request.last_log_id.map(log_id_from_wire));
    if let Some(from) = request.transfer_from {
        decoded.leadership_transfer_from = Some(vote_from_wire(Some(from), now)?);
    }

    Ok(decoded)
}

pub(crate) fn vote_response_to_wire(response: &VoteResponse<TypeConfig>) -> pb::VoteResponse {
    pb::VoteResponse {
        vote: Some(vote_to_wire(&response.vote)),
        granted: response.vote_granted,
        last_log_id: response.last_log_id.as_ref().map(log_id_to_wire),
    }
}

pub(crate) fn vote_response_from_wire(
    response: pb::VoteResponse,
    now: Timestamp,
) -> Result<VoteResponse<TypeConfig>, WireError> {
    let vote = vote_from_wire(response.vote, now)?;
    Ok(VoteResponse::new(vote, response.last_log_id.map(log_id_from_wire), response.granted))
}

pub(crate) fn snapshot_header_to_wire(
    vote: &Vote,
    meta: &SnapshotMeta,
    file: &SnapshotFileMeta,
) -> pb::SnapshotHeader {
    pb::SnapshotHeader {
        vote: Some(vote_to_wire(vote)),
        last_log_id: meta.last_log_id.as_ref().map(log_id_to_wire),
        membership: Some(stored_membership_to_wire(&meta.last_membership)),
        size_bytes: file.bytes,
        state_version: file.version.get(),
    }
}

pub(crate) fn snapshot_header_from_wire(
    header: pb::SnapshotHeader,
    now: Timestamp,
) -> Result<(Vote, SnapshotMeta), WireError> {
    let vote = vote_from_wire(header.vote, now)?;
    if header.last_log_id.as_ref().is_some_and(|last| last.term > vote.leader_id.term) {
        return Err(WireError("the snapshot is of a later term than the vote"));
    }

    let membership = header.membership.ok_or(WireError("membership is missing"))?;
    let last_membership = stored_membership_from_wire(membership)?;
    let last_log_id = header.last_log_id.map(log_id_from_wire);
    Ok((vote, SnapshotMeta { last_log_id, last_membership }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::from_millis(1_700_000_000_000);

    fn entry(index: u64) -> Entry {
        Entry {
            log_id: log_id(Position { term: 3, index }),
            payload: EntryPayload::Normal(CommandBytes(Bytes::from_static(b"x"))),
        }
    }

    fn request(indexes: &[u64]) -> pb::AppendRequest {
        append_to_wire(AppendEntriesRequest {
            vote: Vote { leader_id: LeaderId { term: 3, voted_for: 1 }, committed: true },
            prev_log_id: Some(log_id(Position { term: 2, index: 6 })),
            leader_commit: None,
            entries: indexes.iter().map(|index| entry(*index)).collect(),
        })
    }

    #[test]
    fn an_append_request_round_trips() {
        let decoded = append_from_wire(request(&[7, 8]), NOW).unwrap();
        assert_eq!(append_to_wire(decoded), request(&[7, 8]));
    }

    #[test]
    fn append_request_with_a_gap_is_refused() {
        assert_eq!(
            append_from_wire(request(&[7, 9]), NOW).err(),
            Some(WireError("entries are not consecutive"))
        );
        assert_eq!(
            append_from_wire(request(&[8]), NOW).err(),
            Some(WireError("entries are not consecutive"))
        );
    }

    #[test]
    fn a_message_without_its_vote_is_refused() {
        let mut bad = request(&[7]);
        bad.vote = None;

        assert_eq!(append_from_wire(bad, NOW).err(), Some(WireError("vote is missing")));
        assert!(vote_request_from_wire(pb::VoteRequest::default(), NOW).is_err());
    }

    #[test]
    fn implausibly_high_term_is_refused() {
        let vote = |term| Some(pb::RaftVote { term, node_id: Some(1), committed: false });
        let last = NOW.as_millis();
        for term in [last + 1, u64::MAX] {
            let too_high = Err(WireError("vote.term is implausibly high"));
            assert_eq!(vote_from_wire(vote(term), NOW), too_high);
        }

        let adopted = vote_from_wire(vote(last), NOW).unwrap();
        // A node that adopted this term campaigns in the next one, which is accepted a millisecond
        // later.
        let next = pb::RaftVote { term: adopted.leader_id.term + 1, ..vote_to_wire(&adopted) };
        assert!(vote_from_wire(Some(next), Timestamp::from_millis(last + 1)).is_ok());
    }

    #[test]
    fn vote_must_belong_to_the_sender_and_match_the_message_kind() {
        let vote = Vote { leader_id: LeaderId { term: 3, voted_for: 1 }, committed: true };
        assert_eq!(check_sender_vote(&vote, NodeId::new(1), true), Ok(()));
        assert!(check_sender_vote(&vote, NodeId::new(2), true).is_err());
        assert!(check_sender_vote(&vote, NodeId::new(1), false).is_err());
    }

    #[test]
    fn response_cannot_make_a_node_leader_of_a_term_it_did_not_campaign_in() {
        let vote = Vote { leader_id: LeaderId { term: 3, voted_for: 1 }, committed: true };
        let received =
            |own_id, term| sanitise_response_vote(vote, NodeId::new(own_id), term, NodeId::new(2));
        let term_only = Vote { leader_id: LeaderId { term: 3, voted_for: 2 }, committed: false };

        assert_eq!(received(1, 2), term_only);
        assert_eq!((received(1, 3), received(4, 2)), (vote, vote));
    }

    #[test]
    fn entry_terms_must_not_decrease_or_exceed_the_leaders_term() {
        let error_after = |change: fn(&mut pb::AppendRequest)| {
            let mut request = request(&[7, 8]);
            change(&mut request);
            append_from_wire(request, NOW).err()
        };
        let later = Some(WireError("an entry is of a later term than the vote"));
        let far = Some(pb::LogId { term: 4, index: 8 });

        assert_eq!(error_after(|_| {}), None);
        assert_eq!(
            error_after(|request| request.entries[1].log_id.as_mut().unwrap().term = 4),
            later
        );
        assert_eq!(
            error_after(|request| request.leader_commit = Some(pb::LogId { term: 4, index: 1 })),
            later
        );
        assert!(
            error_after(|request| request.entries[1].log_id.as_mut().unwrap().term = 2).is_some()
        );

        let header = |last_log_id| pb::SnapshotHeader {
            vote: request(&[]).vote,
            last_log_id,
            membership: Some(stored_membership_to_wire(&StoredMembership::default())),
            size_bytes: 1,
            state_version: 1,
        };
        assert!(snapshot_header_from_wire(header(None), NOW).is_ok());
        assert!(snapshot_header_from_wire(header(far), NOW).is_err());
    }

    #[test]
    fn entry_above_the_wal_size_limit_is_refused() {
        let entry = |bytes| pb::Entry {
            log_id: Some(pb::LogId { term: 3, index: 7 }),
            payload: Some(pb::entry::Payload::Command(vec![0; bytes].into())),
        };
        assert!(entry_from_wire(entry(MAX_ENTRY_BYTES)).is_ok());
        assert!(entry_from_wire(entry(MAX_ENTRY_BYTES + 1)).is_err());

        let member = pb::Member { peer_address: "x".repeat(MAX_ENTRY_BYTES), ..Default::default() };
        let membership = pb::Membership { configs: Vec::new(), members: vec![member] };
        let payload = Some(pb::entry::Payload::Membership(membership));
        let refused = entry_from_wire(pb::Entry { payload, ..entry(1) }).err();
        assert_eq!(refused, Some(WireError("an entry exceeds the maximum log entry size")));
    }

    #[test]
    fn a_membership_round_trips_with_its_incarnations() {
        let member = |id: u64| Member {
            id: NodeId::new(id),
            peer_address: format!("10.0.0.{id}:7402"),
            client_address: format!("10.0.0.{id}:7401"),
            incarnation: Incarnation::from_bytes([u8::try_from(id).unwrap(); 16]),
        };
        let members: std::collections::BTreeMap<_, _> =
            (1..=3).map(|id| (id, member(id))).collect();
        let membership = Membership::new(vec![[1, 2].into(), [1, 2, 3].into()], members).unwrap();
        let stored =
            StoredMembership::new(Some(log_id(Position { term: 1, index: 4 })), membership);

        assert_eq!(decode_stored_membership(&encode_stored_membership(&stored)).unwrap(), stored);
    }
}
