//! The reference model of new epochs and key re-encryption.

use super::*;

impl Model {
    pub(in crate::tests) fn newest_epoch(&self) -> u32 {
        self.later_epochs.last().copied().unwrap_or(1)
    }

    pub(super) fn has_epoch(&self, epoch: Epoch) -> bool {
        epoch.get() == 1 || self.later_epochs.contains(&epoch.get())
    }

    pub(super) fn rotate(
        &mut self,
        position: Position,
        command: &Command,
        rotate: &Rotate,
    ) -> Outcome {
        if let Some(answer) =
            self.replay_or_authorize(command, &[Role::Administrator], AuditAction::Rotate)?
        {
            return Ok(answer);
        }

        if self.sealed.is_some() {
            return Err(Rejection::Sealed);
        }
        let wrapped = rotate.root_check == [self.root; 32];
        if rotate.epoch.epoch.get() <= self.newest_epoch() || !wrapped {
            return Err(Rejection::KeyringChanged);
        }

        self.later_epochs.push(rotate.epoch.epoch.get());
        self.log(position, command, "rotate", "ok", None, None);
        self.remember(command, None, true);
        Ok(Accepted::Done { changed: true })
    }

    pub(super) fn rekey(
        &mut self,
        position: Position,
        command: &Command,
        rekey: &Rekey,
    ) -> Outcome {
        if let Some(answer) =
            self.replay_or_authorize(command, &[Role::Administrator], AuditAction::Rekey)?
        {
            return Ok(answer);
        }

        if self.sealed.is_some() {
            return Err(Rejection::Sealed);
        }
        let epochs = self.later_epochs.len() + 1;
        let whole = rekey.epochs.len() == epochs && rekey.agent_cas.len() == self.agent_cas.len();
        if rekey.replaces != [self.root; 32] || !whole {
            return Err(Rejection::KeyringChanged);
        }

        self.root = rekey.root_check[0];
        self.rekeyed = epochs;
        for (ca, wrapped) in self.agent_cas.iter_mut().zip(&rekey.agent_cas) {
            ca.private_key = wrapped.clone();
        }

        self.log(position, command, "rekey", "ok", None, None);
        self.remember(command, None, true);
        Ok(Accepted::Done { changed: true })
    }

    pub(super) fn renew_signer(
        &mut self,
        position: Position,
        command: &Command,
        renew: &RenewSigner,
    ) -> Outcome {
        let action = AuditAction::SignerRenew;
        if let Some(answer) = self.replay_or_authorize(command, &[Role::Administrator], action)? {
            return Ok(answer);
        }

        let changed = renew.chain != self.signer;
        if changed && Fingerprint::of(&self.signer[0]) != renew.replaces {
            return Err(Rejection::KeyringChanged);
        }

        self.signer.clone_from(&renew.chain);
        self.log(position, command, "signer-renew", "ok", None, None);
        self.remember(command, None, changed);
        Ok(Accepted::Done { changed })
    }

    /// Re-encrypts keys. The generated sequences always encrypt to the newest epoch, and include a
    /// package exactly if the stored key has one.
    pub(super) fn reseal(
        &mut self,
        position: Position,
        command: &Command,
        reseal: &Reseal,
    ) -> Outcome {
        match self.seen(command) {
            RequestMatch::Same(index) => {
                return Ok(Accepted::Resealed { count: u32::from(self.requests[index].changed) });
            }
            RequestMatch::Other => {
                self.require_role(command, &[Role::Administrator], AuditAction::Reseal)?;
                return Err(Rejection::RequestIdReused);
            }
            RequestMatch::New => {
                self.require_role(command, &[Role::Administrator], AuditAction::Reseal)?
            }
        }

        if !self.has_epoch(reseal.epoch) && !reseal.keys.is_empty() {
            return Err(Rejection::UnknownEpoch(reseal.epoch));
        }

        let mut count = 0;
        for new in &reseal.keys {
            let is_target = |key: &&mut ModelKey| {
                key.escrow.protector == new.at.protector && key.version == new.at.version.get()
            };
            let Some(key) = self.keys.iter_mut().find(is_target) else { continue };

            let (stored, package) = &mut key.stored;
            let same = sealed_digest(stored, package.as_ref()) == new.replaces;
            if same && package.is_some() == new.package.is_some() {
                *stored = new.sealed.clone();
                *package = new.package.clone();
                count += 1;
            }
        }

        self.log(position, command, "reseal", "ok", None, None);
        self.remember(command, None, count > 0);
        Ok(Accepted::Resealed { count })
    }
}
