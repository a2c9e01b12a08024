//! The seal: whether servers can open keys, and how they get the root key.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_auth::{Authorities, Permit};
use holdfast_core::crypto::{CryptoError, RootKey, Share, UnlockedKeyring, system_rng};
use holdfast_core::domain::{Epoch, NodeId, RequestId, ShareSet, Text};
use holdfast_state::{CommandBody, Keyring, Seal, Unseal, UnsealedBy, query};

use super::context::ReadPoint;
use super::error::{Misfit, Unfit};
use super::keyring_parts::keyring_parts;
use super::sealing::{SealMark, refresh_sealing};
use super::unsealing::{Step, Wanted};
use super::{Changed, Context, Sealing, ServiceError};

/// Whether a node can open keys, and what it takes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealStatus {
    /// The node.
    pub node: NodeId,
    /// Why it can't open keys; `None` if it can.
    pub sealed_because: Option<String>,
    /// Why it can't open what was made since it was unsealed; `None` if it can.
    pub trouble: Option<String>,
    /// Who sealed the whole cluster, if somebody did.
    pub seal: Option<Seal>,
    /// How the root key is split, if it is.
    pub shares: Option<ShareSet>,
    /// How many shares the node was given so far.
    pub given: u8,
    /// Whether the node has a file to read the root key from.
    pub reads_key_file: bool,
    /// The newest epoch of the escrow key; `None` before the cluster was made.
    pub epoch: Option<Epoch>,
    /// Certificate of the escrow signer and its issuers, DER, the signer first; empty before the cluster was made.
    pub signer_chain: Vec<Bytes>,
    /// How old this is.
    pub read: ReadPoint,
}

/// What became of a share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Given {
    /// The node that was given it.
    pub node: NodeId,
    /// Whether it can open keys now.
    pub unsealed: bool,
    /// How many shares it has; all that it takes if it is unsealed.
    pub given: u8,
    /// How many it takes.
    pub threshold: u8,
}

/// Use cases of those who hold the root key.
pub struct OperatorService {
    pub(super) context: Arc<Context>,
    pub(super) sealing: Arc<Sealing>,
    pub(super) authorities: Authorities,
    giving: tokio::sync::Mutex<()>,
}

impl OperatorService {
    /// Over the shared context, the keyring of this node, and the CAs that it trusts at any time.
    pub fn new(context: Arc<Context>, sealing: Arc<Sealing>, authorities: Authorities) -> Self {
        Self { context, sealing, authorities, giving: tokio::sync::Mutex::new(()) }
    }

    /// How this node is, and how the root key is split: as a quorum knows it, or, if `stale`, as far as this node does.
    ///
    /// # Errors
    /// If there is no quorum and it may not be stale, or the local store fails.
    pub async fn status(&self, permit: &Permit, stale: bool) -> Result<SealStatus, ServiceError> {
        let read = self.context.read_permitted(permit, stale).await?;
        let view = self.context.consensus().view();
        let keyring = query::keyring(view)?;
        let shares = keyring.as_ref().and_then(|keyring| keyring.shares);
        Ok(SealStatus {
            node: self.context.node(),
            sealed_because: self.sealing.sealed_because(),
            trouble: self.sealing.trouble(),
            seal: query::seal(view)?,
            shares,
            given: shares.map_or(0, |set| self.sealing.shares_given(set)),
            reads_key_file: self.sealing.reads_key_file(),
            epoch: keyring.as_ref().and_then(|keyring| Some(keyring.epochs.last()?.epoch)),
            signer_chain: keyring.map(|keyring| keyring.signer.chain).unwrap_or_default(),
            read,
        })
    }

    /// Gives this node a share. With enough of them it records that it is unsealed, and only then is.
    ///
    /// # Errors
    /// What is wrong with the share. If nobody knows whether it was recorded the shares stay, and the same request may be
    /// made again.
    pub async fn give_share(
        &self,
        permit: &Permit,
        request_id: RequestId,
        share: Share,
    ) -> Result<Given, ServiceError> {
        // Somebody tries shares: that is to be found in the audit trail, whatever they are told.
        let refuse = |misfit: Misfit| {
            let action = permit.operation().name();
            self.context.count_denied(permit.caller().origin(), action, misfit.unfit.reason());
            ServiceError::from(misfit)
        };
        let _one_at_a_time = self.giving.lock().await;
        // By the newest splitting and the newest seal that a quorum knows of.
        self.context.read_permitted(permit, false).await?;
        let seals = self.context.heads()?.seals;
        let keyring = query::keyring(self.context.consensus().view())?;
        let keyring = keyring.ok_or(ServiceError::NotInitialised)?;
        let Some(set) = keyring.shares else { return Err(refuse(not_split())) };
        let wanted = Wanted { cluster: self.context.cluster(), set, seals };
        // Also by a node that needs none: whoever holds a wrong share has to hear of it before the day when it counts.
        wanted.check(&share).map_err(refuse)?;
        refresh_sealing(&self.context, &self.sealing).await?;
        // One that has opened an older keyring only, before the root key was changed, has something to gain.
        if self.sealing.has_opened(&keyring) {
            return Ok(self.given(set, true, set.threshold()));
        }
        match self.sealing.take_share(share, request_id, wanted).map_err(refuse)? {
            Step::More(given) => Ok(self.given(set, false, given)),
            Step::Enough(root, numbers) => {
                let unlocked = self.unlock(&root, &keyring, refuse)?;
                tracing::info!(shares = ?numbers, "enough shares of the root key were given");
                self.record(permit, request_id, seals, numbers).await?;
                self.sealing.install(unlocked, keyring_parts(&keyring), Some(root), seals);
                refresh_sealing(&self.context, &self.sealing).await?;
                Ok(self.given(set, true, set.threshold()))
            }
        }
    }

    fn given(&self, set: ShareSet, unsealed: bool, given: u8) -> Given {
        Given { node: self.context.node(), unsealed, given, threshold: set.threshold() }
    }

    fn unlock(
        &self,
        root: &RootKey,
        keyring: &Keyring,
        refuse: impl Fn(Misfit) -> ServiceError,
    ) -> Result<UnlockedKeyring, ServiceError> {
        let (cluster, parts) = (self.context.cluster(), keyring_parts(keyring));
        UnlockedKeyring::unlock(root, cluster, &parts, &mut system_rng()).map_err(|error| {
            if matches!(error, CryptoError::WrongRootKey) {
                // Their checksums are right and they fit together, so that nobody mistyped anything.
                self.sealing.forget_shares();
                let what = "the shares together don't give this cluster's root key: at least one of them is forged. \
                            All were dropped: start again with other shares";
                return refuse(Misfit::new(Unfit::Forged, what));
            }
            ServiceError::Integrity(format!("the keyring can't be unlocked: {error}"))
        })
    }

    async fn record(
        &self,
        permit: &Permit,
        request_id: RequestId,
        seals: u64,
        numbers: Vec<u8>,
    ) -> Result<(), ServiceError> {
        let by = UnsealedBy::Shares { node: self.context.node(), numbers };
        self.change(permit, request_id, CommandBody::Unseal(Unseal { seals, by })).await?;
        Ok(())
    }

    /// Seals all nodes. Each forgets its keys when it hears of it, and none opens a key after this in the log.
    ///
    /// # Errors
    /// If it was refused, or nobody knows whether it was done.
    pub async fn seal(
        &self,
        permit: &Permit,
        request_id: RequestId,
        reason: Text,
    ) -> Result<Changed, ServiceError> {
        let done = self.change(permit, request_id, CommandBody::Seal { reason }).await?;
        refresh_sealing(&self.context, &self.sealing).await?;
        Ok(done)
    }

    /// Lets nodes read the root key from their files again.
    ///
    /// # Errors
    /// [`ServiceError::Share`] if the root key is split: nodes have to be given shares. If it was refused, or nobody knows whether it was done.
    pub async fn unseal(
        &self,
        permit: &Permit,
        request_id: RequestId,
    ) -> Result<Changed, ServiceError> {
        self.context.read_permitted(permit, false).await?;
        let keyring = query::keyring(self.context.consensus().view())?;
        if keyring.is_some_and(|keyring| keyring.shares.is_some()) {
            // Whoever sealed the cluster wants to hear of it only from those who hold the shares.
            let what = "the root key is split: servers are unsealed by its shares, not by an order";
            return Err(Misfit::new(Unfit::SharesNeeded, what).into());
        }
        let SealMark { seals, .. } = SealMark::from(&self.context.heads()?);
        let body = CommandBody::Unseal(Unseal { seals, by: UnsealedBy::Order });
        let done = self.change(permit, request_id, body).await?;
        refresh_sealing(&self.context, &self.sealing).await?;
        Ok(done)
    }

    pub(super) async fn change(
        &self,
        permit: &Permit,
        request_id: RequestId,
        body: CommandBody,
    ) -> Result<Changed, ServiceError> {
        let done = self.context.change(permit, request_id, body).await?;
        self.context.wait_applied(done.position).await?;
        Ok(done)
    }
}

fn not_split() -> Misfit {
    Misfit::new(
        Unfit::NotSplit,
        "this cluster's root key is not split into shares: its servers read it from a file (auto_unseal_key_file)",
    )
}
