//! An agent that is killed by SIGKILL after a step that is chosen beforehand: whatever it does goes through here.

use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use holdfast_agent::VolumeError;
use holdfast_agent::courier::Servers;
use holdfast_agent::keeper::{DayToDay, KeptKey, Unlocks, Ways};
use holdfast_agent::volume::{
    EncryptionPlan, Fingerprint, KeyName, Progress, Proof, Settled, UnlockSecret, Volume,
    VolumeProvider,
};
use holdfast_client::{ClientError, NewEscrow, Receipt, SealedEscrow};
use holdfast_core::crypto::Secret;
use holdfast_core::domain::{ProtectorId, RecoveryKey, VolumeId};
use holdfast_proto::v1;
use rustix::process::{Signal, getpid, kill_process};

/// Steps that are left to the agent.
#[derive(Clone)]
pub(crate) struct Life(Arc<AtomicU32>);

impl Life {
    /// After so many steps it is killed; `None` for never.
    pub(crate) fn of(steps: Option<u32>) -> Self {
        Self(Arc::new(AtomicU32::new(steps.unwrap_or(u32::MAX))))
    }

    async fn step<T>(&self, step: impl Future<Output = T>) -> T {
        let done = step.await;
        if self.0.fetch_sub(1, Ordering::SeqCst) == 1 {
            kill_process(getpid(), Signal::KILL).unwrap();
            std::future::pending::<()>().await;
        }
        done
    }
}

/// Something that the agent works with, until it is killed.
pub(crate) struct Mortal<T>(pub(crate) T, pub(crate) Life);

impl<T: Servers + Sync> Servers for Mortal<T> {
    async fn seal(
        &self,
        escrow: &NewEscrow,
        key: &RecoveryKey,
        package: Option<&Secret>,
    ) -> Result<SealedEscrow, ClientError> {
        self.0.seal(escrow, key, package).await
    }

    async fn escrow(&self, sealed: &SealedEscrow) -> Result<Receipt, ClientError> {
        self.1.step(self.0.escrow(sealed)).await
    }

    async fn report(
        &self,
        request: &v1::ReportComplianceRequest,
    ) -> Result<v1::ReportComplianceResponse, ClientError> {
        self.1.step(self.0.report(request)).await
    }
}

impl<T: Unlocks> Unlocks for Mortal<T> {
    fn ways(&self, volume: &Volume, id: VolumeId) -> Ways {
        self.0.ways(volume, id)
    }

    async fn opens(&self, volume: &Volume) -> Result<Option<UnlockSecret>, VolumeError> {
        self.0.opens(volume).await
    }

    async fn day_to_day(&self, volume: &Volume) -> Result<Option<DayToDay>, VolumeError> {
        self.0.day_to_day(volume).await
    }

    async fn admin_key(&self, volume: &Volume) -> Result<Option<KeptKey>, VolumeError> {
        self.1.step(self.0.admin_key(volume)).await
    }

    async fn keep(
        &self,
        volume: &Volume,
        id: VolumeId,
        name: KeyName,
        key: &RecoveryKey,
    ) -> Result<bool, VolumeError> {
        self.1.step(self.0.keep(volume, id, name, key)).await
    }

    async fn kept(&self, volume: &Volume, id: VolumeId) -> Result<Option<KeptKey>, VolumeError> {
        self.0.kept(volume, id).await
    }

    fn end_keeping(&self, id: VolumeId) -> Result<(), VolumeError> {
        self.0.end_keeping(id)
    }

    fn forget(&self, volume: &Volume) {
        self.0.forget(volume);
    }
}

impl<T: VolumeProvider> VolumeProvider for Mortal<T> {
    async fn discover(&self) -> Result<Vec<Volume>, VolumeError> {
        self.0.discover().await
    }

    async fn inspect(&self, path: &Path) -> Result<Volume, VolumeError> {
        self.0.inspect(path).await
    }

    async fn settle(&self, path: &Path) -> Result<Vec<Settled>, VolumeError> {
        self.0.settle(path).await
    }

    async fn takes_key(&self, path: &Path) -> Result<(), VolumeError> {
        self.0.takes_key(path).await
    }

    async fn name_again(&self, path: &Path, name: KeyName) -> Result<bool, VolumeError> {
        self.0.name_again(path, name).await
    }

    async fn add_recovery_key(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<(), VolumeError> {
        self.1.step(self.0.add_recovery_key(path, unlock, key, name)).await
    }

    async fn prove(
        &self,
        path: &Path,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<Proof, VolumeError> {
        self.1.step(self.0.prove(path, key, name)).await
    }

    async fn fingerprint(&self, path: &Path, id: ProtectorId) -> Result<Fingerprint, VolumeError> {
        self.0.fingerprint(path, id).await
    }

    async fn remove_protector(
        &self,
        path: &Path,
        old: ProtectorId,
        proof: &Proof,
        key: &RecoveryKey,
    ) -> Result<(), VolumeError> {
        self.1.step(self.0.remove_protector(path, old, proof, key)).await
    }

    async fn add_unlock(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        new: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        self.1.step(self.0.add_unlock(path, unlock, new)).await
    }

    async fn opens(&self, path: &Path, unlock: &UnlockSecret) -> Result<(), VolumeError> {
        self.0.opens(path, unlock).await
    }

    async fn add_tpm(&self, path: &Path, unlock: &UnlockSecret) -> Result<(), VolumeError> {
        self.1.step(self.0.add_tpm(path, unlock)).await
    }

    async fn begin_encryption(
        &self,
        path: &Path,
        plan: &EncryptionPlan,
        key: &RecoveryKey,
    ) -> Result<Proof, VolumeError> {
        self.1.step(self.0.begin_encryption(path, plan, key)).await
    }

    async fn abandon_encryption(&self, path: &Path) -> Result<(), VolumeError> {
        self.1.step(self.0.abandon_encryption(path)).await
    }

    async fn resume_encryption(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<(), VolumeError> {
        self.1.step(self.0.resume_encryption(path, unlock, progress)).await
    }
}
