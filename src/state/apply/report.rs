//! Compliance reports: the latest state of a device and of each of its volumes.

use std::collections::BTreeSet;

use holdfast_core::domain::{Timestamp, VolumeCompliance, limits};

use super::{Batch, Context, Ruled, check_users, own_device};
use crate::records::{Device, Identity, Remembered, Volume};
use crate::{Accepted, Rejection, ReportCompliance, Store};

impl<S: Store> Batch<'_, S> {
    /// A device reports. What it doesn't list keeps its last state as long as there is room; a volume listed twice keeps the last of the two. An
    /// accepted report leaves no audit record but where it shows that several machines go by the device's id. A repeat changes nothing: an
    /// older report never undoes a newer one.
    pub(super) fn report(
        &mut self,
        context: &Context<'_>,
        report: &ReportCompliance,
    ) -> Ruled<Accepted> {
        own_device(context, report.device)?;
        let known = self.device(report.device)?;
        if self.recall(context)?.is_some() {
            return Ok(known.map_or_else(
                || Accepted::Reported {
                    rotation_due: Vec::new(),
                    newest: Vec::new(),
                    shared: false,
                    exposed: Vec::new(),
                },
                |device| answer(&device),
            ));
        }
        check_users(&report.users)?;
        if report.volumes.len() > limits::DEVICE_VOLUMES {
            return Err(Rejection::TooManyVolumes(report.volumes.len()).into());
        }
        // A copy, because the report may still be refused.
        let mut device = match known {
            Some(known) => Device::clone(&known),
            None => self.new_device(report.device)?,
        };
        let keys = report.volumes.iter().flat_map(|volume| &volume.recovery_keys).copied();
        let new_keys: Vec<_> = keys.filter(|key| device.volume_with(*key).is_none()).collect();
        for volume in &report.volumes {
            update_volume(&mut device, volume, self.heads.time);
        }
        forget_oldest_volumes(&mut device, report);
        self.note_reporter(context, &mut device)?;
        let sender = self.sender(context, device.id)?;
        self.record_installation(&mut device, sender, report)?;
        self.count_call(&device);
        self.claim_imports(&mut device, &new_keys)?;
        device.host_name = report.host_name.clone();
        device.operating_system = report.operating_system.clone();
        device.manufacturer = report.manufacturer.clone();
        device.model = report.model.clone();
        device.users.clone_from(&report.users);
        (device.has_tpm, device.is_portable) = (report.has_tpm, report.is_portable);
        device.last_contact = self.heads.time;
        let answer = answer(&device);
        self.put_device(device);
        self.remember(context, Remembered::Body)?;
        Ok(answer)
    }
}

/// What the device should know of its keys.
fn answer(device: &Device) -> Accepted {
    let newest = device.volumes.iter().map(|volume| (volume.id, volume.key));
    Accepted::Reported {
        rotation_due: device.rotation_due(),
        newest: newest.collect(),
        shared: device.identity == Identity::Shared,
        exposed: device.volumes.iter().flat_map(|volume| &volume.exposed).copied().collect(),
    }
}

/// Every USB stick is a volume. Of those without a key only so many are kept: the ones that were reported last.
fn forget_oldest_volumes(device: &mut Device, report: &ReportCompliance) {
    let keyless = device.volumes.iter().filter(|volume| volume.key.is_none());
    let too_many = keyless.clone().count().saturating_sub(limits::DEVICE_VOLUMES);
    if too_many == 0 {
        return;
    }
    let is_gone = |volume: &&Volume| report.volumes.iter().all(|listed| listed.volume != volume.id);
    let age = |volume: &Volume| (volume.compliance.as_ref().map(|(_, at)| *at), volume.id);
    let gone: BTreeSet<_> = keyless.filter(is_gone).map(age).collect();
    let oldest: BTreeSet<_> = gone.into_iter().take(too_many).map(|(_, id)| id).collect();
    device.volumes.retain(|volume| !oldest.contains(&volume.id));
}

fn update_volume(device: &mut Device, report: &VolumeCompliance, now: Timestamp) {
    let volume = device.volume_or_insert(report.volume, || Volume {
        id: report.volume,
        kind: report.kind,
        key: None,
        rotation_due: false,
        compliance: None,
        exposed: BTreeSet::new(),
    });
    volume.kind = report.kind;
    volume.exposed.retain(|key| report.recovery_keys.contains(key));
    volume.compliance = Some((report.clone(), now));
}
