//! BitLocker volumes, over the WMI class `Win32_EncryptableVolume`.
//!
//! - `api` is that class as a trait, `code` what its methods return; `wmi` asks Windows, and is tested under Wine alone.
//! - `own` says which protectors are ours, `drive` what state a volume is in, `keys` makes, proves and removes recovery keys, and
//!   `encrypt` turns protection on.
//! - `unlocks` says who opens the volumes day to day, and `names` what Windows calls them.
//!
//! Two things hold: Windows is told to encrypt only with a key that is proven and, by the gate, escrowed; and no protector is removed that is
//! not ours. `docs/agent-bitlocker.md` goes through the order.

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
pub use self::code::{Code, Fault};
use self::drive::{Drive, failed};
use self::encrypt::Manner;
pub use self::unlocks::WindowsUnlocks;
#[cfg(windows)]
pub use self::wmi::Wmi;
use holdfast_core::domain::{KeyVersion, ProtectorId, ProtectorKind, RecoveryKey};

use super::VolumeError;
use super::volume::{
    EncryptionPlan, Fingerprint, KeyName, NewKey, Progress, Proof, Settled, UnlockSecret, Volume,
    VolumeProvider,
};

/// A cipher for new encryptions. Those that Windows 10 and later should not use any more are left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// XTS-AES with 128 bits.
    XtsAes128,
    /// XTS-AES with 256 bits.
    XtsAes256,
}

/// What the provider is told.
#[derive(Debug, Clone)]
pub struct BitLockerOptions {
    /// The cipher; `None` for what Group Policy or Windows chooses. Where Group Policy has chosen another one, Windows refuses.
    pub method: Option<Method>,
    /// Whether to leave alone what is free: faster, and good for a new disk only, since what was deleted stays readable there.
    pub used_space_only: bool,
    /// How long Windows may take to answer.
    pub deadline: Duration,
    /// How often to ask how far an encryption is.
    pub poll: Duration,
}

impl Default for BitLockerOptions {
    fn default() -> Self {
        Self {
            method: None,
            used_space_only: false,
            deadline: Duration::from_secs(180),
            poll: Duration::from_secs(30),
        }
    }
}

/// The BitLocker volumes of a machine.
#[derive(Debug)]
pub struct BitLocker<W> {
    windows: Arc<W>,
    options: BitLockerOptions,
    /// One question at a time, so that a Windows that hangs costs one thread and not one each time.
    turn: Arc<Mutex<()>>,
}

impl<W: EncryptableVolumes> BitLocker<W> {
    /// A provider that asks this Windows.
    pub fn new(windows: W, options: BitLockerOptions) -> Self {
        Self { windows: Arc::new(windows), options, turn: Arc::default() }
    }

    /// Asks in a thread of its own, since WMI blocks. What hangs can't be stopped, and may still be done.
    async fn ask<T: Send + 'static>(
        &self,
        path: &Path,
        question: impl FnOnce(&W) -> Result<T, VolumeError> + Send + 'static,
    ) -> Result<T, VolumeError> {
        let deadline = self.options.deadline;
        let hung = |_| failed(path, "ask for it", Fault::Hung(deadline));
        let turn = timeout(deadline, Arc::clone(&self.turn).lock_owned()).await.map_err(hung)?;
        let windows = Arc::clone(&self.windows);
        let asked = tokio::task::spawn_blocking(move || {
            let answer = question(&windows);
            drop(turn);
            answer
        });
        match timeout(deadline, asked).await.map_err(hung)? {
            Ok(answer) => answer,
            Err(error) => Err(VolumeError::io("ask Windows", std::io::Error::other(error))),
        }
    }

    async fn of<T: Send + 'static>(
        &self,
        path: &Path,
        question: impl FnOnce(&Drive<'_, W>) -> Result<T, VolumeError> + Send + 'static,
    ) -> Result<T, VolumeError> {
        let wanted = path.to_owned();
        self.ask(path, move |windows| question(&Drive::find(windows, &wanted)?)).await
    }
}

impl<W: EncryptableVolumes> VolumeProvider for BitLocker<W> {
    async fn discover(&self) -> Result<Vec<Volume>, VolumeError> {
        let all = Path::new("BitLocker");
        self.ask(all, |windows| {
            let instances = windows.instances();
            let instances = instances
                .map_err(|fault| failed(Path::new("BitLocker"), "list the volumes", fault))?;
            let drives = instances.into_iter().map(|instance| Drive::new(windows, instance));
            Ok(drives.map(|drive| drive.describe_anyway()).collect())
        })
        .await
    }

    async fn inspect(&self, path: &Path) -> Result<Volume, VolumeError> {
        self.of(path, |drive| drive.describe()).await
    }

    async fn settle(&self, path: &Path) -> Result<Vec<Settled>, VolumeError> {
        self.of(path, |drive| drive.settle()).await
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
        self.of(path, move |drive| drive.new_key(version)).await
    }

    /// The key is there since [`VolumeProvider::new_key`]. If somebody has removed it, it can't come back under the id that it was escrowed
    /// with.
    async fn add_recovery_key(
        &self,
        path: &Path,
        _: &UnlockSecret,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<(), VolumeError> {
        self.prove(path, key, name).await.map(drop)
    }

    async fn prove(
        &self,
        path: &Path,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<Proof, VolumeError> {
        let key = key.clone();
        self.of(path, move |drive| drive.prove(&key, name)).await
    }

    async fn fingerprint(&self, path: &Path, id: ProtectorId) -> Result<Fingerprint, VolumeError> {
        self.of(path, move |drive| drive.fingerprint(id)).await
    }

    async fn remove_protector(
        &self,
        path: &Path,
        old: ProtectorId,
        proof: &Proof,
        key: &RecoveryKey,
    ) -> Result<(), VolumeError> {
        let (proof, key) = (*proof, key.clone());
        self.of(path, move |drive| drive.remove(old, &proof, &key)).await
    }

    /// Lets the machine itself unlock the volume. No secret is needed for that, and none is taken.
    async fn add_unlock(
        &self,
        path: &Path,
        _: &UnlockSecret,
        _: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        self.of(path, |drive| drive.let_in()).await
    }

    /// Unlike LUKS2, Windows begins to encrypt with this.
    async fn begin_encryption(
        &self,
        path: &Path,
        plan: &EncryptionPlan,
        key: &RecoveryKey,
    ) -> Result<Proof, VolumeError> {
        let manner =
            Manner { method: self.options.method, used_space_only: self.options.used_space_only };
        let (plan, key) = (*plan, key.clone());
        self.of(path, move |drive| drive.begin(&plan, &key, manner)).await
    }

    /// There is never a reason to: Windows goes on by itself, and the key can be read back.
    async fn abandon_encryption(&self, path: &Path) -> Result<(), VolumeError> {
        Err(VolumeError::WrongState { path: path.to_owned(), is: "encrypted by Windows itself" })
    }

    async fn resume_encryption(
        &self,
        path: &Path,
        _: &UnlockSecret,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<(), VolumeError> {
        let mut encrypting = self.of(path, |drive| drive.push_on_after_start()).await?;
        while let Some(done) = encrypting {
            progress(done);
            tokio::time::sleep(self.options.poll).await;
            encrypting = self.of(path, |drive| drive.push_on()).await?;
        }
        Ok(())
    }
}
