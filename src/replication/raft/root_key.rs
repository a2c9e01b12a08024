//! The root key between nodes, on the wire. Who may have it is for others to say; here it is sealed bytes.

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

/// How long the other node may take: a record has to be committed first.
const DEADLINE: Duration = Duration::from_secs(10);

/// The root key from another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GivenRootKey {
    /// Sealed to the public key of the request.
    pub sealed: SealedRootKey,
    /// How often the cluster had been sealed by then.
    pub seals: u64,
    /// The entry that recorded it.
    pub position: Position,
}

/// The public key of a request.
///
/// # Errors
/// If it has not 32 bytes.
pub fn read_request(request: &pb::GetRootKeyRequest) -> Result<[u8; 32], String> {
    let bytes = request.public_key.as_ref();
    bytes.try_into().map_err(|_| "public_key: must have 32 bytes".to_owned())
}

/// An answer as it goes out.
pub fn write_answer(given: &GivenRootKey) -> pb::GetRootKeyResponse {
    pb::GetRootKeyResponse {
        encapsulated_key: Bytes::copy_from_slice(&given.sealed.encapsulated_key),
        ciphertext: given.sealed.ciphertext.clone(),
        seals: given.seals,
        log_id: Some(pb::LogId { term: given.position.term, index: given.position.index }),
    }
}

pub(super) fn read_answer(answer: pb::GetRootKeyResponse) -> Result<GivenRootKey, WireError> {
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
    /// Asks a member for the root key, to be sealed to this X25519 public key.
    ///
    /// # Errors
    /// Why there is none, for a person.
    pub async fn ask_root_key(
        &self,
        of: NodeId,
        public_key: [u8; 32],
    ) -> Result<GivenRootKey, String> {
        let member: Option<Member> = {
            let metrics = self.0.link.raft.now();
            metrics.membership_config.get_node(&of.get()).cloned()
        };
        let member = member.ok_or_else(|| format!("node {of} is not a member"))?;
        let client = self.0.link.peers.unseal_client(&member);
        let mut client = client.map_err(|error: RaftError| error.to_string())?;
        let public_key = Bytes::copy_from_slice(&public_key);
        let call = client.get_root_key(pb::GetRootKeyRequest { public_key });
        let answer = tokio::time::timeout(DEADLINE, call).await;
        let answer = answer.map_err(|_| format!("no answer within {} s", DEADLINE.as_secs()))?;
        let answer = answer.map_err(|status| status.message().to_owned())?;
        read_answer(answer.into_inner()).map_err(|error| error.to_string())
    }
}
