//! An in-memory table of the exemptions of devices and volumes, for evaluating many devices.

use std::collections::BTreeMap;

use holdfast_core::domain::{
    DeviceId, Exemption, ExemptionSubject, ReasonCodes, Timestamp, VolumeId,
};

use holdfast_state::query::{self, DeviceExemptions};
use holdfast_state::{Device, ExemptionRecord, FindingRecord, Store, StoreError};

/// The devices that have an exemption of their own or of a volume.
#[derive(Debug, Default)]
pub(crate) struct ExemptDevices(BTreeMap<DeviceId, ExemptDevice>);

#[derive(Debug, Default)]
struct ExemptDevice {
    exemptions: DeviceExemptions,
    /// The volumes of the device's last report, with their findings. They are kept here instead of
    /// in the device's table row, because few devices need them.
    reported: Vec<VolumeFindings>,
}

/// The findings of one volume in a device's last report.
#[derive(Debug)]
struct VolumeFindings {
    id: VolumeId,
    findings: Vec<FindingRecord>,
}

/// The exemptions of a device and its volumes at one time.
#[derive(Debug, Default)]
pub(crate) struct ExemptionsInForce {
    /// The exemption of the whole device.
    pub(crate) device: Exemption,
    /// The exemption of each volume in the device's last report.
    pub(crate) volumes: Vec<Exemption>,
    /// The covered findings of each of those volumes.
    pub(crate) covered: Vec<ReasonCodes>,
}

impl ExemptDevices {
    /// Adds the exemption of a device or a volume, and ignores that of a user.
    pub(crate) fn add(&mut self, record: &ExemptionRecord) {
        if let (Some(device), None) = (record.device, record.subject.user()) {
            self.0.entry(device).or_default().exemptions.0.push(record.clone());
        }
    }

    /// Reads the reported volumes of all devices in the table.
    pub(crate) fn read_volumes(&mut self, store: &impl Store) -> Result<(), StoreError> {
        // Copy the ids first, because the loop modifies the table.
        for id in self.0.keys().copied().collect::<Vec<_>>() {
            if let Some(device) = query::device(store, id)? {
                self.update_volumes(&device);
            }
        }
        Ok(())
    }

    /// Records the reported volumes of a device, if it is in the table.
    pub(crate) fn update_volumes(&mut self, device: &Device) {
        if let Some(exempt_device) = self.0.get_mut(&device.id) {
            exempt_device.reported = device
                .reported()
                .map(|volume| VolumeFindings { id: volume.id, findings: volume.present_findings() })
                .collect();
        }
    }

    /// Returns the exemptions of a device and its volumes, or `None` if there are none.
    pub(crate) fn get(&self, device: DeviceId) -> Option<&DeviceExemptions> {
        self.0.get(&device).map(|exempt_device| &exempt_device.exemptions)
    }

    /// Returns the exemption of a whole device, and for each volume in its last report the
    /// exemption and the covered findings. The lists are empty if the device is not in the table.
    pub(crate) fn at(&self, device: DeviceId, now: Timestamp) -> ExemptionsInForce {
        let Some(ExemptDevice { exemptions, reported }) = self.0.get(&device) else {
            return ExemptionsInForce::default();
        };

        let volumes = exemptions.of_volumes(reported.iter().map(|volume| volume.id), now);
        let covered = reported
            .iter()
            .map(|volume| exemptions.covered(volume.id, &volume.findings, now))
            .collect();
        ExemptionsInForce {
            device: exemptions.of(&ExemptionSubject::Device, now),
            volumes,
            covered,
        }
    }
}
