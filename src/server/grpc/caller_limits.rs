//! Per-caller concurrency limits, so that no single caller can use up all slots.

use holdfast_auth::Caller;
use holdfast_core::domain::{Actor, limits};
use holdfast_core::slots::{Slot, Slots};

/// Maximum number of open calls of a denied caller that reach their handlers. This is enough for
/// each refusal to be audited under the name of the requested operation.
const MAX_DENIED_CALLS: usize = 4;

/// Slots for concurrent calls, by caller. Clones share the same slots.
#[derive(Clone)]
pub struct CallerLimits {
    devices: Slots<Actor>,
    /// All unauthenticated callers count as one caller.
    others: Slots<Option<Actor>>,
}

/// A slot that is held until this value is dropped.
pub(super) enum CallSlot {
    Device(Slot<Actor>),
    Other(Slot<Option<Actor>>),
}

impl CallSlot {
    /// Returns true if the caller has more open calls than a denied caller may have.
    pub(super) const fn exceeds_denied_limit(&self) -> bool {
        let others = match self {
            Self::Device(slot) => slot.others,
            Self::Other(slot) => slot.others,
        };
        others >= MAX_DENIED_CALLS
    }
}

impl CallerLimits {
    /// Creates the limits for a total of `max_requests` concurrent calls. Some slots are reserved
    /// for callers other than devices, so that a user can always put a device on the deny-list.
    pub fn new(max_requests: usize) -> Self {
        let reserved = max_requests / limits::RESERVED_CALLS_DIVISOR;
        let device =
            (max_requests / limits::DEVICE_CALLS_DIVISOR).max(limits::MIN_CONCURRENT_CALLS);
        let other = (max_requests / limits::CALLER_CALLS_DIVISOR).max(limits::MIN_CONCURRENT_CALLS);
        Self {
            devices: Slots::new(max_requests.saturating_sub(reserved), device),
            others: Slots::new(usize::MAX, other),
        }
    }

    /// Acquires a slot for one more call. Returns `None` if the caller is at its limit.
    pub(super) fn take(&self, caller: Option<&Caller>) -> Option<CallSlot> {
        let acquired = match caller.map(Caller::actor) {
            Some(device @ Actor::Agent(_)) => {
                self.devices.take(device.clone()).map(CallSlot::Device)
            }
            other => self.others.take(other.cloned()).map(CallSlot::Other),
        };
        acquired.ok()
    }
}
