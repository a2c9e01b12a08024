//! Orders for new recovery keys. The device learns of them by its next report, as of a disclosure; its next escrow ends them.

use holdfast_core::domain::{DeviceId, Right, VolumeId};

use super::{Batch, Context, Ruled};
use crate::records::Device;
use crate::{Accepted, Rejection, Store};

impl<S: Store> Batch<'_, S> {
    /// An administrator wants a new key for a volume, or for all volumes of a device that have one.
    pub(super) fn order_rotation(
        &mut self,
        context: &Context<'_>,
        device: DeviceId,
        volume: Option<VolumeId>,
    ) -> Ruled<Accepted> {
        if let Some(accepted) = self.changed_before(context, Right::OrderRotations)? {
            return Ok(accepted);
        }
        let known = self.device(device)?.ok_or(Rejection::UnknownDevice)?;
        if volume.is_some_and(|id| known.volume(id).is_none_or(|volume| volume.key.is_none())) {
            return Err(Rejection::UnknownVolume.into());
        }
        let mut ordered = Device::clone(&known);
        let mut changed = false;
        for one in &mut ordered.volumes {
            if volume.is_none_or(|id| id == one.id) && one.key.is_some() && !one.rotation_due {
                one.rotation_due = true;
                changed = true;
            }
        }
        if changed {
            self.put_device(ordered);
        }
        self.finish_change(context, changed)
    }
}
