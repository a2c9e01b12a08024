//! Replaces the root key. The client makes and splits the new one, as for a new cluster; this node wraps the keyring with it.

use std::sync::Arc;

use holdfast_auth::Permit;
use holdfast_core::crypto::{RootKey, UnlockedKeyring, system_rng};
use holdfast_core::domain::ShareSet;
use holdfast_state::{CommandBody, Keyring, Rejection, Rekey, Wrapped, query};

use super::context::new_request_id;
use super::error::{Misfit, Unfit};
use super::keyring_parts::keyring_parts;
use super::{OperatorService, ServiceError};

/// A root key for a cluster that has one.
#[derive(Debug)]
pub struct NewRootKey {
    /// The root key that counts until then. An administrator alone does not have it: those who hold its shares have agreed.
    pub current: RootKey,
    /// The new root key.
    pub root: Arc<RootKey>,
    /// Its shares; `None` if nodes will have it in a file.
    pub shares: Option<ShareSet>,
}

impl OperatorService {
    /// Wraps the keyring with another root key; the old one, and its shares, open nothing of it any more. Asked again with
    /// the same root key it answers again, also while the first request is still on its way. Answers whether this changed it.
    ///
    /// # Errors
    /// [`ServiceError::Sealed`] if this node does not have the root key that counts; [`ServiceError::Share`] if the caller does
    /// not; [`holdfast_state::Rejection`] if the cluster is sealed, or the keyring was changed meanwhile.
    pub async fn rekey(&self, permit: &Permit, new: NewRootKey) -> Result<bool, ServiceError> {
        self.context.read_permitted(permit, false).await?;
        self.context.refuse_sealed()?;
        let keyring = self.keyring()?;
        let cluster = self.context.cluster();
        if self.counts(&new, &keyring) {
            // The server that did it may be gone. Nothing is unsealed by this: that is for shares, and leaves a record.
            if self.sealing.opener().is_ok() && !self.sealing.has_opened(&keyring) {
                self.keep(&keyring, &new)?;
            }
            return Ok(false);
        }
        let old = self.sealing.root_key()?;
        if new.current.check(cluster, &keyring.root_check).is_err() {
            let misfit = Misfit::new(
                Unfit::OtherRootKey,
                "the root key given is not the current one: give the shares of the current one, or its file",
            );
            let action = permit.operation().name();
            self.context.count_denied(permit.caller().origin(), action, misfit.unfit.reason());
            return Err(misfit.into());
        }
        let body = CommandBody::Rekey(self.rewrap(&keyring, &old, &new)?);
        let changed = match self.change(permit, new_request_id(), body).await {
            Ok(_) => true,
            Err(ServiceError::Rejected(Rejection::KeyringChanged)) => {
                self.context.read(false).await?;
                false
            }
            Err(error) => return Err(error),
        };
        let keyring = self.keyring().map_err(ServiceError::after_commit)?;
        // What came in between may be this very request, by way of a server whose answer was lost.
        if !changed && !self.counts(&new, &keyring) {
            return Err(Rejection::KeyringChanged.into());
        }
        self.keep(&keyring, &new).map_err(ServiceError::after_commit)?;
        Ok(changed)
    }

    /// The keyring as the new root key wraps it, tried as it will be stored: one that does not open must not take the place of one that does.
    fn rewrap(
        &self,
        keyring: &Keyring,
        old: &RootKey,
        new: &NewRootKey,
    ) -> Result<Rekey, ServiceError> {
        let (cluster, parts) = (self.context.cluster(), keyring_parts(keyring));
        let failed =
            |error: holdfast_core::crypto::CryptoError| ServiceError::Sealed(error.to_string());
        let rewrapped = parts.rewrap(old, &new.root, cluster, &mut system_rng()).map_err(failed)?;
        let tried = UnlockedKeyring::unlock(&new.root, cluster, &rewrapped, &mut system_rng());
        drop(tried.map_err(failed)?);
        Ok(Rekey {
            replaces: keyring.root_check,
            root_check: rewrapped.root_check,
            signer: Wrapped(rewrapped.signer.private_key),
            epochs: rewrapped.epochs.into_iter().map(|e| Wrapped(e.private_key)).collect(),
            agent_cas: rewrapped.agent_cas.into_iter().map(|ca| Wrapped(ca.private_key)).collect(),
            shares: new.shares,
        })
    }

    /// Whether this is the root key that wraps the keyring, split in the same way.
    fn counts(&self, new: &NewRootKey, keyring: &Keyring) -> bool {
        new.root.check(self.context.cluster(), &keyring.root_check).is_ok()
            && keyring.shares == new.shares
    }

    pub(super) fn keyring(&self) -> Result<Keyring, ServiceError> {
        let keyring = query::keyring(self.context.consensus().view())?;
        keyring.ok_or(ServiceError::NotInitialised)
    }

    /// Keeps the new root key: it may be the only node that has it so far.
    fn keep(&self, keyring: &Keyring, new: &NewRootKey) -> Result<(), ServiceError> {
        let (cluster, parts) = (self.context.cluster(), keyring_parts(keyring));
        let unlocked = UnlockedKeyring::unlock(&new.root, cluster, &parts, &mut system_rng());
        let unlocked = unlocked
            .map_err(|error| ServiceError::Integrity(format!("the new keyring: {error}")))?;
        let seals = self.context.heads()?.seals;
        self.sealing.install(unlocked, parts, Some(Arc::clone(&new.root)), seals);
        Ok(())
    }
}
