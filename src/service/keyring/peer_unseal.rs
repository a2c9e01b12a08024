//! Peer unsealing: an unsealed member sends the root key to a restarted member without operator
//! action. It is disabled unless both members are configured for it, because a server's disk holds
//! the certificate with which the root key can be requested.
//!
//! The sender first checks the requester against linearizable state and audits the transfer. It
//! releases nothing unless the record is known to be committed. The recipient keeps the root key in
//! memory, as if it had been unsealed with key shares.

use std::sync::Arc;

use holdfast_auth::{Caller, Denied};
use holdfast_core::crypto::{PrivateKey, RootKeyTransfer, UnlockedKeyring, system_rng};
use holdfast_core::domain::{AuditAction, AuditOutcome, KemPublicKey, NodeId};
use holdfast_replication::raft::GivenRootKey;
use holdfast_replication::raft::transport::peer::{Call, PeerHandle, Sender};
use holdfast_state::{CommandBody, Keyring, Rejection, Unseal, UnsealedBy, query};

use super::parts::keyring_parts;
use super::sealing::refresh_sealing;
use crate::context::new_request_id;
use crate::proposing::Proposer;
use crate::{Context, Sealing, ServiceError};

/// The operation name in audit records of a peer's refused request for the root key, which has no
/// permit to take the name from.
const GET_ROOT_KEY_OPERATION: &str = "GetRootKey";

/// The result of requesting the root key from the other members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerUnsealOutcome {
    /// This node does not need the root key, or no node may have it at present.
    NotNeeded,
    /// The root key could not be requested because no other member reports that it is unsealed.
    NoUnsealedPeer,
    /// This node received the root key from the given member and is unsealed.
    Received(NodeId),
    /// Every unsealed member refused to send the root key. Holds the last such member and its
    /// reason.
    Refused(NodeId, String),
}

/// Sends the root key to other members, and requests it from them.
pub struct PeerUnsealing {
    context: Arc<Context>,
    sealing: Arc<Sealing>,
    gives: bool,
}

impl PeerUnsealing {
    /// Creates the peer unsealing service. The node sends the root key to others only if `gives` is
    /// set.
    pub fn new(context: Arc<Context>, sealing: Arc<Sealing>, gives: bool) -> Self {
        Self { context, sealing, gives }
    }

    /// Returns the root key for a requesting member, encrypted to that member's `public_key`.
    ///
    /// # Errors
    /// Fails if the member is not allowed to have it, the cluster is sealed, this node has no root
    /// key, or the outcome of the audit record is unknown.
    pub async fn send_root_key(
        &self,
        sender: &Sender,
        caller: &Caller,
        public_key: &KemPublicKey,
    ) -> Result<GivenRootKey, ServiceError> {
        let result = self.try_send_root_key(sender, caller, public_key).await;
        match &result {
            Ok(transfer) => {
                self.context.counters().count_root_key_given();
                let to = sender.id.get();
                let index = transfer.position.index;
                tracing::warn!(
                    to,
                    index,
                    event = "unseal.root_key_sent",
                    "gave the root key to another server that asked for it"
                );
            }
            Err(error) => {
                let reason = std::error::Error::source(error)
                    .map_or_else(|| error.to_string(), ToString::to_string);
                tracing::warn!(
                    to = sender.id.get(),
                    why = reason,
                    event = "unseal.root_key_refused",
                    "refused to give the root key"
                );
            }
        }

        result
    }

    async fn try_send_root_key(
        &self,
        sender: &Sender,
        caller: &Caller,
        public_key: &KemPublicKey,
    ) -> Result<GivenRootKey, ServiceError> {
        self.context.refuse_denied(caller, GET_ROOT_KEY_OPERATION)?;
        if !self.gives {
            let message =
                "this server does not send the root key to peers (peer_unseal)".to_owned();
            return Err(self.refuse(caller, Denied::new("PEER_UNSEAL_OFF", message)));
        }

        // Use linearizable state to check for denials, removals and a sealed cluster.
        self.context.read_barrier().await?;
        self.context.refuse_denied(caller, GET_ROOT_KEY_OPERATION)?;
        let membership =
            PeerHandle::new(self.context.consensus()).check(sender, Call::MembersOnly)?;
        if let Err(refusal) = membership {
            let denied = Denied::new(refusal.reason(), refusal.to_string());
            return Err(self.refuse(caller, denied));
        }

        let meta = self.context.state_meta()?;
        if meta.sealed {
            self.context.count_denied(
                caller.origin(),
                GET_ROOT_KEY_OPERATION,
                Rejection::Sealed.reason(),
            );
            return Err(Rejection::Sealed.into());
        }

        // Do not audit a transfer if this node does not have the root key.
        self.sealing.root_key_of(&self.keyring()?).await?;

        let node = self.context.node();
        let seals = meta.seals;
        let by = UnsealedBy::Peer { node: sender.id, giver: node };
        let body = CommandBody::Unseal(Unseal { seals, by });
        let proposer = Proposer::for_caller(caller, "Node");
        let request = new_request_id();
        let answer = self.context.propose_as(proposer, request, body).await?;
        self.context.wait_applied(answer.position).await?;

        // Look for the audit record in this node's own log. The leader may be the requesting node
        // itself, so its response is not trusted.
        self.context.check_recorded_since(meta.audit.sequence, |record| {
            record.action == AuditAction::Unseal
                && record.outcome == AuditOutcome::Ok
                && record.request_id == Some(request)
        })?;

        // If the cluster has been sealed in the meantime, this discards the root key.
        refresh_sealing(&self.context, &self.sealing).await?;
        let root = self.sealing.root_key_of(&self.keyring()?).await?;

        let handover =
            RootKeyTransfer { cluster: self.context.cluster(), from: node, to: sender.id, seals };
        let sealed = handover
            .seal(&root, public_key, &mut system_rng())
            .map_err(|_| ServiceError::Unexpected("the root key can't be sealed"))?;
        Ok(GivenRootKey { sealed, seals, position: answer.position })
    }

    fn refuse(&self, caller: &Caller, denied: Denied) -> ServiceError {
        self.context.count_denied(caller.origin(), GET_ROOT_KEY_OPERATION, denied.reason);
        denied.into()
    }

    fn keyring(&self) -> Result<Keyring, ServiceError> {
        query::keyring(self.context.consensus().state_store())?.ok_or(ServiceError::NotInitialised)
    }

    /// Requests the root key from the members that report being unsealed, if this node lacks it and
    /// may have it.
    pub async fn request_root_key(&self) -> Result<PeerUnsealOutcome, ServiceError> {
        // First unlock a new keyring locally, if this node is able to.
        refresh_sealing(&self.context, &self.sealing).await?;
        if self.context.state_meta()?.sealed {
            return Ok(PeerUnsealOutcome::NotNeeded);
        }
        let keyring = query::keyring(self.context.consensus().state_store())?;
        if keyring.is_none_or(|keyring| self.sealing.has_unlocked(&keyring)) {
            return Ok(PeerUnsealOutcome::NotNeeded);
        }

        let query_members = true;
        let members = self.context.consensus().statuses(query_members).await.members;
        let mut outcome = PeerUnsealOutcome::NoUnsealedPeer;
        for status in members {
            let giver = status.member.id;
            let is_unsealed = status.report.is_ok_and(|report| report.unsealed);
            if giver == self.context.node() || !is_unsealed {
                continue;
            }

            match self.request_from_peer(giver).await {
                Ok(()) => return Ok(PeerUnsealOutcome::Received(giver)),
                Err(ServiceError::Store(fault)) => return Err(fault.into()),
                Err(ServiceError::Sealed(reason)) => {
                    outcome = PeerUnsealOutcome::Refused(giver, reason)
                }
                Err(error) => outcome = PeerUnsealOutcome::Refused(giver, error.to_string()),
            }
        }

        Ok(outcome)
    }

    async fn request_from_peer(&self, giver: NodeId) -> Result<(), ServiceError> {
        let key = PrivateKey::generate(RootKeyTransfer::SUITE, &mut system_rng());
        let transfer = self
            .context
            .consensus()
            .request_root_key(giver, key.public_key())
            .await
            .map_err(ServiceError::Sealed)?;
        self.install_received(giver, &key, transfer).await
    }

    /// Decrypts the root key received from a member, and installs it.
    pub(crate) async fn install_received(
        &self,
        giver: NodeId,
        key: &PrivateKey,
        transfer: GivenRootKey,
    ) -> Result<(), ServiceError> {
        let GivenRootKey { sealed, seals, position } = transfer;
        // Once the transfer's log entry is applied, this node has the keyring and seal state of
        // that moment.
        self.context.wait_applied(position).await?;

        let cluster = self.context.cluster();
        let to = self.context.node();
        let sealed_error =
            |error: holdfast_core::crypto::CryptoError| ServiceError::Sealed(error.to_string());
        let handover = RootKeyTransfer { cluster, from: giver, to, seals };
        let root = handover.open(key, &sealed).map_err(sealed_error)?;

        let parts = keyring_parts(&self.keyring()?);
        let unlocked = UnlockedKeyring::unlock(&root, cluster, &parts, &mut system_rng())
            .map_err(sealed_error)?;
        self.sealing.install(unlocked, parts, Some(Arc::new(root)), seals);

        // If the cluster has been sealed since, this discards the root key again.
        refresh_sealing(&self.context, &self.sealing).await?;
        match self.sealing.sealed_because() {
            None => Ok(()),
            Some(reason) => Err(ServiceError::Sealed(reason)),
        }
    }
}
