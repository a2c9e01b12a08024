//! Compliance reports: the latest state of a device and of each of its volumes.

use std::collections::BTreeSet;

use holdfast_core::domain::{Timestamp, VolumeCompliance, limits};

use super::{Batch, Context, RuleResult, check_users, require_own_device};
use crate::records::{Device, Identity, RememberedResponse, Volume};
use crate::{Accepted, Rejection, ReportCompliance, Store};

impl<S: Store> Batch<'_, S> {
    /// Stores a device's compliance report. A volume that the report omits keeps its last state as
    /// long as the volume limit allows; for a volume listed twice, the last entry wins. An accepted
    /// report writes no audit record unless it reveals that several machines share the device id. A
    /// repeated request changes nothing, so an older report never overwrites a newer one.
    pub(super) fn report(
        &mut self,
        context: &Context<'_>,
        report: &ReportCompliance,
    ) -> RuleResult<Accepted> {
        require_own_device(context, report.device)?;
        let known = self.device(report.device)?;
        if self.earlier_request(context)?.is_some() {
            return Ok(known.map_or_else(
                || Accepted::Reported {
                    rotation_due: Vec::new(),
                    newest: Vec::new(),
                    shared: false,
                    exposed: Vec::new(),
                },
                |device| report_response(&device),
            ));
        }
        check_users(&report.users)?;
        if report.volumes.len() > limits::MAX_DEVICE_VOLUMES {
            return Err(Rejection::TooManyVolumes(report.volumes.len()).into());
        }
        // Work on a copy, because the report may still be rejected.
        let mut device = match known {
            Some(known) => Device::clone(&known),
            None => self.new_device(report.device)?,
        };
        let keys = report.volumes.iter().flat_map(|volume| &volume.recovery_keys).copied();
        let new_keys: Vec<_> = keys.filter(|key| device.volume_with(*key).is_none()).collect();
        for volume in &report.volumes {
            update_volume(&mut device, volume, self.meta.time);
        }
        evict_oldest_volumes(&mut device, report);
        self.track_reporting_certificate(context, &mut device)?;
        let sender = self.sender(context, device.id)?;
        self.record_installation(&mut device, sender, report)?;
        self.count_check_in_after_restore(&device);
        self.claim_imports(&mut device, &new_keys)?;
        device.host_name = report.host_name.clone();
        device.operating_system = report.operating_system.clone();
        device.manufacturer = report.manufacturer.clone();
        device.model = report.model.clone();
        device.users.clone_from(&report.users);
        (device.has_tpm, device.is_portable) = (report.has_tpm, report.is_portable);
        device.last_contact = self.meta.time;
        let report_response = report_response(&device);
        self.put_device(device);
        self.remember(context, RememberedResponse::Body)?;
        Ok(report_response)
    }
}

/// Returns the response to a report: the status of the device's keys.
fn report_response(device: &Device) -> Accepted {
    let newest = device.volumes.iter().map(|volume| (volume.id, volume.key));
    Accepted::Reported {
        rotation_due: device.rotation_due(),
        newest: newest.collect(),
        shared: device.identity == Identity::Shared,
        exposed: device.volumes.iter().flat_map(|volume| &volume.exposed).copied().collect(),
    }
}

/// Limits the number of volumes without a key, keeping the most recently reported ones. The limit
/// is needed because every USB stick is a volume.
fn evict_oldest_volumes(device: &mut Device, report: &ReportCompliance) {
    let keyless = device.volumes.iter().filter(|volume| volume.key.is_none());
    let too_many = keyless.clone().count().saturating_sub(limits::MAX_DEVICE_VOLUMES);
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
