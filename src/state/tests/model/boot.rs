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
        reports.filter(|one| !device.gone.contains(&one.volume)).collect()
    }

    /// Returns the mount point and the boot order of the key's volume.
    pub(super) fn name_and_order(&self, key: &ModelKey) -> (Text, u32) {
        let report = self.layout(key).into_iter().find(|one| one.volume == key.escrow.volume);
        report.map(|report| (report.mount_point.clone(), report.boot_order)).unwrap_or_default()
    }

    /// Returns the volumes that the boot needs, in boot order, if the key's volume is one of them.
    pub(super) fn boot_volumes(&self, key: &ModelKey) -> Vec<&VolumeCompliance> {
        let mut volumes = self.layout(key);
        volumes.retain(|one| one.boot_order > 0 && key.importer.is_none());
        volumes.sort_by_key(|one| one.boot_order);
        if volumes.iter().any(|one| one.volume == key.escrow.volume) { volumes } else { Vec::new() }
    }

    pub(super) fn boot_keys(&self, key: &ModelKey) -> Vec<NamedKey> {
        let current = |report: &VolumeCompliance| {
            let place = (key.escrow.device, report.volume);
            let all =
                self.keys.iter().rev().filter(|k| (k.escrow.device, k.escrow.volume) == place);
            let own: Vec<_> = all.take(8).filter(|k| k.importer.is_none()).collect();
            let last = self.devices[&place.0].volumes[&place.1].1.as_ref();
            let verified = last.and_then(|(last, _)| last.verified_key);
            let still_unlocks = |k: &&&ModelKey| {
                !k.newest
                    && self.status(k).is_current()
                    && verified.is_some_and(|it| {
                        (it.protector, it.version) == (k.escrow.protector, k.at().version)
                    })
            };
            let device = &self.devices[&place.0];
            let runs = |volume| device.run_keys.get(&volume).into_iter().flatten();
            let has_clones = device.id_conflict_at.is_some();
            let of_clone = runs(key.escrow.volume)
                .find(|one| has_clones && one.key.protector == key.escrow.protector)
                .and_then(|asked| runs(place.1).find(|one| one.run == asked.run))
                .map(|one| (one.key.protector, one.key.version));
            let chosen = match of_clone {
                Some(at) => own.iter().find(|k| (k.escrow.protector, k.at().version) == at),
                None => own.iter().find(still_unlocks),
            };
            let chosen = chosen.or(own.first())?;
            Some(NamedKey { key: chosen.at(), mount_point: report.mount_point.clone() })
        };
        let keys: Vec<_> = self.boot_volumes(key).into_iter().filter_map(current).collect();
        if keys.len() > 1 && keys.iter().any(|one| one.key == key.at()) { keys } else { Vec::new() }
    }
}
