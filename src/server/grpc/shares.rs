//! Limits the open calls of each caller, so that nobody uses up the slots of all.

use holdfast_auth::Caller;
use holdfast_core::domain::{Actor, limits};
use holdfast_core::slots::{Slot, Slots};

/// As many calls may be open of whoever is denied: enough that the refusal of each is recorded under the name of what was asked.
const DENIED: usize = 4;

/// Places for calls, by caller. Clones share them.
#[derive(Clone)]
pub struct Shares {
    devices: Slots<Actor>,
    /// Whoever proves to be nobody counts as one.
    others: Slots<Option<Actor>>,
}

/// A place that is taken until this is dropped.
pub(super) enum Place {
    Device(Slot<Actor>),
    Other(Slot<Option<Actor>>),
}

impl Place {
    /// Whether a caller has more calls open than somebody who is denied may.
    pub(super) const fn is_many(&self) -> bool {
        let others = match self {
            Self::Device(slot) => slot.others,
            Self::Other(slot) => slot.others,
        };
        others >= DENIED
    }
}

impl Shares {
    /// Of so many calls at the same time. Devices leave some to others, so that an operator can always deny one.
    pub fn of(max_requests: usize) -> Self {
        let reserved = max_requests / limits::RESERVED_PART;
        let device = (max_requests / limits::DEVICE_PART).max(limits::LEAST_CALLS);
        let other = (max_requests / limits::CALLER_PART).max(limits::LEAST_CALLS);
        Self {
            devices: Slots::new(max_requests.saturating_sub(reserved), device),
            others: Slots::new(usize::MAX, other),
        }
    }

    /// A place for one more call, if there is one.
    pub(super) fn take(&self, caller: Option<&Caller>) -> Option<Place> {
        let place = match caller.map(Caller::actor) {
            Some(device @ Actor::Agent(_)) => self.devices.take(device.clone()).map(Place::Device),
            other => self.others.take(other.cloned()).map(Place::Other),
        };
        place.ok()
    }
}
