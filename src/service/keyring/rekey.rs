//! Replaces the root key. The client reads the new key from its holders or its file, and this node
//! rewraps the keyring with it.

use std::sync::Arc;

use holdfast_auth::Permit;
use holdfast_core::crypto::{RootKey, UnlockedKeyring, system_rng};
use holdfast_core::domain::ShareSet;
use holdfast_state::{CommandBody, Keyring, Rejection, Rekey, Wrapped, query};

use super::parts::keyring_parts;
use crate::context::new_request_id;
use crate::error::{ShareError, ShareErrorKind};
use crate::{RootKeyService, ServiceError};

/// A request to replace the cluster's root key.
#[derive(Debug)]
pub struct NewRootKey {
    /// The current root key. An administrator alone does not have it, so presenting it proves that
    /// the share holders agreed.
    pub current: RootKey,
    /// The new root key.
    pub root: Arc<RootKey>,
    /// How the new root key is split into key shares, or `None` if nodes will read it from a file.
    pub shares: Option<ShareSet>,
}

impl RootKeyService {
    /// Rewraps the keyring with a new root key, after which the old key and its shares cannot
    /// unlock it. The call is idempotent for the same root key, even while the first request is
    /// still in flight. Returns true if this call made the change.
    ///
    /// # Errors
    /// Returns [`ServiceError::Sealed`] if this node does not have the current root key,
    /// [`ServiceError::Share`] if the caller does not, or a [`holdfast_state::Rejection`] if the
    /// cluster is sealed or the keyring was changed concurrently.
    pub async fn rekey(&self, permit: &Permit, new: NewRootKey) -> Result<bool, ServiceError> {
        self.context.read_barrier_permitted(permit).await?;
        self.context.refuse_sealed()?;

        let keyring = self.keyring()?;
        let cluster = self.context.cluster();
        if self.is_current_root_key(&new, &keyring) {
            // This is a retry. The server that performed the rekey may be gone, so install the new
            // key here too. Do that only on a node that is already unsealed, because unsealing
            // requires key shares and is audited.
            if self.sealing.decryptor().is_ok() && !self.sealing.has_unlocked(&keyring) {
                self.install_root_key(&keyring, &new)?;
            }
            return Ok(false);
        }

        let old_root = self.sealing.root_key().await?;
        if new.current.check(cluster, &keyring.root_check).is_err() {
            let share_error = ShareError::new(
                ShareErrorKind::OtherRootKey,
                "the root key given is not the current one: give the shares of the current one, \
                 or its file",
            );
            let action = permit.operation().name();
            self.context.count_denied(permit.caller().origin(), action, share_error.kind.as_str());
            return Err(share_error.into());
        }

        let body = CommandBody::Rekey(self.rewrap(&keyring, &old_root, &new)?);
        let changed = match self.change(permit, new_request_id(), body).await {
            Ok(_) => true,
            Err(ServiceError::Rejected(Rejection::KeyringChanged)) => {
                self.context.read_barrier().await?;
                false
            }
            Err(error) => return Err(error),
        };

        let keyring = self.keyring().map_err(ServiceError::after_commit)?;
        // A concurrent change is an error only if it installed another root key. It may instead be
        // this same request, sent earlier through a server whose response was lost.
        if !changed && !self.is_current_root_key(&new, &keyring) {
            return Err(Rejection::KeyringChanged.into());
        }

        self.install_root_key(&keyring, &new).map_err(ServiceError::after_commit)?;
        Ok(changed)
    }

    /// Rewraps the keyring with the new root key, and verifies that the result unlocks: a broken
    /// keyring must never replace a working one.
    fn rewrap(
        &self,
        keyring: &Keyring,
        old: &RootKey,
        new: &NewRootKey,
    ) -> Result<Rekey, ServiceError> {
        let cluster = self.context.cluster();
        let parts = keyring_parts(keyring);
        let sealed_error =
            |error: holdfast_core::crypto::CryptoError| ServiceError::Sealed(error.to_string());
        let rewrapped =
            parts.rewrap(old, &new.root, cluster, &mut system_rng()).map_err(sealed_error)?;

        drop(
            UnlockedKeyring::unlock(&new.root, cluster, &rewrapped, &mut system_rng())
                .map_err(sealed_error)?,
        );

        Ok(Rekey {
            replaces: keyring.root_check,
            root_check: rewrapped.root_check,
            signer: Wrapped(rewrapped.signer.private_key),
            epochs: rewrapped.epochs.into_iter().map(|epoch| Wrapped(epoch.private_key)).collect(),
            agent_cas: rewrapped.agent_cas.into_iter().map(|ca| Wrapped(ca.private_key)).collect(),
            shares: new.shares,
        })
    }

    /// Returns true if `new` is already the keyring's root key, with the same share set.
    fn is_current_root_key(&self, new: &NewRootKey, keyring: &Keyring) -> bool {
        new.root.check(self.context.cluster(), &keyring.root_check).is_ok()
            && keyring.shares == new.shares
    }

    pub(crate) fn keyring(&self) -> Result<Keyring, ServiceError> {
        query::keyring(self.context.consensus().state_store())?.ok_or(ServiceError::NotInitialised)
    }

    /// Installs the new root key, because this may be the only node that has it so far.
    fn install_root_key(&self, keyring: &Keyring, new: &NewRootKey) -> Result<(), ServiceError> {
        let cluster = self.context.cluster();
        let parts = keyring_parts(keyring);
        let unlocked = UnlockedKeyring::unlock(&new.root, cluster, &parts, &mut system_rng())
            .map_err(|error| ServiceError::Integrity(format!("the new keyring: {error}")))?;

        let seals = self.context.state_meta()?.seals;
        self.sealing.install(unlocked, parts, Some(Arc::clone(&new.root)), seals);
        Ok(())
    }
}
