//! Recovery keys of a volume: made, proven, removed.
//!
//! BitLocker names a recovery password when it adds it, and shows that name on its recovery screen. So a key stands on the volume before it is
//! escrowed, under the id that the help desk will be asked for; `docs/decisions/2026-12-17-bitlocker-key-ids.md` says why that is no hole.

use holdfast_core::crypto::{Secret, system_rng};
use holdfast_core::domain::{KeyVersion, ProtectorId, ProtectorKind, RecoveryKey};
use sha2::{Digest as _, Sha256};

use super::api::EncryptableVolumes;
use super::code::{Code, Fault};
use super::drive::{Drive, Extent};
use super::own::{Found, friendly_name, protector_id};
use crate::VolumeError;
use crate::volume::{Fingerprint, KeyName, NewKey, Proof, ProtectorType};

/// Largest key package that is escrowed with its key, in bytes: sealed it has to fit into [`holdfast_core::domain::limits::SEALED_PACKAGE_BYTES`].
const PACKAGE_BYTES: usize = 60 * 1024;
const KIND: ProtectorKind = ProtectorKind::BitLockerRecoveryPassword;

impl<W: EncryptableVolumes> Drive<'_, W> {
    /// Puts a new recovery key on the volume. One of this version that was never escrowed is taken instead, so that none pile up.
    pub(super) fn new_key(&self, version: KeyVersion) -> Result<NewKey, VolumeError> {
        let protectors = self.protectors()?;
        let mut own = protectors.iter().filter_map(|found| found.own);
        let leftover = own.rfind(|name| name.version == version);
        let (name, key) = match leftover {
            Some(name) => (name, self.key_of(&protectors, name.id)?),
            None => self.add(version)?,
        };
        if self.extent()? == Extent::Nothing {
            // What would keep it from being encrypted shows before anything is escrowed.
            self.let_in()?;
            return Ok(NewKey { name, key, package: None });
        }
        Ok(NewKey { name, key, package: self.package(name.id)? })
    }

    fn add(&self, version: KeyVersion) -> Result<(KeyName, RecoveryKey), VolumeError> {
        let key = RecoveryKey::generate(KIND, &mut system_rng());
        let valid = self.windows.is_numerical_password_valid(self.name(), key.expose_secret());
        if !self.tried("have a recovery key checked", valid)? {
            // What Windows would say if it was added.
            let fault = Code::FVE_E_INVALID_PASSWORD_FORMAT.into();
            return self.tried("add a recovery key", Err(fault));
        }
        let added = self.windows.protect_key_with_numerical_password(
            self.name(),
            &friendly_name(version),
            key.expose_secret(),
        );
        let text = self.tried("add a recovery key", added)?;
        let Some(id) = protector_id(&text) else {
            let deleted = self.windows.delete_key_protector(self.name(), &text);
            self.tried("take back a recovery key without an id", deleted)?;
            // So says the page of the method of a drive that encrypts by itself and that BitLocker has not taken over.
            let fault = Fault::Garbled(format!("{text:?} for the id of a recovery key"));
            return self.tried("add a recovery key", Err(fault));
        };
        if self.key_of(&self.protectors()?, id)? != key {
            return Err(VolumeError::NotProven { id, path: self.path().to_owned() });
        }
        Ok((KeyName { id, version }, key))
    }

    /// The key package. It is a help in a rare case, so that a volume is not left without a key for want of it. One from before the
    /// encryption would be worth nothing: the cipher, and so the key, is chosen when that begins.
    fn package(&self, id: ProtectorId) -> Result<Option<Secret>, VolumeError> {
        let protectors = self.protectors()?;
        let own = self.own(&protectors, id)?;
        match self.windows.get_key_package(self.name(), &own.id) {
            Ok(package) if package.expose_secret().len() <= PACKAGE_BYTES => Ok(Some(package)),
            Ok(package) => {
                let bytes = package.expose_secret().len();
                tracing::warn!(path = %self.path().display(), bytes, "the key package is too large to be escrowed");
                Ok(None)
            }
            Err(fault) => {
                tracing::warn!(path = %self.path().display(), %fault, "the key is escrowed without a key package");
                Ok(None)
            }
        }
    }

    fn own<'f>(&self, protectors: &'f [Found], id: ProtectorId) -> Result<&'f Found, VolumeError> {
        let found = protectors.iter().find(|found| found.own.is_some_and(|own| own.id == id));
        found.ok_or_else(|| VolumeError::NotOurs { id, path: self.path().to_owned() })
    }

    fn key_of(&self, protectors: &[Found], id: ProtectorId) -> Result<RecoveryKey, VolumeError> {
        let own = self.own(protectors, id)?;
        let read = self.windows.get_key_protector_numerical_password(self.name(), &own.id);
        let text = match read {
            // Removed since the protectors were listed.
            Err(Fault::Code(Code::E_INVALIDARG | Code::FVE_E_NOT_ACTIVATED)) => {
                return Err(VolumeError::NotOurs { id, path: self.path().to_owned() });
            }
            read => self.tried("read a recovery key back", read)?,
        };
        let key = RecoveryKey::parse(KIND, &text);
        self.tried(
            "read a recovery key back",
            key.map_err(|error| Fault::Garbled(error.to_string())),
        )
    }

    /// Compares the password that Windows has for this protector with the key. Windows gives no way to try a password on a volume
    /// that is open.
    pub(super) fn prove(&self, key: &RecoveryKey, name: KeyName) -> Result<Proof, VolumeError> {
        let protectors = self.protectors()?;
        let own = self.own(&protectors, name.id)?;
        if own.own != Some(name) {
            return Err(VolumeError::NotOurs { id: name.id, path: self.path().to_owned() });
        }
        if self.key_of(&protectors, name.id)? != *key {
            return Err(VolumeError::NotProven { id: name.id, path: self.path().to_owned() });
        }
        Ok(Proof::new(self.id()?, name, self.fingerprint(name.id)?))
    }

    /// Of what does not change as long as the protector stands. Its password can't be changed (there is `ChangePIN`, `ChangePassphrase` and
    /// `ChangeExternalKey`, and none for it), so its id stands for it, also while the volume is locked.
    pub(super) fn fingerprint(&self, id: ProtectorId) -> Result<Fingerprint, VolumeError> {
        self.own(&self.protectors()?, id)?;
        let mut hash = Sha256::new();
        hash.update(b"holdfast bitlocker protector v1\0");
        hash.update(self.id()?.as_bytes());
        hash.update(id.as_bytes());
        Ok(Fingerprint::new(hash.finalize().into()))
    }

    pub(super) fn remove(
        &self,
        old: ProtectorId,
        proof: &Proof,
        key: &RecoveryKey,
    ) -> Result<(), VolumeError> {
        let kept = |why| VolumeError::Kept { id: old, path: self.path().to_owned(), why };
        if proof.key().id == old {
            return Err(kept("the proof is its own"));
        }
        if proof.volume() != self.id()? {
            return Err(kept("the proof is of another volume"));
        }
        if self.prove(key, proof.key())? != *proof {
            return Err(kept("the proof is of another state of the volume"));
        }
        let protectors = self.protectors()?;
        let is_old = |found: &&Found| match found.describe().kind {
            // Another's, which somebody has got by now.
            ProtectorType::RecoveryPassword(id) => id == old,
            _ => found.own.is_some_and(|own| own.id == old),
        };
        let found = protectors.iter().find(is_old);
        let not_found = || VolumeError::NotOurs { id: old, path: self.path().to_owned() };
        let old = found.ok_or_else(not_found)?;
        match self.windows.delete_key_protector(self.name(), &old.id) {
            Err(Fault::Code(Code::FVE_E_KEY_REQUIRED)) => Err(kept("it is the last one")),
            deleted => self.tried("remove a recovery key", deleted),
        }
    }
}
