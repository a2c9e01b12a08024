//! The model's rules for the keys that one boot needs.

use super::*;

impl ModelKey {
    pub(super) const fn at(&self) -> KeyRef {
        KeyRef { protector: self.escrow.protector, version: KeyVersion::new(self.version) }
    }
}

impl Model {
    /// Returns the volumes that the device which escrowed the key has last reported.
    fn layout(&self, key: &ModelKey) -> Vec<&VolumeCompliance> {
        let device = &self.devices[&key.escrow.device];
        let reports = device.volumes.values().filter_map(|(_, last)| Some(&last.as_ref()?.0));
        reports.filter(|report| !device.gone.contains(&report.volume)).collect()
    }

    /// Returns the mount point and the boot order of the key's volume.
    pub(super) fn name_and_order(&self, key: &ModelKey) -> (Text, u32) {
        let report = self.layout(key).into_iter().find(|report| report.volume == key.escrow.volume);
        report.map(|report| (report.mount_point.clone(), report.boot_order)).unwrap_or_default()
    }

    /// Returns the volumes that the boot needs, in boot order, if the key's volume is one of them.
    pub(super) fn boot_volumes(&self, key: &ModelKey) -> Vec<&VolumeCompliance> {
        let mut volumes = self.layout(key);
        volumes.retain(|report| report.boot_order > 0 && key.importer.is_none());
        volumes.sort_by_key(|report| report.boot_order);

        if volumes.iter().any(|report| report.volume == key.escrow.volume) {
            volumes
        } else {
            Vec::new()
        }
    }

    pub(super) fn boot_keys(&self, key: &ModelKey) -> Vec<NamedKey> {
        let current = |report: &VolumeCompliance| {
            let device = &self.devices[&key.escrow.device];
            let place = (key.escrow.device, report.volume);
            let newest_first = self
                .keys
                .iter()
                .rev()
                .filter(|other| (other.escrow.device, other.escrow.volume) == place);
            let candidates: Vec<_> =
                newest_first.take(8).filter(|other| other.importer.is_none()).collect();

            let last = device.volumes[&report.volume].1.as_ref();
            let verified = last.and_then(|(last, _)| last.verified_key);
            let still_unlocks = |candidate: &&&ModelKey| {
                !candidate.newest
                    && self.status(candidate).is_current()
                    && verified.is_some_and(|verified| {
                        (verified.protector, verified.version)
                            == (candidate.escrow.protector, candidate.at().version)
                    })
            };

            let runs = |volume| device.run_keys.get(&volume).into_iter().flatten();
            let has_clones = device.id_conflict_at.is_some();
            let clone_key = runs(key.escrow.volume)
                .find(|run_key| has_clones && run_key.key.protector == key.escrow.protector)
                .and_then(|requested| {
                    runs(report.volume).find(|run_key| run_key.run == requested.run)
                })
                .map(|run_key| (run_key.key.protector, run_key.key.version));

            let chosen = match clone_key {
                Some(at) => candidates
                    .iter()
                    .find(|candidate| (candidate.escrow.protector, candidate.at().version) == at),
                None => candidates.iter().find(still_unlocks),
            };
            let chosen = chosen.or(candidates.first())?;
            Some(NamedKey { key: chosen.at(), mount_point: report.mount_point.clone() })
        };

        let keys: Vec<_> = self.boot_volumes(key).into_iter().filter_map(current).collect();
        if keys.len() > 1 && keys.iter().any(|named| named.key == key.at()) {
            keys
        } else {
            Vec::new()
        }
    }
}
