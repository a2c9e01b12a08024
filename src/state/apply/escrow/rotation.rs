//! Orders to rotate recovery keys. As with a disclosure, the device learns of an order from the
//! response to its next report. Its next escrow completes the order.

use holdfast_core::domain::{DeviceId, ProtectorKind, Right, VolumeId};

use crate::apply::{Batch, Context, RuleResult};
use crate::query::{keyring_from, referenced_key};
use crate::records::{Device, KeyRecord};
use crate::{Accepted, Escrow, Rejection, StoreError};

impl Batch<'_> {
    /// Orders a new key for one volume, or for all volumes of a device that have a key.
    pub(in crate::apply) fn order_rotation(
        &mut self,
        context: &Context<'_>,
        device: DeviceId,
        volume: Option<VolumeId>,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::OrderRotations)? {
            return Ok(accepted);
        }

        let known = self.device(device)?.ok_or(Rejection::UnknownDevice)?;
        let is_complete = !self.may_lack_reports(&known);
        if is_complete && volume.is_some_and(|id| known.volume(id).is_none()) {
            return Err(Rejection::UnknownVolume.into());
        }
        let mut selected =
            known.volumes.iter().filter(|candidate| volume.is_none_or(|id| id == candidate.id));
        if is_complete && selected.all(|candidate| candidate.key.is_none()) {
            return Err(Rejection::NoRecoveryKey.into());
        }

        let mut ordered = Device::clone(&known);
        let changed = self.set_rotation_due(context, &mut ordered, volume);
        self.put_device(ordered);
        self.finish_change(context, changed || !is_complete)
    }

    /// Marks the key of one volume, or of all volumes, as due for rotation. Returns true if any key
    /// was not due before, or its rotation could be deferred.
    pub(in crate::apply) fn set_rotation_due(
        &self,
        context: &Context<'_>,
        device: &mut Device,
        volume: Option<VolumeId>,
    ) -> bool {
        if self.meta.restored.is_some() {
            device.rotation_order_index = context.position.index;
        }

        let mut changed = false;
        for candidate in &mut device.volumes {
            if volume.is_none_or(|id| id == candidate.id) && candidate.key.is_some() {
                changed |= candidate.set_rotation_due(true);
            }
        }
        changed
    }

    /// Returns true if an escrowed key may be older than the device's last rotation order, because
    /// a restore had lost it. That holds for a device's first key, and for a key of an earlier
    /// epoch, because every restore starts an epoch. It holds at most once for each volume.
    pub(super) fn may_precede_order(
        &self,
        device: &Device,
        escrow: &Escrow,
    ) -> Result<bool, StoreError> {
        if device.rotation_order_index == 0 {
            return Ok(false);
        }
        if let Some(newest) = device.volume(escrow.volume).and_then(|volume| volume.key)
            && referenced_key(&self.txn, newest)?.position.index > device.rotation_order_index
        {
            return Ok(false);
        }

        let current = keyring_from(&self.txn)?.and_then(|mut keyring| keyring.epochs.pop());
        Ok(self.meta.needs_epoch
            || current.is_some_and(|current| escrow.key.epoch < current.epoch)
            || device.volumes.iter().all(|volume| volume.key.is_none()))
    }
}

/// Makes the agent replace a disclosed key that unlocks a volume. The policy may defer that, and
/// does by default if the user needs the key to set a new passphrase or PIN.
pub(in crate::apply) fn rotate_disclosed_key(
    device: &mut Device,
    volume: VolumeId,
    key: &KeyRecord,
) {
    // The agents of that release cannot replace a forgotten PIN.
    let offers_pin = !device.agent_version.as_str().starts_with("0.1.");
    let Some(volume) = device.volume_mut(volume) else { return };

    // A disclosure in the source system of an import is long past.
    let is_deferrable = key.first_disclosed_at.is_some();
    let allows_new_secret = match key.protector_kind {
        ProtectorKind::Luks2RecoveryKey => !key.is_imported(),
        ProtectorKind::BitLockerRecoveryPassword => offers_pin && volume.needs_pin(),
        ProtectorKind::SnapdRecoveryKey | ProtectorKind::FleetPassphrase => false,
    };

    // A further disclosure neither extends a deferral nor defers an ordered rotation.
    if volume.key.is_some() && !(volume.rotation_due && is_deferrable) {
        volume.set_rotation_due(true);
        volume.rotation_deferrable = is_deferrable;
    }
    volume.deferral_needs_rule |= volume.rotation_deferrable && !allows_new_secret;

    if volume.key.is_none_or(|newest| newest.protector != key.at.protector) {
        volume.exposed.insert(key.at.protector);
    }
}
