//! The reference model of volume claims. `tests/devices/links` models the restrictions that
//! they cause.

use super::*;

impl Model {
    /// Records that `device` reports or escrows a built-in volume, before its record is updated.
    pub(super) fn claim(
        &mut self,
        position: Position,
        command: &Command,
        device: DeviceId,
        volume: VolumeId,
        kind: VolumeKind,
    ) {
        let has_volume = |known: &ModelDevice| known.volumes.contains_key(&volume);
        if self.devices.get(&device).is_some_and(has_volume)
            || !self.devices.values().any(has_volume)
        {
            return;
        }

        let escrows =
            self.keys.iter().map(|key| &key.escrow).filter(|escrow| escrow.volume == volume);
        let owners: BTreeSet<_> = escrows.map(|escrow| escrow.device).collect();
        let in_place = owners.iter().filter(|id| !self.devices[*id].moved.contains(&volume));
        if in_place.count() <= 1 && kind == VolumeKind::OperatingSystem {
            for owner in &owners {
                self.devices.get_mut(owner).unwrap().moved.insert(volume);
            }
        }

        self.log(position, command, "inheritance-begin", "ok", None, None);
    }

    /// Records the claims of a report, before the device's record is updated.
    pub(super) fn claim_reported(
        &mut self,
        position: Position,
        command: &Command,
        report: &ReportCompliance,
    ) {
        let known =
            self.devices.get(&report.device).into_iter().flat_map(|device| device.volumes.values());
        let known = known.flat_map(|(_, last)| last).flat_map(|(last, _)| &last.recovery_keys);
        let known: BTreeSet<_> = known.copied().collect();

        let mut claimed = BTreeSet::new();
        for listed in &report.volumes {
            if claimed.insert(listed.volume) {
                self.claim(position, command, report.device, listed.volume, listed.kind);
            }

            let is_system = listed.kind == VolumeKind::OperatingSystem;
            for id in listed.recovery_keys.difference(&known).filter(|_| is_system) {
                let Some(key) = self.keys.iter().rfind(|key| key.escrow.protector == *id) else {
                    continue;
                };

                let Escrow { device, volume, .. } = key.escrow;
                let is_newest = key.version == self.current(device, volume);
                if device != report.device && volume == listed.volume && is_newest {
                    self.devices.get_mut(&device).unwrap().moved.insert(volume);
                }
            }
        }

        if let Some(device) = self.devices.get_mut(&report.device) {
            device.moved.retain(|volume| !claimed.contains(volume));
        }
    }
}
