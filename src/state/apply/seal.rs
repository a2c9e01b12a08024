//! The seal: as long as it is on, no key is opened and no node reads the root key by itself.

use holdfast_core::domain::{Actor, AuditAction, NodeId, Right, Text};

use super::{Batch, Context, Ruled};
use crate::records::{Seal, keys};
use crate::{Accepted, Rejection, Store, Table, Unseal, UnsealedBy, codec};

impl<S: Store> Batch<'_, S> {
    /// An administrator seals all nodes. Sealing what is sealed changes no record of who sealed it first, and still counts:
    /// whoever is about to unseal has to begin anew, and a node that holds opened keys forgets them.
    pub(super) fn seal(&mut self, context: &Context<'_>, reason: &Text) -> Ruled<Accepted> {
        if let Some(accepted) = self.changed_before(context, Right::ChangeKeyring)? {
            return Ok(accepted);
        }
        let changed = !self.heads.sealed;
        if changed {
            let seal = Seal {
                sealed_by: context.command.actor.clone(),
                sealed_at: self.heads.time,
                reason: reason.clone(),
            };
            self.txn.put(Table::Keyring, &keys::SEAL.into(), codec::encode(&seal))?;
        }
        self.heads.sealed = true;
        self.heads.seals += 1;
        self.finish_change(context, changed)
    }

    /// Ends the seal: by order of an administrator, or because a node was given enough shares. A seal that came after it
    /// was asked for stays.
    pub(super) fn unseal(&mut self, context: &Context<'_>, unseal: &Unseal) -> Ruled<Accepted> {
        let right = match unseal.by {
            UnsealedBy::Order => Right::ChangeKeyring,
            UnsealedBy::Shares { .. } => Right::GiveShares,
            UnsealedBy::Peer { node, giver } => {
                return self.unseal_by_peer(context, unseal.seals, node, giver);
            }
        };
        if let Some(accepted) = self.changed_before(context, right)? {
            return Ok(accepted);
        }
        if unseal.seals != self.heads.seals {
            return Err(Rejection::SealedAgain.into());
        }
        if let Some(restored) = self.heads.restored.filter(|restored| !restored.confirmed) {
            return Err(Rejection::RestoreUnconfirmed(restored.state_time).into());
        }
        let changed = self.heads.sealed;
        if changed {
            self.txn.remove(Table::Keyring, &keys::SEAL.into())?;
            self.heads.sealed = false;
        }
        self.finish_change(context, changed)
    }

    /// Permits a member to give the root key to another one that asks for it, and records that. The giver waits for this before it
    /// gives anything. A sealed cluster gives nothing, whatever was permitted before.
    fn unseal_by_peer(
        &mut self,
        context: &Context<'_>,
        seals: u64,
        node: NodeId,
        giver: NodeId,
    ) -> Ruled<Accepted> {
        let actor = &context.command.actor;
        let members = &self.heads.members;
        let both = members.contains(&node) && members.contains(&giver) && node != giver;
        if *actor != Actor::Node(node) || !both {
            let action = AuditAction::Unseal;
            return Err(Rejection::NotGranted { actor: actor.clone(), action }.into());
        }
        if self.is_denied(&Actor::Node(giver))? {
            return Err(Rejection::CertificateDenied(Actor::Node(giver)).into());
        }
        if self.heads.sealed {
            return Err(Rejection::Sealed.into());
        }
        if seals != self.heads.seals {
            return Err(Rejection::SealedAgain.into());
        }
        if self.recall(context)?.is_some() {
            return Ok(Accepted::Done { changed: false });
        }
        self.finish_change(context, false)
    }
}
