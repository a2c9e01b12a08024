//! The root key from a member that can open keys to one that was restarted, without anybody's help. Off unless both are
//! configured for it, because the disk of a server has its certificate on it too.
//!
//! Whoever gives it looks first who asks, by the newest state that a quorum knows of, and has it recorded; a record that is not
//! known to be committed gives nothing. Whoever gets it keeps it in memory, as if it had come in shares.

use std::sync::Arc;

use holdfast_auth::{Caller, Denied};
use holdfast_core::crypto::{Handover, PrivateKey, UnlockedKeyring, system_rng};
use holdfast_core::domain::{AuditAction, AuditOutcome, NodeId};
use holdfast_replication::raft::GivenRootKey;
use holdfast_replication::raft::peer::{Call, PeerHandle, Sender};
use holdfast_state::{CommandBody, Keyring, Rejection, Unseal, UnsealedBy, query};

use super::context::new_request_id;
use super::keyring_parts::keyring_parts;
use super::proposing::Proposer;
use super::sealing::refresh_sealing;
use super::{Context, Sealing, ServiceError};

/// What a refused request is called in audit records; it has no permit that names it.
const ACTION: &str = "GetRootKey";

/// What became of asking the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Asked {
    /// This node needs no root key, or nobody may have it now.
    NotNeeded,
    /// No other member says that it can open keys.
    NobodyHasIt,
    /// This node has it from that one, and can open keys.
    Given(NodeId),
    /// Those who could have given it did not: the last one, and why.
    Refused(NodeId, String),
}

/// Gives the root key to other members, and asks them for it.
pub struct PeerUnsealing {
    context: Arc<Context>,
    sealing: Arc<Sealing>,
    gives: bool,
}

impl PeerUnsealing {
    /// Over the shared context and the keyring of this node, which gives the root key only if `gives`.
    pub fn new(context: Arc<Context>, sealing: Arc<Sealing>, gives: bool) -> Self {
        Self { context, sealing, gives }
    }

    /// Gives the root key to a member that asks, sealed to its public key.
    ///
    /// # Errors
    /// If it may not have it, the cluster is sealed, this node has no root key itself, or nobody knows whether it was recorded.
    pub async fn give(
        &self,
        sender: &Sender,
        caller: &Caller,
        public_key: &[u8; 32],
    ) -> Result<GivenRootKey, ServiceError> {
        let given = self.try_give(sender, caller, public_key).await;
        match &given {
            Ok(given) => {
                self.context.counters().root_key_given();
                let (to, index) = (sender.id.get(), given.position.index);
                tracing::warn!(to, index, "gave the root key to another server that asked for it");
            }
            Err(error) => {
                let why = std::error::Error::source(error)
                    .map_or_else(|| error.to_string(), ToString::to_string);
                tracing::warn!(to = sender.id.get(), why, "refused to give the root key");
            }
        }
        given
    }

    async fn try_give(
        &self,
        sender: &Sender,
        caller: &Caller,
        public_key: &[u8; 32],
    ) -> Result<GivenRootKey, ServiceError> {
        self.context.refuse_denied(caller, ACTION)?;
        if !self.gives {
            let message = "this server gives the root key to nobody (peer_unseal)".to_owned();
            return Err(self.refuse(caller, Denied { reason: "PEER_UNSEAL_OFF", message }));
        }
        // Who was denied or removed, and whether somebody sealed the cluster, by what a quorum knows.
        self.context.read(false).await?;
        self.context.refuse_denied(caller, ACTION)?;
        PeerHandle::new(self.context.consensus()).check(sender, Call::OfMember).map_err(
            |refusal| {
                let (reason, message) = (refusal.reason(), refusal.to_string());
                self.refuse(caller, Denied { reason, message })
            },
        )?;
        let heads = self.context.heads()?;
        if heads.sealed {
            self.context.count_denied(caller.origin(), ACTION, Rejection::Sealed.reason());
            return Err(Rejection::Sealed.into());
        }
        // Nothing is recorded of what this node hasn't got.
        self.sealing.root_key_of(&self.keyring()?)?;
        let (node, seals) = (self.context.node(), heads.seals);
        let by = UnsealedBy::Peer { node: sender.id, giver: node };
        let body = CommandBody::Unseal(Unseal { seals, by });
        let asker = Proposer::of(caller, "Node");
        let request = new_request_id();
        let answer = self.context.propose_as(asker, request, body).await?;
        self.context.wait_applied(answer.position).await?;
        // The leader may be the very node that asks.
        self.context.check_recorded_since(heads.audit.sequence, |record| {
            record.action == AuditAction::Unseal
                && record.outcome == AuditOutcome::Ok
                && record.request_id == Some(request)
        })?;
        // A seal that has come by now makes this node forget.
        refresh_sealing(&self.context, &self.sealing).await?;
        let root = self.sealing.root_key_of(&self.keyring()?)?;
        let handover =
            Handover { cluster: self.context.cluster(), from: node, to: sender.id, seals };
        let sealed = handover
            .seal(&root, public_key, &mut system_rng())
            .map_err(|_| ServiceError::Unexpected("the root key can't be sealed"))?;
        Ok(GivenRootKey { sealed, seals, position: answer.position })
    }

    fn refuse(&self, caller: &Caller, denied: Denied) -> ServiceError {
        self.context.count_denied(caller.origin(), ACTION, denied.reason);
        denied.into()
    }

    fn keyring(&self) -> Result<Keyring, ServiceError> {
        query::keyring(self.context.consensus().view())?.ok_or(ServiceError::NotInitialised)
    }

    /// Asks those members for the root key that say that they can open keys, if this node lacks it and may have it.
    ///
    /// # Errors
    /// If the local store fails.
    pub async fn ask(&self) -> Result<Asked, ServiceError> {
        // What it can open by itself, of a keyring that is new, it has then.
        refresh_sealing(&self.context, &self.sealing).await?;
        let view = self.context.consensus().view();
        let lacks = |keyring: &Keyring| !self.sealing.has_opened(keyring);
        if self.context.heads()?.sealed || !query::keyring(view)?.as_ref().is_some_and(lacks) {
            return Ok(Asked::NotNeeded);
        }
        let members = self.context.consensus().statuses(true).await.members;
        let mut asked = Asked::NobodyHasIt;
        for status in members {
            let (giver, unsealed) = (status.member.id, status.answer.is_ok_and(|own| own.unsealed));
            if giver == self.context.node() || !unsealed {
                continue;
            }
            match self.ask_one(giver).await {
                Ok(()) => return Ok(Asked::Given(giver)),
                Err(ServiceError::Store(fault)) => return Err(fault.into()),
                Err(ServiceError::Sealed(why)) => asked = Asked::Refused(giver, why),
                Err(error) => asked = Asked::Refused(giver, error.to_string()),
            }
        }
        Ok(asked)
    }

    async fn ask_one(&self, giver: NodeId) -> Result<(), ServiceError> {
        let key = PrivateKey::generate(&mut system_rng());
        let given = self.context.consensus().ask_root_key(giver, key.public_key()).await;
        self.take(giver, &key, given.map_err(ServiceError::Sealed)?).await
    }

    /// Opens what a member has given, and keeps it.
    pub(super) async fn take(
        &self,
        giver: NodeId,
        key: &PrivateKey,
        given: GivenRootKey,
    ) -> Result<(), ServiceError> {
        let GivenRootKey { sealed, seals, position } = given;
        // With the entry that recorded it this node knows the keyring and the seal as they were then.
        self.context.wait_applied(position).await?;
        let (cluster, to) = (self.context.cluster(), self.context.node());
        let unusable =
            |error: holdfast_core::crypto::CryptoError| ServiceError::Sealed(error.to_string());
        let handover = Handover { cluster, from: giver, to, seals };
        let root = handover.open(key, &sealed).map_err(unusable)?;
        let parts = keyring_parts(&self.keyring()?);
        let unlocked = UnlockedKeyring::unlock(&root, cluster, &parts, &mut system_rng());
        let unlocked = unlocked.map_err(unusable)?;
        self.sealing.install(unlocked, parts, Some(Arc::new(root)), seals);
        // Sealed since, it forgets it again.
        refresh_sealing(&self.context, &self.sealing).await?;
        match self.sealing.sealed_because() {
            None => Ok(()),
            Some(why) => Err(ServiceError::Sealed(why)),
        }
    }
}
