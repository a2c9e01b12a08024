//! The model's rules for the status of a key.

use super::*;
use crate::records::record_run_key;

impl Model {
    /// Stores the volumes of a report.
    pub(super) fn store_volumes(&self, device: &mut ModelDevice, report: &ReportCompliance) {
        let (before, now) = (device.clone(), Timestamp::from_millis(self.time));
        let last = |device: &ModelDevice, id: VolumeId, run| {
            let (report, at) = device.volumes.get(&id)?.1.as_ref()?;
            RunKey::of(run, report, Timestamp::from_millis(*at))
        };
        for listed in &report.volumes {
            let id = listed.volume;
            let previous = before.runs.first().and_then(|run| last(&before, id, run.id));
            let keys = device.run_keys.entry(id).or_default();
            let has_clones = before.id_conflict_at.is_some();
            record_run_key(keys, previous, (report.run, listed), has_clones, now);
            device.volumes.insert(id, (listed.kind, Some((listed.clone(), self.time))));
        }
    }

    /// Notes which volumes a report omits, and which newest keys it shows to be missing.
    pub(super) fn check_keys(&mut self, device: &mut ModelDevice, report: &ReportCompliance) {
        device.gone = device.volumes.keys().copied().collect();
        for volume in &report.volumes {
            device.gone.remove(&volume.volume);
            let place = (report.device, volume.volume);
            let is_newest = |k: &ModelKey| k.newest && (k.escrow.device, k.escrow.volume) == place;
            let Some(key) = self.keys.iter_mut().find(|k| is_newest(k)) else { continue };
            key.deferred_at = key.deferred_at.map(|at| if at == 0 { self.time } else { at });
            let has_id = match key.escrow.protector_kind {
                ProtectorKind::BitLockerRecoveryPassword => true,
                ProtectorKind::Luks2RecoveryKey => key.importer.is_none(),
                ProtectorKind::SnapdRecoveryKey | ProtectorKind::FleetPassphrase => false,
            };
            key.missing |= has_id && volume.recovery_keys_complete;
            key.missing &= !volume.recovery_keys.contains(&key.escrow.protector);
        }
    }

    /// Notes that the escrow `e` replaces all keys of its volume.
    pub(super) fn supersede(&mut self, e: &Escrow) {
        let is_replaced = |k: &ModelKey| (k.escrow.device, k.escrow.volume) == (e.device, e.volume);
        for key in self.keys.iter_mut().filter(|k| is_replaced(k)) {
            (key.newest, key.rotation_due, key.missing) = (false, false, false);
            key.deferred_at = None;
        }
    }

    pub(super) fn status(&self, key: &ModelKey) -> KeyStatus {
        let place = |k: &ModelKey| (k.escrow.device, k.escrow.volume);
        let is_needed = key.newest || self.keys.iter().any(|k| k.missing && place(k) == place(key));
        let report = self.devices[&key.escrow.device].volumes[&key.escrow.volume].1.as_ref();
        let (device, volume) = (&self.devices[&key.escrow.device], key.escrow.volume);
        let last = report.and_then(|(it, at)| RunKey::of(0, it, Timestamp::from_millis(*at)));
        let others = device.run_keys.get(&volume).into_iter().flatten().copied();
        let mut of_machines = last.into_iter().chain(others);
        if device.cloned.contains(&volume)
            && let Some(one) = of_machines.find(|one| one.key.protector == key.escrow.protector)
        {
            return KeyStatus::Verified(one.key.at);
        }
        if key.missing {
            return KeyStatus::NotOnVolume;
        }
        if key.newest && self.devices[&key.escrow.device].moved.contains(&key.escrow.volume) {
            return KeyStatus::NotVerified;
        }
        if let Some((VolumeCompliance { verified_key: Some(verified), .. }, at)) = report
            && is_needed
            && verified.protector == key.escrow.protector
        {
            return KeyStatus::Verified(verified.at.min(Timestamp::from_millis(*at)));
        }
        match (key.newest, &key.importer) {
            (false, _) => KeyStatus::Superseded,
            (true, Some(_)) => KeyStatus::Imported,
            (true, None) => KeyStatus::NotVerified,
        }
    }
}
