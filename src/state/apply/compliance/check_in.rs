//! Check-ins: devices confirm that their last reports are still accurate.
//!
//! A check-in has the same effect as sending the last report again: the report is rebuilt from the
//! device's record and stored by the same rule. A check-in is never rejected. If anything is
//! unusual, the device is told to send a full report, which is then accepted or rejected and
//! audited like any other.

use holdfast_core::domain::Actor;

use super::report::ReportSource;
use crate::apply::{Batch, Context, RuleError, RuleResult, require_node};
use crate::records::Device;
use crate::{Accepted, CheckIn, Command, CommandBody, ReportCompliance};

impl Batch<'_> {
    /// Stores a node's batch of check-ins. The batch needs no deduplication: storing a check-in
    /// changes the device's digest, so a repeated check-in no longer matches and is ignored.
    pub(in crate::apply) fn store_check_ins(
        &mut self,
        context: &Context<'_>,
        check_ins: &[CheckIn],
    ) -> RuleResult<Accepted> {
        require_node(context)?;

        let mut responses = Vec::new();
        for check_in in check_ins {
            let response = match self.store_check_in(context, check_in) {
                Ok(response) => response,
                Err(RuleError::Refused(_) | RuleError::OutOfScope(_)) => Accepted::Nothing,
                Err(fault @ RuleError::Fault(_)) => return Err(fault),
            };
            responses.push(response);
        }
        Ok(Accepted::CheckedIn(responses))
    }

    /// Stores one check-in as a report of its device. Returns `Nothing`, and changes nothing,
    /// unless the digest is current.
    fn store_check_in(&mut self, batch: &Context<'_>, check_in: &CheckIn) -> RuleResult<Accepted> {
        let Some(device) = self.device(check_in.device)? else { return Ok(Accepted::Nothing) };
        if device.digest() != check_in.digest {
            return Ok(Accepted::Nothing);
        }

        let report = last_report(&device);
        let command = Command {
            actor: Actor::Agent(device.id),
            certificate: check_in.certificate,
            address: check_in.address,
            claims: Default::default(),
            request_id: batch.command.request_id,
            time: batch.command.time,
            salt: batch.command.salt,
            body: CommandBody::ReportCompliance(report.clone()),
        };
        let context = Context { command: &command, ..*batch };

        self.refuse_denied(&context)?;
        let response =
            self.store_report(&context, Device::clone(&device), &report, ReportSource::Record)?;
        self.cancel_interrupted_deletions(&context, &response)?;
        Ok(response)
    }
}

/// Rebuilds the last report of a device from its record, without the users and the logins.
fn last_report(device: &Device) -> ReportCompliance {
    let volumes = device
        .volumes
        .iter()
        .filter(|volume| !volume.gone)
        .filter_map(|volume| volume.compliance.clone())
        .map(|(compliance, _)| compliance)
        .collect();
    let run =
        device.runs.first().filter(|run| run.reported_at == device.last_contact).map(|run| run.id);

    ReportCompliance {
        device: device.id,
        host_name: device.host_name.clone(),
        operating_system: device.operating_system.clone(),
        manufacturer: device.manufacturer.clone(),
        agent_version: device.agent_version.clone(),
        model: device.model.clone(),
        serial_number: device.serial_number.clone(),
        run,
        users: Vec::new(),
        logins: Vec::new(),
        volumes,
        has_tpm: device.has_tpm,
        is_portable: device.is_portable,
    }
}
