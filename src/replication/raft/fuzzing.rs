//! Messages of other nodes.

use holdfast_core::domain::Timestamp;
use holdfast_proto::peer::v1 as pb;
use holdfast_state::codec;
use prost::Message;

use super::adapter::types::position;
use super::adapter::wire::*;
use super::guard::compare;
use super::membership::{change_from_wire, change_to_wire};
use super::{forward, root_key, status};

/// When they come.
const NOW: Timestamp = Timestamp::from_millis(1_700_000_000_000);

/// Whether a message was read and taken.
fn taken<M: Message + Default>(bytes: &[u8], take: impl FnOnce(M) -> bool) -> bool {
    M::decode(bytes).is_ok_and(take)
}

/// Reads a request of each kind, as the peer port does. What was taken says the same when it is sent on.
pub fn request(bytes: &[u8]) -> bool {
    [
        taken(bytes, |message: pb::AppendRequest| {
            let Ok(request) = append_from_wire(message, NOW) else { return false };
            let sent = append_to_wire(request);
            assert_eq!(append_from_wire(sent.clone(), NOW).map(append_to_wire), Ok(sent));
            true
        }),
        taken(bytes, |message: pb::VoteRequest| {
            let Ok(request) = vote_request_from_wire(message, NOW) else { return false };
            let sent = vote_request_to_wire(&request);
            let read = vote_request_from_wire(sent, NOW).map(|read| vote_request_to_wire(&read));
            assert_eq!(read, Ok(sent));
            true
        }),
        taken(bytes, |message: pb::SnapshotChunk| {
            let Some(header) = message.header else { return true };
            let Ok((_, meta)) = snapshot_header_from_wire(header, NOW) else { return false };
            let stored = encode_stored_membership(&meta.last_membership);
            assert_eq!(decode_stored_membership(&stored).as_ref(), Ok(&meta.last_membership));
            true
        }),
        taken(bytes, |message: pb::TransferLeaderRequest| {
            let _last = message.last_log_id.map(log_id_from_wire);
            vote_from_wire(message.from, NOW).is_ok()
        }),
        taken(bytes, |message: pb::MembershipRequest| {
            let Ok(change) = change_from_wire(message) else { return false };
            assert!(change_from_wire(change_to_wire(&change)).is_ok_and(|sent| sent == change));
            true
        }),
        taken(bytes, |message: pb::GetRootKeyRequest| root_key::read_request(&message).is_ok()),
        taken(bytes, |message: pb::ForwardRequest| {
            let time = codec::command_time(&message.command);
            let command = codec::decode_command(&message.command);
            // What a leader looks at before it proposes is what apply will see.
            command.is_ok_and(|command| {
                assert_eq!(time, Some(command.time));
                true
            })
        }),
        decode_stored_membership(bytes).is_ok(),
    ]
    .contains(&true)
}

/// Reads an answer of each kind, as the node that asked does.
pub fn answer(bytes: &[u8]) -> bool {
    [
        taken(bytes, |message: pb::AppendResponse| append_result_from_wire(message, NOW).is_ok()),
        taken(bytes, |message: pb::VoteResponse| vote_response_from_wire(message, NOW).is_ok()),
        taken(bytes, |message: pb::InstallSnapshotResponse| {
            vote_from_wire(message.vote, NOW).is_ok()
        }),
        taken(bytes, |message: pb::ForwardResponse| {
            let Ok(applied) = forward::read_answer(message) else { return false };
            let sent = codec::encode_applied(&applied);
            assert!(codec::decode_applied(&sent).is_ok_and(|read| read == applied));
            true
        }),
        taken(bytes, |message: pb::CompareResponse| {
            let states = compare::read(&message);
            assert!(states.len() <= message.states.len());
            !message.states.is_empty()
        }),
        taken(bytes, |message: pb::GetRootKeyResponse| {
            let Ok(given) = root_key::read_answer(message) else { return false };
            let sent = root_key::write_answer(&given);
            assert!(root_key::read_answer(sent).is_ok_and(|read| read == given));
            true
        }),
        taken(bytes, |message: pb::ReadIndexResponse| {
            message.log_id.map(|id| position(&log_id_from_wire(id))).is_some()
        }),
        status::read(bytes).is_ok_and(|report| {
            assert!(status::read(&status::write(&report)).is_ok());
            true
        }),
    ]
    .contains(&true)
}

#[cfg(test)]
pub(crate) fn seeds() -> Vec<holdfast_core::fuzzing::Seed> {
    super::hostile::seeds()
}

holdfast_core::fuzz_targets! {
    peer_request => request,
    peer_answer => answer,
}
