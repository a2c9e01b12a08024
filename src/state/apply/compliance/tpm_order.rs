//! Orders to replace stale TPM enrolments. An order approves only the boot state that the device
//! has last reported, because a changed PCR can be an attack. The order ends as soon as the device
//! reports a different state, as it also does after the repair.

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

        let old_device = self.device(device)?.ok_or(Rejection::UnknownDevice)?;
        let is_stale = |candidate: &Volume| {
            volume.is_none_or(|id| id == candidate.id)
                && !candidate.gone
                && candidate.stale_tpm_digest().is_some()
        };
        if !old_device.volumes.iter().any(is_stale) {
            return Err(Rejection::NoStaleTpm.into());
        }

        let mut new_device = Device::clone(&old_device);
        let mut changed = false;
        for stale_volume in new_device.volumes.iter_mut().filter(|candidate| is_stale(candidate)) {
            if !stale_volume.tpm_ordered {
                stale_volume.tpm_ordered = true;
                changed = true;
            }
        }

        if changed {
            self.put_device(new_device);
        }

        self.finish_change(context, changed)
    }
}
