//! Compliance reports: the latest state of a device and of each of its volumes.

use holdfast_core::domain::limits;

use crate::apply::escrow::listed_keys::ListedKeys;
use crate::apply::{Batch, Context, RuleResult, check_users, require_own_device};
use crate::query::volume_from;
use crate::records::{Device, RememberedResponse};
use crate::{Accepted, Rejection, ReportCompliance, StoreError};

/// The origin of a report that is being stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::apply) enum ReportSource {
    /// The device sent the report.
    Device,
    /// The report was rebuilt from the device's record for a check-in. It lacks the users and the
    /// logins, so the device's claims stay as they are.
    Record,
}

impl Batch<'_> {
    /// Stores a device's compliance report. A volume that the report omits is marked as gone and
    /// keeps its last state; for a volume listed twice, the last entry wins. An accepted
    /// report writes no audit record unless it reveals that several machines share the device id,
    /// or concerns a change of the primary user. A repeated request changes nothing, so an older
    /// report never overwrites a newer one.
    pub(in crate::apply) fn report(
        &mut self,
        context: &Context<'_>,
        report: &ReportCompliance,
    ) -> RuleResult<Accepted> {
        require_own_device(context, report.device)?;
        let known = self.device(report.device)?;
        if self.earlier_request(context)?.is_some() {
            let Some(device) = known else {
                return Ok(Accepted::Reported {
                    rotation_due: Vec::new(),
                    newest: Vec::new(),
                    tpm_orders: Vec::new(),
                    exposed: Vec::new(),
                    digest: None,
                    in_use: Vec::new(),
                    replaceable: Vec::new(),
                });
            };
            return Ok(self.report_response(&device, report, None)?);
        }

        check_users(&report.users)?;
        check_users(&report.logins)?;
        if report.volumes.len() > limits::MAX_DEVICE_VOLUMES {
            return Err(Rejection::TooManyVolumes(report.volumes.len()).into());
        }

        // Work on a copy, because the report may still be rejected.
        let device = match known {
            Some(known) => Device::clone(&known),
            None => Device::new(report.device, self.meta.time),
        };

        let response = self.store_report(context, device, report, ReportSource::Device)?;
        self.remember(context, RememberedResponse::Body)?;
        Ok(response)
    }

    /// Stores a report in `device`, and returns the response to it.
    pub(super) fn store_report(
        &mut self,
        context: &Context<'_>,
        mut device: Device,
        report: &ReportCompliance,
        source: ReportSource,
    ) -> RuleResult<Accepted> {
        if self.may_be_other_machine(context, &device)? {
            return Ok(self.answer_without_storing(context, device, report)?);
        }

        let keys = report.volumes.iter().flat_map(|volume| &volume.recovery_keys).copied();
        let new_keys: Vec<_> = keys.filter(|key| device.volume_with(*key).is_none()).collect();
        self.claim_reported_volumes(context, &device, report)?;
        self.track_run_keys(&mut device, report);
        self.update_volumes(&mut device, &report.volumes)?;
        let is_user_change_pending =
            source == ReportSource::Device && self.record_claims(context, &mut device, report)?;

        self.count_check_in_after_restore(&device);
        self.claim_imports(&mut device, &new_keys)?;
        self.track_run(context, &mut device, report.run);
        self.track_merged_record(context, &mut device)?;

        let has_clones = device.has_clones();
        device.volumes.iter_mut().for_each(|volume| volume.has_clones = has_clones);

        device.rename(&report.host_name);
        device.serial_number = report.serial_number.clone();
        device.operating_system = report.operating_system.clone();
        device.manufacturer = report.manufacturer.clone();
        device.agent_version = report.agent_version.clone();
        device.model = report.model.clone();
        device.has_tpm = report.has_tpm;
        device.is_portable = report.is_portable;
        device.last_contact = self.meta.time;

        self.mark_if_unknown(context, report.device)?;
        let device = self.put_device(device);
        let device = self.end_retirement(context, device);

        // Only a full report completes a change of the primary user, and without a digest the
        // agent sends no check-in.
        let digest = (self.is_awaited && !is_user_change_pending).then(|| device.digest());
        Ok(self.report_response(&device, report, digest)?)
    }

    /// Answers a report that must not replace the device's own. The response covers every listed
    /// volume, so that the sender escrows the keys that a restore has lost.
    fn answer_without_storing(
        &mut self,
        context: &Context<'_>,
        device: Device,
        report: &ReportCompliance,
    ) -> Result<Accepted, StoreError> {
        self.mark_if_unknown(context, device.id)?;
        let device = self.put_device(device);
        let device = self.end_retirement(context, device);

        let mut response = self.report_response(&device, report, None)?;
        if let Accepted::Reported { newest, .. } = &mut response {
            for listed in
                report.volumes.iter().filter(|listed| device.volume(listed.volume).is_none())
            {
                let archived = volume_from(&self.txn, &device, listed.volume)?;
                newest.push((listed.volume, archived.and_then(|volume| volume.key)));
            }
        }

        Ok(response)
    }

    /// Returns the response to a report: the key status of each volume that the report lists or
    /// whose newest key the device has escrowed.
    ///
    /// A listed volume includes its key id. The agent needs the id to
    /// detect that its key was superseded, or that a restore has lost the key or brought it back.
    ///
    /// While clones act as the device, each is given the key on its own disk as the newest, and no
    /// rotation is requested. They would otherwise replace each other's keys at every report.
    fn report_response(
        &mut self,
        device: &Device,
        report: &ReportCompliance,
        digest: Option<u64>,
    ) -> Result<Accepted, StoreError> {
        let mut visible = Vec::new();
        let mut newest = Vec::new();
        for volume in &device.volumes {
            let listed = report.volumes.iter().rfind(|listed| listed.volume == volume.id);
            if listed.is_some() || volume.has_own_key() {
                let key_of_clone = match listed {
                    Some(listed) if device.has_clones() => {
                        self.newest_listed_key(device, listed)?
                    }
                    _ => None,
                };
                newest.push((volume.id, key_of_clone.or(volume.key)));
                visible.push(volume);
            }
        }

        let due = visible.iter().filter(|volume| volume.rotation_due && !device.has_clones());
        let ListedKeys { in_use, replaceable } = self.classify_listed_keys(device, report)?;
        let ordered = visible.iter().filter(|volume| volume.tpm_ordered);
        Ok(Accepted::Reported {
            rotation_due: due.map(|volume| volume.id).collect(),
            newest,
            in_use,
            replaceable,
            tpm_orders: ordered.filter_map(|volume| volume.stale_tpm_digest()).collect(),
            exposed: visible.iter().flat_map(|volume| &volume.exposed).copied().collect(),
            digest,
        })
    }
}
