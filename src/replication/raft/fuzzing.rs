//! Fuzz targets for messages from other nodes.

use holdfast_core::crypto::FenceOrder;
use holdfast_core::domain::Timestamp;
use holdfast_core::faults::{Announcement, Announcements};
use holdfast_proto::peer::v1 as pb;
use holdfast_state::codec;
use prost::Message;

use super::adapter::types::position;
use super::adapter::wire::*;
use super::disk_copy::state::DiskCopyState;
use super::guard::compare;
use super::health::status;
use super::membership::{change_from_wire, change_to_wire};
use super::transport::root_key;
use super::writes::forward;

/// The time at which the messages are received.
const NOW: Timestamp = Timestamp::from_millis(1_700_000_000_000);

/// Returns true if the bytes decode as `M` and `take` accepts the message.
fn is_accepted<M: Message + Default>(bytes: &[u8], take: impl FnOnce(M) -> bool) -> bool {
    M::decode(bytes).is_ok_and(take)
}

/// Decodes the input as each kind of request, as the peer port does, and checks that accepted
/// requests round-trip.
pub fn request(bytes: &[u8]) -> bool {
    [
        is_accepted(bytes, |message: pb::AppendRequest| {
            let Ok(request) = append_from_wire(message, NOW) else { return false };
            let sent = append_to_wire(request);
            assert_eq!(append_from_wire(sent.clone(), NOW).map(append_to_wire), Ok(sent));
            true
        }),
        is_accepted(bytes, |message: pb::VoteRequest| {
            let Ok(request) = vote_request_from_wire(message, NOW) else { return false };
            let sent = vote_request_to_wire(&request);
            let decoded =
                vote_request_from_wire(sent, NOW).map(|decoded| vote_request_to_wire(&decoded));
            assert_eq!(decoded, Ok(sent));
            true
        }),
        is_accepted(bytes, |message: pb::SnapshotChunk| {
            let Some(header) = message.header else { return true };
            let Ok((_, meta)) = snapshot_header_from_wire(header, NOW) else { return false };
            let stored = encode_stored_membership(&meta.last_membership);
            assert_eq!(decode_stored_membership(&stored).as_ref(), Ok(&meta.last_membership));
            true
        }),
        is_accepted(bytes, |message: pb::TransferLeaderRequest| {
            let _last = message.last_log_id.map(log_id_from_wire);
            vote_from_wire(message.from, NOW).is_ok()
        }),
        is_accepted(bytes, |message: pb::MembershipRequest| {
            let Ok(change) = change_from_wire(message) else { return false };
            assert!(change_from_wire(change_to_wire(&change)).is_ok_and(|sent| sent == change));
            true
        }),
        is_accepted(bytes, |message: pb::GetRootKeyRequest| {
            root_key::decode_request(&message).is_ok()
        }),
        is_accepted(bytes, |message: pb::ForwardRequest| {
            let time = codec::command_time(&message.command);
            let command = codec::decode_command(&message.command);

            // The timestamp that a leader checks before proposing must equal the one that apply
            // will see.
            command.is_ok_and(|command| {
                assert_eq!(time, Some(command.time));
                true
            })
        }),
        is_accepted(bytes, |message: pb::StatusRequest| {
            let mailed = Announcements::default();
            let announcements = message.announcements.into_iter();
            mailed.merge(announcements.map(|announcement| Announcement {
                kind: announcement.kind,
                node: announcement.node_id,
                count: announcement.count,
            }));
            mailed.open().into_iter().for_each(|key| mailed.record_mail(key, false));

            assert!(mailed.open().is_empty());
            !mailed.export().is_empty()
        }),
        is_accepted(bytes, |message: pb::SurveyRequest| {
            let state = DiskCopyState::default();
            state.set_copy(true);
            state.on_survey(&message, uuid::Uuid::nil());

            assert!(!state.may_vote_for(None) && !state.may_follow(0));
            state.may_follow(message.rollback_term)
        }),
        is_accepted(bytes, |message: pb::FenceRequest| {
            let Ok(order) = FenceOrder::from_bytes(&message.order) else { return false };
            assert_eq!(order.to_bytes(), message.order);
            order.verify_user_signature().is_ok()
        }),
        decode_stored_membership(bytes).is_ok(),
    ]
    .contains(&true)
}

/// Decodes the input as each kind of response, as the requesting node does.
pub fn answer(bytes: &[u8]) -> bool {
    [
        is_accepted(bytes, |message: pb::AppendResponse| {
            append_result_from_wire(message, NOW).is_ok()
        }),
        is_accepted(bytes, |message: pb::VoteResponse| {
            vote_response_from_wire(message, NOW).is_ok()
        }),
        is_accepted(bytes, |message: pb::InstallSnapshotResponse| {
            vote_from_wire(message.vote, NOW).is_ok()
        }),
        is_accepted(bytes, |message: pb::ForwardResponse| {
            let Ok(applied) = forward::decode_response(message) else { return false };
            let sent = codec::encode_applied(&applied);
            assert!(codec::decode_applied(&sent).is_ok_and(|decoded| decoded == applied));
            true
        }),
        is_accepted(bytes, |message: pb::CompareResponse| {
            let states = compare::decode_digests(&message);
            assert!(states.len() <= message.states.len());
            !message.states.is_empty()
        }),
        is_accepted(bytes, |message: pb::GetRootKeyResponse| {
            let Ok(response) = root_key::decode_response(message) else { return false };
            let sent = root_key::encode_response(&response);
            assert!(root_key::decode_response(sent).is_ok_and(|decoded| decoded == response));
            true
        }),
        is_accepted(bytes, |message: pb::ReadIndexResponse| {
            message.log_id.map(|id| position(&log_id_from_wire(id))).is_some()
        }),
        status::decode(bytes).is_ok_and(|report| {
            assert!(status::decode(&status::encode(&report)).is_ok());
            true
        }),
    ]
    .contains(&true)
}

#[cfg(test)]
pub(crate) fn seeds() -> Vec<holdfast_core::fuzzing::Seed> {
    super::decoder_tests::seeds()
}

holdfast_core::fuzz_targets! {
    peer_request => request,
    peer_answer => answer,
}
