//! Exemptions of whole devices and of single volumes.

use holdfast_core::domain::{DeviceId, ExemptionSubject, Right, limits};

use crate::apply::{Batch, Context, RuleResult};
use crate::records::{ExemptionRecord, ExemptionState, keys};
use crate::{Accepted, Rejection, RequestExemption, Table};

impl Batch<'_> {
    /// Records a request to exempt a device or a volume. An exemption that has not expired stays as
    /// it is. The device itself cannot make this request, because it stops the encryption.
    pub(super) fn request_device_exemption(
        &mut self,
        context: &Context<'_>,
        request: &RequestExemption,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::RequestExemptions)? {
            return Ok(accepted);
        }

        let permitted = self.authorize(context, Right::RequestExemptions)?;
        self.check_device_scope(&permitted, request.device.ok_or(Rejection::UnknownDevice)?)?;

        let known = self.find_device_exemption(request.device, &request.subject)?;
        match known.filter(|known| known.until > self.meta.time) {
            Some(known) if known.state == ExemptionState::Refused => {
                return Err(Rejection::ExemptionRefused(known.until).into());
            }
            Some(_) => return self.finish_change(context, false),
            None => {}
        }

        self.put_exemption(&ExemptionRecord {
            subject: request.subject.clone(),
            state: ExemptionState::Requested,
            until: self.days_from_now(limits::DEFAULT_EXEMPTION_DAYS),
            by: context.command.actor.clone(),
            at: self.meta.time,
            reason: request.reason.clone(),
            device: request.device,
            device_only: true,
            request: None,
            sequence: self.meta.audit.sequence + 1,
        })?;
        self.finish_change(context, true)
    }

    /// Returns the stored exemption of a device or a volume, if any. Rejects an unknown device or
    /// volume, except that the exemption of a volume that is gone can still be changed.
    pub(super) fn find_device_exemption(
        &mut self,
        device: Option<DeviceId>,
        subject: &ExemptionSubject,
    ) -> RuleResult<Option<ExemptionRecord>> {
        let id = device.ok_or(Rejection::UnknownDevice)?;
        let known = self.device(id)?.ok_or(Rejection::UnknownDevice)?;

        let key = keys::scoped_exemption(device, subject);
        let record: Option<ExemptionRecord> = self.txn.record(Table::Exemptions, &key)?;

        let is_unknown = |volume| known.volumes.iter().all(|recorded| recorded.id != volume);
        if record.is_none()
            && subject.volume().is_some_and(is_unknown)
            && self.meta.unconfirmed_restore().is_none()
        {
            return Err(Rejection::UnknownVolume.into());
        }

        Ok(record)
    }
}
