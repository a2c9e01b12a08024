//! Bootstrap, and which epochs exist.

use holdfast_core::domain::{
    AuditAction, AuditOutcome, ClusterId, Epoch, Fingerprint, Reach, Right, Role,
};

use super::access::put_grant;
use super::facts::Facts;
use super::{Batch, Context, Ruled, Stop};
use crate::query::keyring_from;
use crate::records::{Grant, PolicyRecord, Remembered, keys};
use crate::{
    Accepted, AgentCa, Bootstrap, EpochRecord, Rejection, Rekey, RenewSigner, Rotate, Signer,
    Store, StoreError, Table, codec,
};

impl<S: Store> Batch<'_, S> {
    /// Once in a cluster's life, any operator makes the keyring and the first administrator.
    pub(super) fn bootstrap(
        &mut self,
        context: &Context<'_>,
        bootstrap: &Bootstrap,
    ) -> Ruled<Accepted> {
        let actor = &context.command.actor;
        if !actor.is_operator() {
            let action = AuditAction::Bootstrap;
            return Err(Rejection::NotGranted { actor: actor.clone(), action }.into());
        }
        if self.heads.cluster.is_some() {
            return match self.recall(context) {
                Ok(Some(_)) => Ok(Accepted::Bootstrapped),
                // A retry has made new keys, so that its body differs: that the cluster exists is what it has to know.
                Ok(None) | Err(Stop::Refused(_) | Stop::Outside(_)) => {
                    Err(Rejection::AlreadyBootstrapped.into())
                }
                Err(Stop::Fault(error)) => Err(Stop::Fault(error)),
            };
        }
        bootstrap.version.check(self.knows)?;
        self.heads.version = bootstrap.version;
        let root = codec::encode(&(bootstrap.cluster, bootstrap.root_check));
        self.txn.put(Table::Keyring, &keys::ROOT.into(), root)?;
        let signer = codec::encode(&bootstrap.signer);
        self.txn.put(Table::Keyring, &keys::SIGNER.into(), signer)?;
        let epoch = codec::encode(&bootstrap.epoch);
        self.txn.put(Table::Keyring, &keys::epoch(bootstrap.epoch.epoch), epoch)?;
        if let Some(shares) = &bootstrap.shares {
            let shares = codec::encode(shares);
            self.txn.put(Table::Keyring, &keys::SHARES.into(), shares)?;
        }
        self.put_policy(&PolicyRecord {
            revision: 0,
            policy: bootstrap.disclosure_policy.clone(),
            set_by: actor.clone(),
            set_at: self.heads.time,
        })?;
        let grant = Grant {
            operator: bootstrap.administrator.clone(),
            role: Role::Administrator,
            reach: Reach::ALL,
            granted_by: actor.clone(),
            granted_at: self.heads.time,
        };
        put_grant(&mut self.txn, &grant)?;
        self.heads.cluster = Some(bootstrap.cluster);
        let facts = Facts::of_body(&context.command.body);
        self.record(context, AuditAction::Bootstrap, AuditOutcome::Ok, facts);
        self.remember(context, Remembered::Body)?;
        Ok(Accepted::Bootstrapped)
    }

    /// An administrator makes a newer epoch. Older ones stay, and whatever is sealed to them. It may leave numbers out: those of epochs that were lost
    /// with the time after a copy are never used again.
    pub(super) fn rotate(&mut self, context: &Context<'_>, rotate: &Rotate) -> Ruled<Accepted> {
        if let Some(accepted) = self.changed_before(context, Right::ChangeKeyring)? {
            return Ok(accepted);
        }
        if self.heads.sealed {
            return Err(Rejection::Sealed.into());
        }
        let next = rotate.epoch.epoch;
        let keyring = keyring_from(&self.txn)?.filter(|keyring| {
            // Wrapped by another root key it would be an epoch that nobody can open.
            keyring.root_check == rotate.root_check
                && keyring.epochs.last().is_some_and(|last| last.epoch < next)
        });
        if keyring.is_none() {
            return Err(Rejection::KeyringChanged.into());
        }
        let epoch = codec::encode(&rotate.epoch);
        self.txn.put(Table::Keyring, &keys::epoch(next), epoch)?;
        self.finish_change(context, true)
    }

    /// An administrator has the keyring wrapped by another root key: all of it at once, or nothing. An epoch that was made
    /// meanwhile would be lost by it, so that it is refused then.
    pub(super) fn rekey(&mut self, context: &Context<'_>, rekey: &Rekey) -> Ruled<Accepted> {
        if let Some(accepted) = self.changed_before(context, Right::ChangeKeyring)? {
            return Ok(accepted);
        }
        if self.heads.sealed {
            return Err(Rejection::Sealed.into());
        }
        let keyring = keyring_from(&self.txn)?.filter(|keyring| {
            keyring.root_check == rekey.replaces
                && keyring.epochs.len() == rekey.epochs.len()
                && keyring.agent_cas.len() == rekey.agent_cas.len()
        });
        let keyring = keyring.ok_or(Rejection::KeyringChanged)?;
        let root = codec::encode(&(keyring.cluster, rekey.root_check));
        self.txn.put(Table::Keyring, &keys::ROOT.into(), root)?;
        let signer = Signer { private_key: rekey.signer.clone(), ..keyring.signer };
        self.txn.put(Table::Keyring, &keys::SIGNER.into(), codec::encode(&signer))?;
        for (epoch, private_key) in keyring.epochs.into_iter().zip(&rekey.epochs) {
            let epoch = EpochRecord { private_key: private_key.clone(), ..epoch };
            let value = codec::encode(&epoch);
            self.txn.put(Table::Keyring, &keys::epoch(epoch.epoch), value)?;
        }
        for (ca, private_key) in keyring.agent_cas.into_iter().zip(&rekey.agent_cas) {
            let ca = AgentCa { private_key: private_key.clone(), ..ca };
            let value = codec::encode(&ca);
            self.txn.put(Table::Keyring, &keys::agent_ca(ca.number), value)?;
        }
        match &rekey.shares {
            Some(shares) => {
                let shares = codec::encode(shares);
                self.txn.put(Table::Keyring, &keys::SHARES.into(), shares)?;
            }
            None => self.txn.remove(Table::Keyring, &keys::SHARES.into())?,
        }
        self.finish_change(context, true)
    }

    /// An administrator gives the escrow signer another certificate. Its key stays, and all that it has signed; so it does as the root key wraps it now,
    /// whatever was wrapped anew meanwhile. It needs no root key, and goes while the cluster is sealed.
    pub(super) fn renew_signer(
        &mut self,
        context: &Context<'_>,
        renew: &RenewSigner,
    ) -> Ruled<Accepted> {
        if let Some(accepted) = self.changed_before(context, Right::ChangeKeyring)? {
            return Ok(accepted);
        }
        let signer = self.signer()?.ok_or(Rejection::KeyringChanged)?;
        if signer.chain == renew.chain {
            return self.finish_change(context, false);
        }
        // The key of another certificate may not be the one that the new certificate is for.
        if signer.chain.first().map(|der| Fingerprint::of(der)) != Some(renew.replaces) {
            return Err(Rejection::KeyringChanged.into());
        }
        let signer = Signer { chain: renew.chain.clone(), ..signer };
        self.txn.put(Table::Keyring, &keys::SIGNER.into(), codec::encode(&signer))?;
        self.finish_change(context, true)
    }

    fn signer(&mut self) -> Result<Option<Signer>, StoreError> {
        self.txn.record(Table::Keyring, &keys::SIGNER.into())
    }

    /// Check value of the root key that the keyring is wrapped by.
    pub(super) fn root_check(&mut self) -> Result<Option<[u8; 32]>, StoreError> {
        let root: Option<(ClusterId, _)> = self.txn.record(Table::Keyring, &keys::ROOT.into())?;
        Ok(root.map(|(_, check)| check))
    }

    /// Whether an epoch was ever made. Old ones stay accepted, so that a retry is never refused for its age.
    pub(super) fn has_epoch(&mut self, epoch: Epoch) -> Result<bool, StoreError> {
        Ok(self.txn.get(Table::Keyring, &keys::epoch(epoch))?.is_some())
    }
}
