//! Wire format for transferring the root key between nodes. Authorisation happens elsewhere; this
//! module only sees the encrypted key.

use std::time::Duration;

use bytes::Bytes;
use holdfast_core::crypto::SealedRootKey;
use holdfast_core::domain::NodeId;
use holdfast_proto::peer::v1 as pb;
use holdfast_state::Position;

use super::adapter::types::position;
use super::adapter::wire::{WireError, log_id_from_wire};
use super::api::{Member, RaftError};
use super::node::Node;

/// Timeout for another node's response to a root key request. That node must commit an audit record
/// first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The root key as received from another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GivenRootKey {
    /// The root key, encrypted to the public key in the request.
    pub sealed: SealedRootKey,
    /// The number of times that the cluster had been sealed when the root key was transferred.
    pub seals: u64,
    /// The position of the log entry that recorded the root key transfer.
    pub position: Position,
}

/// Returns the X25519 public key in a root key request.
///
/// # Errors
/// Fails if the key is not 32 bytes long.
pub fn decode_request(request: &pb::GetRootKeyRequest) -> Result<[u8; 32], String> {
    let bytes = request.public_key.as_ref();
    bytes.try_into().map_err(|_| "public_key: must have 32 bytes".to_owned())
}

/// Encodes the response to a root key request.
pub fn encode_response(given: &GivenRootKey) -> pb::GetRootKeyResponse {
    pb::GetRootKeyResponse {
        encapsulated_key: Bytes::copy_from_slice(&given.sealed.encapsulated_key),
        ciphertext: given.sealed.ciphertext.clone(),
        seals: given.seals,
        log_id: Some(pb::LogId { term: given.position.term, index: given.position.index }),
    }
}

pub(super) fn decode_response(answer: pb::GetRootKeyResponse) -> Result<GivenRootKey, WireError> {
    let key = answer.encapsulated_key.as_ref().try_into();
    let encapsulated_key = key.map_err(|_| WireError("encapsulated_key must have 32 bytes"))?;
    let log_id = answer.log_id.ok_or(WireError("log_id is missing"))?;
    Ok(GivenRootKey {
        sealed: SealedRootKey { encapsulated_key, ciphertext: answer.ciphertext },
        seals: answer.seals,
        position: position(&log_id_from_wire(log_id)),
    })
}

impl Node {
    /// Requests the root key from a member, encrypted to the given X25519 public key.
    ///
    /// # Errors
    /// Returns a human-readable reason if the key was not obtained.
    pub async fn request_root_key(
        &self,
        of: NodeId,
        public_key: [u8; 32],
    ) -> Result<GivenRootKey, String> {
        let member: Option<Member> = {
            let metrics = self.0.link.raft.current_metrics();
            metrics.membership_config.get_node(&of.get()).cloned()
        };
        let member = member.ok_or_else(|| format!("node {of} is not a member"))?;
        let client = self.0.link.peers.unseal_client(&member);
        let mut client = client.map_err(|error: RaftError| error.to_string())?;
        let public_key = Bytes::copy_from_slice(&public_key);
        let call = client.get_root_key(pb::GetRootKeyRequest { public_key });
        let answer = tokio::time::timeout(RESPONSE_TIMEOUT, call).await;
        let answer =
            answer.map_err(|_| format!("no answer within {} s", RESPONSE_TIMEOUT.as_secs()))?;
        let answer = answer.map_err(|status| status.message().to_owned())?;
        decode_response(answer.into_inner()).map_err(|error| error.to_string())
    }
}
