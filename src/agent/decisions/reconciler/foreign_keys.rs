//! Escrows the recovery passwords that other tools have added to a BitLocker volume, and removes
//! them if the policy requires that.
//!
//! These passwords bypass the spool: they can be read from the volume again, and their receipts
//! must never be mistaken for those of the agent's own key.

use std::collections::BTreeSet;

use holdfast_client::with_causes;
use holdfast_core::domain::{KeyVersion, ProtectorId, VolumeId};
use holdfast_core::runtime::random_u64;

use super::encrypting::has_elapsed;
use super::{ReconcileError, Reconciler, UnlockProvider, WaitReason};
use crate::VolumeError;
use crate::servers::uploader::Servers;
use crate::volume::{Change, ProtectorType, Refusal, Volume, VolumeProvider, VolumeState};

fn foreign_keys(volume: &Volume) -> BTreeSet<ProtectorId> {
    volume
        .protectors
        .iter()
        .filter_map(|protector| match protector.kind {
            ProtectorType::RecoveryPassword(id) => Some(id),
            _ => None,
        })
        .collect()
}

impl<P, S, U> Reconciler<P, S, U>
where
    P: VolumeProvider + 'static,
    S: Servers + Sync,
    U: UnlockProvider,
{
    /// Escrows each foreign password that has no recent receipt. Passwords are sent again
    /// periodically, so that servers that were restored from an older backup get them back.
    ///
    /// # Errors
    /// Fails if a password that has never had a receipt can't be escrowed. The other passwords are
    /// still tried first.
    pub(super) async fn escrow_foreign_keys(
        &mut self,
        volume: &Volume,
        id: VolumeId,
    ) -> Result<(), ReconcileError> {
        if volume.state == VolumeState::Locked {
            return Ok(());
        }

        let present_keys = foreign_keys(volume);
        let now = self.parts.clock.now();
        let mut record = self.record(id, None);
        record.foreign_receipts.retain(|key, _| present_keys.contains(key));

        let mut last_error = None;
        for key in present_keys {
            let last_receipt_ms = record.foreign_receipts.get(&key).copied();
            if let Some(receipt_ms) = last_receipt_ms
                && !has_elapsed(receipt_ms, self.options.verify_interval, now)
            {
                continue;
            }

            match self.escrow_foreign_key(volume, id, key).await {
                Ok(()) => {
                    record.foreign_receipts.insert(key, now.as_millis());
                }
                Err(error) if last_receipt_ms.is_none() => last_error = Some(error),
                Err(error) => tracing::info!(%error, "the next round renews the receipt"),
            }
        }

        self.parts.volume_store.put(record)?;
        last_error.map_or(Ok(()), Err)
    }

    /// Reads a foreign password, sends it, and verifies the receipt.
    async fn escrow_foreign_key(
        &self,
        volume: &Volume,
        id: VolumeId,
        key: ProtectorId,
    ) -> Result<(), ReconcileError> {
        let password = self.parts.provider.read_foreign_key(&volume.path, key).await?;
        let escrow = self.new_escrow(volume, id, key, KeyVersion::before_foreign(random_u64()));

        let no_receipt = |error| ReconcileError::NoReceipt(key, with_causes(&error));
        let servers = &self.parts.servers;
        let sealed = servers.encrypt_key(&escrow, &password, None).await.map_err(no_receipt)?;
        servers.escrow(&sealed).await.map_err(no_receipt)?;
        Ok(())
    }

    /// Returns the disclosed foreign passwords on a volume, unless the user may still need them.
    pub(super) fn disclosed_foreign_keys(&self, volume: &Volume, id: VolumeId) -> Vec<ProtectorId> {
        if self.deferred_until(&self.record(id, None)).is_some() {
            return Vec::new();
        }

        foreign_keys(volume).into_iter().filter(|key| self.exposed.contains(key)).collect()
    }

    /// Returns why a disclosed foreign password is still on a volume that needs no further step.
    async fn reason_to_keep_disclosed_key(
        &self,
        volume: &Volume,
        id: VolumeId,
    ) -> Result<Option<WaitReason>, ReconcileError> {
        let Some(key) = self.disclosed_foreign_keys(volume, id).pop() else { return Ok(None) };

        match self.check_change(volume, Change::RemoveDisclosedForeignKey).await {
            Ok(()) => Ok(None),
            Err(VolumeError::Refused { .. }) => Ok(Some(WaitReason::Person(format!(
                "the disclosed recovery password {} stays, because the disk may belong to \
                 somebody else: its owner has to remove the password (manage-bde -protectors \
                 -delete)",
                key.prefix()
            )))),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes the foreign passwords if the policy requires that. If a lasting obstacle prevents
    /// the removal, returns that obstacle as the wait reason.
    pub(super) async fn remove_foreign_keys(
        &mut self,
        volume: &Volume,
        id: VolumeId,
    ) -> Result<WaitReason, ReconcileError> {
        if let Some(waiting) = self.reason_to_keep_disclosed_key(volume, id).await? {
            return Ok(waiting);
        }

        let demands = self.demands(volume, id);
        let present_keys = foreign_keys(volume);
        let mut record = self.record(id, None);
        if demands.rules.remove_foreign_keys != Some(true) {
            if demands.is_current && record.foreign_removal.is_some() {
                record.foreign_removal = None;
                self.parts.volume_store.put(record)?;
            }
            return Ok(WaitReason::Nothing);
        }
        if present_keys.is_empty() || volume.state != VolumeState::Protected {
            return Ok(WaitReason::Nothing);
        }

        match self.check_change(volume, Change::RemoveForeignKey).await {
            // The removal rule does not apply to volumes that are refused for these reasons, so
            // there is no problem to report.
            Err(VolumeError::Refused {
                refusal:
                    Refusal::Exempt
                    | Refusal::Removable
                    | Refusal::Detachable(_)
                    | Refusal::SecondWindows,
                ..
            }) => return Ok(WaitReason::Nothing),
            Err(VolumeError::Refused { refusal, .. }) => {
                let reason = format!("its foreign recovery passwords stay: {refusal}");
                return Ok(WaitReason::Person(reason));
            }
            result => result?,
        }

        // `foreign_removal` remembers the passwords that were present at the first removal. A
        // password outside that set was added later, by a tool that is still active.
        let removal = record.foreign_removal.get_or_insert_with(|| present_keys.clone());
        if let Some(added_key) = present_keys.difference(removal).next() {
            return Ok(WaitReason::Person(format!(
                "another tool has added the recovery password {} after the agent removed the \
                 earlier ones, so it stays: stop that tool, and remove the password (manage-bde \
                 -protectors -delete)",
                added_key.prefix()
            )));
        }

        // The removal waits while the volume's key is disclosed or it has no regular unlock method,
        // because the user may then depend on one of the foreign passwords.
        let is_due =
            demands.is_current && !demands.is_key_disclosed && !volume.lacks_regular_unlock();
        let Some(own_key) = self.escrowed_key(id)? else {
            return Ok(WaitReason::Nothing);
        };
        if !is_due {
            return Ok(WaitReason::Nothing);
        }

        // The servers may have been restored from a backup since the receipts were issued. All keys
        // are therefore sent again before any is removed, starting with the agent's own.
        let Some(request) = self.parts.spool.kept(id, own_key.protector()) else {
            self.request_rotation(id)?;
            let reason =
                "its key can't be sent again, so it gets a new one before others are removed";
            return Ok(WaitReason::Retry(reason.to_owned()));
        };

        self.parts
            .servers
            .escrow(&request)
            .await
            .map_err(|error| ReconcileError::NoReceipt(own_key.protector(), with_causes(&error)))?;
        self.parts.volume_store.put(record)?;

        for key in present_keys {
            self.escrow_foreign_key(volume, id, key).await?;
            self.parts.provider.remove_foreign_key(&volume.path, key, own_key).await?;
            tracing::info!(
                path = %volume.path.display(),
                key = %key.prefix(),
                "removed a foreign recovery password"
            );
            self.finish_unlock_change(&volume.path).await;
        }

        Ok(WaitReason::Nothing)
    }
}
