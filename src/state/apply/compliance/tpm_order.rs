//! Orders to replace stale TPM enrolments. An order approves the boot state that the device has
//! last reported and no other, because a changed PCR can be an attack. It ends with the first
//! report of another state, which includes the report of the repaired volume.

use holdfast_core::domain::{DeviceId, Right, VolumeId};

use crate::apply::{Batch, Context, RuleResult};
use crate::records::{Device, Volume};
use crate::{Accepted, Rejection};

impl Batch<'_> {
    /// Orders a new TPM enrolment for one volume, or for all volumes of a device that need one.
    pub(in crate::apply) fn order_tpm_enrolment(
        &mut self,
        context: &Context<'_>,
        device: DeviceId,
        volume: Option<VolumeId>,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::OrderRotations)? {
            return Ok(accepted);
        }

        let known = self.device(device)?.ok_or(Rejection::UnknownDevice)?;
        let is_stale = |candidate: &Volume| {
            volume.is_none_or(|id| id == candidate.id)
                && !candidate.gone
                && candidate.stale_tpm_digest().is_some()
        };
        if !known.volumes.iter().any(is_stale) {
            return Err(Rejection::NoStaleTpm.into());
        }

        let mut ordered = Device::clone(&known);
        let mut changed = false;
        for stale in ordered.volumes.iter_mut().filter(|candidate| is_stale(candidate)) {
            changed |= !stale.tpm_ordered;
            stale.tpm_ordered = true;
        }

        if changed {
            self.put_device(ordered);
        }

        self.finish_change(context, changed)
    }
}
