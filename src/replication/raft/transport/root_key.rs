//! Wire format for transferring the root key between nodes. Authorisation happens elsewhere; this
//! module only sees the encrypted key.

use std::time::Duration;

use holdfast_core::crypto::{RootKeyTransfer, SealedRootKey};
use holdfast_core::domain::{KemPublicKey, NodeId};
use holdfast_proto::peer::v1 as pb;
use holdfast_state::Position;

use crate::raft::adapter::types::position;
use crate::raft::adapter::wire::{WireError, log_id_from_wire};
use crate::raft::api::{Member, RaftError};
use crate::raft::node::Node;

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

/// Returns the public key in a root key request.
pub fn decode_request(request: &pb::GetRootKeyRequest) -> Result<KemPublicKey, String> {
    KemPublicKey::new("public_key", RootKeyTransfer::SUITE, &request.public_key)
        .map_err(|error| error.to_string())
}

/// Encodes the response to a root key request.
pub fn encode_response(root_key: &GivenRootKey) -> pb::GetRootKeyResponse {
    pb::GetRootKeyResponse {
        encapsulated_key: root_key.sealed.encapsulated_key.clone(),
        ciphertext: root_key.sealed.ciphertext.clone(),
        seals: root_key.seals,
        log_id: Some(pb::LogId { term: root_key.position.term, index: root_key.position.index }),
    }
}

pub(in crate::raft) fn decode_response(
    response: pb::GetRootKeyResponse,
) -> Result<GivenRootKey, WireError> {
    let encapsulated_key = response.encapsulated_key;
    if encapsulated_key.len() != RootKeyTransfer::SUITE.encapsulated_key_bytes() {
        return Err(WireError("encapsulated_key has the wrong length"));
    }

    let log_id = response.log_id.ok_or(WireError("log_id is missing"))?;
    Ok(GivenRootKey {
        sealed: SealedRootKey { encapsulated_key, ciphertext: response.ciphertext },
        seals: response.seals,
        position: position(&log_id_from_wire(log_id)),
    })
}

impl Node {
    /// Requests the root key from a member, encrypted to the given public key.
    pub async fn request_root_key(
        &self,
        node: NodeId,
        public_key: KemPublicKey,
    ) -> Result<GivenRootKey, String> {
        let member: Option<Member> = {
            let metrics = self.inner.link.raft.current_metrics();
            metrics.membership_config.get_node(&node.get()).cloned()
        };
        let member = member.ok_or_else(|| format!("node {node} is not a member"))?;

        let mut client = self
            .inner
            .link
            .peers
            .unseal_client(&member)
            .map_err(|error: RaftError| error.to_string())?;

        let public_key = public_key.bytes().clone();
        let call = client.get_root_key(pb::GetRootKeyRequest { public_key });
        let answer = tokio::time::timeout(RESPONSE_TIMEOUT, call)
            .await
            .map_err(|_| format!("no answer within {} s", RESPONSE_TIMEOUT.as_secs()))?
            .map_err(|status| status.message().to_owned())?;

        decode_response(answer.into_inner()).map_err(|error| error.to_string())
    }
}
