//! Sealing and unsealing. While the cluster is sealed, no key is decrypted and no node loads the
//! root key automatically.

use holdfast_core::domain::{Actor, AuditAction, NodeId, Right, Text};

use crate::apply::{Batch, Context, RuleResult};
use crate::records::{Seal, keys};
use crate::{Accepted, Rejection, Table, Unseal, UnsealedBy, codec};

impl Batch<'_> {
    /// Seals all nodes. If the cluster is already sealed, the record of who sealed it first is
    /// kept, but the seal count is still incremented. A new count makes any unseal in progress
    /// start again, and makes a node that holds decrypted keys discard them.
    pub(in crate::apply) fn seal(
        &mut self,
        context: &Context<'_>,
        reason: &Text,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeKeyring)? {
            return Ok(accepted);
        }

        let changed = self.put_seal(context, reason)?;
        self.finish_change(context, changed)
    }

    /// Seals the cluster in the name of the command's actor. Returns false if it was sealed before.
    pub(in crate::apply) fn put_seal(
        &mut self,
        context: &Context<'_>,
        reason: &Text,
    ) -> RuleResult<bool> {
        let changed = !self.meta.sealed;
        if changed {
            let seal = Seal {
                sealed_by: context.command.actor.clone(),
                sealed_at: self.meta.time,
                reason: reason.clone(),
            };
            self.txn.put(Table::Keyring, &keys::SEAL.into(), codec::encode(&seal))?;
        }

        self.meta.sealed = true;
        self.meta.seals += 1;
        Ok(changed)
    }

    /// Unseals the cluster, on an administrator's order or because a node received enough key
    /// shares. A seal that was applied after the unseal was requested stays in force.
    pub(in crate::apply) fn unseal(
        &mut self,
        context: &Context<'_>,
        unseal: &Unseal,
    ) -> RuleResult<Accepted> {
        let right = match unseal.by {
            UnsealedBy::Order => Right::ChangeKeyring,
            UnsealedBy::Shares { .. } => Right::SubmitShares,
            UnsealedBy::Peer { node, giver } => {
                return self.unseal_by_peer(context, unseal.seals, node, giver);
            }
        };

        if let Some(accepted) = self.replay_or_authorize(context, right)? {
            return Ok(accepted);
        }

        if unseal.seals != self.meta.seals {
            return Err(Rejection::SealedAgain.into());
        }
        if let Some(restored) = self.meta.unconfirmed_restore() {
            return Err(Rejection::RestoreUnconfirmed(restored.state_time).into());
        }

        let changed = self.meta.sealed;
        if changed {
            self.txn.remove(Table::Keyring, &keys::SEAL.into())?;
            self.meta.sealed = false;
        }

        self.finish_change(context, changed)
    }

    /// Authorises and audits the transfer of the root key from one member to another that requests
    /// it. The sending member waits for this entry before it sends anything. A sealed cluster
    /// transfers nothing, regardless of earlier authorisations.
    fn unseal_by_peer(
        &mut self,
        context: &Context<'_>,
        seals: u64,
        node: NodeId,
        giver: NodeId,
    ) -> RuleResult<Accepted> {
        let actor = &context.command.actor;
        let members = &self.meta.members;
        let are_two_members = members.contains(&node) && members.contains(&giver) && node != giver;
        if *actor != Actor::Node(node) || !are_two_members {
            let action = AuditAction::Unseal;
            return Err(Rejection::NotGranted { actor: actor.clone(), action }.into());
        }
        if self.is_denied(&Actor::Node(giver))? {
            return Err(Rejection::CertificateDenied(Actor::Node(giver)).into());
        }

        if self.meta.sealed {
            return Err(Rejection::Sealed.into());
        }
        if seals != self.meta.seals {
            return Err(Rejection::SealedAgain.into());
        }

        if self.earlier_request(context)?.is_some() {
            return Ok(Accepted::Done { changed: false });
        }
        self.finish_ineffective_change(context)
    }
}
