//! BitLocker volumes, managed through the WMI class `Win32_EncryptableVolume`.
//!
//! - `api` models the class as a trait, and `code` its return values. `wmi` calls Windows, and is
//!   tested only under Wine.
//! - `own` identifies the agent's protectors, `drive` reads a volume's state, `keys` generates,
//!   verifies and removes recovery keys, and `encrypt` turns protection on.
//! - `unlocks` provides the regular unlock method, and `names` handles Windows volume names.
//!
//! Two invariants hold: encryption starts only with a key that is verified and (as the planner
//! ensures) escrowed; and a protector that the agent did not create is never removed, except for a
//! disclosed recovery password. `docs/operate/agent-bitlocker.md` describes the sequence.

mod api;
mod code;
mod drive;
mod encrypt;
#[cfg(test)]
pub(crate) mod fake;
mod keys;
pub mod names;
mod own;
#[cfg(test)]
mod tests;
mod unlocks;
#[cfg(windows)]
mod wmi;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::timeout;

pub use self::api::{Conversion, EncryptableVolumes, Instance};
pub use self::code::{BitLockerError, Code};
use self::drive::{Drive, volume_error};
use self::encrypt::EncryptionSettings;
pub use self::unlocks::WindowsUnlocks;
#[cfg(windows)]
pub use self::wmi::Wmi;
use holdfast_core::domain::{KeyVersion, ProtectorId, ProtectorKind, RecoveryKey};

use super::VolumeError;
use super::volume::{
    EncryptionPlan, Fingerprint, KeyName, KeyVerification, NewKey, Progress, RecoveryOutcome,
    UnlockSecret, Volume, VolumeProvider,
};

/// A cipher for new encryptions. Ciphers that Windows 10 and later should no longer use are
/// omitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// XTS-AES with a 128-bit key.
    XtsAes128,
    /// XTS-AES with a 256-bit key.
    XtsAes256,
}

/// Options of the BitLocker provider.
#[derive(Debug, Clone)]
pub struct BitLockerOptions {
    /// The cipher for new encryptions; `None` leaves the choice to Group Policy or Windows. Windows
    /// refuses a cipher that conflicts with Group Policy.
    pub method: Option<Method>,
    /// Encrypt only used space. This is faster, but suitable only for new disks, because deleted
    /// data stays readable in the free space.
    pub used_space_only: bool,
    /// Timeout for a WMI operation.
    pub deadline: Duration,
    /// Interval between polls of the encryption progress.
    pub poll_interval: Duration,
}

impl Default for BitLockerOptions {
    fn default() -> Self {
        Self {
            method: None,
            used_space_only: false,
            deadline: Duration::from_secs(180),
            poll_interval: Duration::from_secs(30),
        }
    }
}

/// The volume provider for BitLocker.
#[derive(Debug)]
pub struct BitLocker<W> {
    windows: Arc<W>,
    options: BitLockerOptions,
    /// Serialises WMI calls, so that a hung Windows blocks one thread instead of one per call.
    call_lock: Arc<Mutex<()>>,
}

impl<W: EncryptableVolumes> BitLocker<W> {
    /// Creates a BitLocker volume provider that uses the given WMI interface.
    pub fn new(windows: W, options: BitLockerOptions) -> Self {
        Self { windows: Arc::new(windows), options, call_lock: Arc::default() }
    }

    /// Runs a WMI operation on a separate thread, because WMI blocks. An operation that times out
    /// cannot be cancelled, and may still complete.
    async fn run_blocking<T: Send + 'static>(
        &self,
        path: &Path,
        operation: impl FnOnce(&W) -> Result<T, VolumeError> + Send + 'static,
    ) -> Result<T, VolumeError> {
        let deadline = self.options.deadline;
        let hung = |_| volume_error(path, "query the volume", BitLockerError::TimedOut(deadline));
        let call_lock =
            timeout(deadline, Arc::clone(&self.call_lock).lock_owned()).await.map_err(hung)?;
        let windows = Arc::clone(&self.windows);
        let asked = tokio::task::spawn_blocking(move || {
            let answer = operation(&windows);
            drop(call_lock);
            answer
        });
        match timeout(deadline, asked).await.map_err(hung)? {
            Ok(answer) => answer,
            Err(error) => Err(VolumeError::io("query Windows", std::io::Error::other(error))),
        }
    }

    async fn with_drive<T: Send + 'static>(
        &self,
        path: &Path,
        operation: impl FnOnce(&Drive<'_, W>) -> Result<T, VolumeError> + Send + 'static,
    ) -> Result<T, VolumeError> {
        let requested = path.to_owned();
        self.run_blocking(path, move |windows| operation(&Drive::find(windows, &requested)?)).await
    }
}

impl<W: EncryptableVolumes> VolumeProvider for BitLocker<W> {
    async fn discover(&self) -> Result<Vec<Volume>, VolumeError> {
        let all = Path::new("BitLocker");
        self.run_blocking(all, |windows| {
            let instances = windows.instances();
            let instances = instances
                .map_err(|fault| volume_error(Path::new("BitLocker"), "list the volumes", fault))?;
            let drives = instances.into_iter().map(|instance| Drive::new(windows, instance));
            Ok(drives.map(|drive| drive.describe_or_unknown()).collect())
        })
        .await
    }

    async fn inspect(&self, path: &Path) -> Result<Volume, VolumeError> {
        self.with_drive(path, |drive| drive.describe()).await
    }

    async fn recover(&self, path: &Path) -> Result<Vec<RecoveryOutcome>, VolumeError> {
        self.with_drive(path, |drive| drive.resume_protection_after_boot()).await
    }

    async fn new_key(
        &self,
        path: &Path,
        kind: ProtectorKind,
        version: KeyVersion,
    ) -> Result<NewKey, VolumeError> {
        if kind != ProtectorKind::BitLockerRecoveryPassword {
            return Err(VolumeError::WrongKind);
        }
        self.with_drive(path, move |drive| drive.new_key(version)).await
    }

    /// Only verifies the key, which [`VolumeProvider::new_key`] has already added. If the key has
    /// been removed since, it cannot be added again under the id with which it was escrowed.
    async fn add_recovery_key(
        &self,
        path: &Path,
        _: &UnlockSecret,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<(), VolumeError> {
        self.verify_key(path, key, name).await.map(drop)
    }

    async fn verify_key(
        &self,
        path: &Path,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<KeyVerification, VolumeError> {
        let key = key.clone();
        self.with_drive(path, move |drive| drive.verify_key(&key, name)).await
    }

    async fn fingerprint(&self, path: &Path, id: ProtectorId) -> Result<Fingerprint, VolumeError> {
        self.with_drive(path, move |drive| drive.fingerprint(id)).await
    }

    async fn remove_protector(
        &self,
        path: &Path,
        old: ProtectorId,
        verification: &KeyVerification,
        key: &RecoveryKey,
    ) -> Result<(), VolumeError> {
        let (verification, key) = (*verification, key.clone());
        self.with_drive(path, move |drive| drive.remove(old, &verification, &key)).await
    }

    /// Lets the machine unlock the volume automatically. This needs no secret, and both secrets are
    /// ignored.
    async fn add_unlock(
        &self,
        path: &Path,
        _: &UnlockSecret,
        _: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        self.with_drive(path, |drive| drive.add_regular_unlock()).await
    }

    /// Starts the encryption. Unlike with LUKS2, Windows starts encrypting data immediately.
    async fn begin_encryption(
        &self,
        path: &Path,
        plan: &EncryptionPlan,
        key: &RecoveryKey,
    ) -> Result<KeyVerification, VolumeError> {
        let settings = EncryptionSettings {
            method: self.options.method,
            used_space_only: self.options.used_space_only,
        };
        let (plan, key) = (*plan, key.clone());
        self.with_drive(path, move |drive| drive.begin(&plan, &key, settings)).await
    }

    /// Always fails: a BitLocker encryption never needs to be abandoned, because Windows continues
    /// it automatically and the key can be read back.
    async fn abandon_encryption(&self, path: &Path) -> Result<(), VolumeError> {
        Err(VolumeError::WrongState { path: path.to_owned(), is: "encrypted by Windows itself" })
    }

    async fn resume_encryption(
        &self,
        path: &Path,
        _: &UnlockSecret,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<(), VolumeError> {
        let mut encrypting =
            self.with_drive(path, |drive| drive.ensure_encrypting_after_restart()).await?;
        while let Some(done) = encrypting {
            progress(done);
            tokio::time::sleep(self.options.poll_interval).await;
            encrypting = self.with_drive(path, |drive| drive.ensure_encrypting()).await?;
        }
        Ok(())
    }
}
