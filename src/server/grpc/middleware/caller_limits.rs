//! Per-caller concurrency limits, so that no single caller can use up all slots.

use holdfast_auth::Caller;
use holdfast_core::domain::{Actor, limits};
use holdfast_core::slots::{Slot, Slots};

/// Maximum number of open calls of a denied caller that reach their handlers. This is enough for
/// each refusal to be audited under the name of the requested operation.
const MAX_DENIED_CALLS: usize = 4;

/// Per-caller limits on the number of concurrent calls. Clones share the same slots.
#[derive(Clone)]
pub struct CallerLimits {
    /// Call slots for devices and for OIDC users without a role. Both are numerous, so they share a
    /// total limit.
    unprivileged: Slots<Actor>,
    /// Call slots for staff, nodes and unauthenticated callers. All unauthenticated callers count
    /// as one (`None`).
    others: Slots<Option<Actor>>,
}

/// One call's slot in its caller's concurrency limit, held until this value is dropped.
pub(in crate::grpc) enum CallSlot {
    Unprivileged(Slot<Actor>),
    Other(Slot<Option<Actor>>),
}

impl CallSlot {
    /// Returns true if the caller has more open calls than a denied caller may have.
    pub(super) const fn exceeds_denied_limit(&self) -> bool {
        let others = match self {
            Self::Unprivileged(slot) => slot.others,
            Self::Other(slot) => slot.others,
        };
        others >= MAX_DENIED_CALLS
    }
}

impl CallerLimits {
    /// Creates the limits for a total of `max_requests` concurrent calls. Some slots are reserved
    /// for staff, so that an administrator can always put an unprivileged caller on the deny-list.
    pub fn new(max_requests: usize) -> Self {
        let reserved = max_requests / limits::RESERVED_CALLS_DIVISOR;
        let device =
            (max_requests / limits::DEVICE_CALLS_DIVISOR).max(limits::MIN_CONCURRENT_CALLS);
        let other = (max_requests / limits::CALLER_CALLS_DIVISOR).max(limits::MIN_CONCURRENT_CALLS);

        Self {
            unprivileged: Slots::new(max_requests.saturating_sub(reserved), device),
            others: Slots::new(usize::MAX, other),
        }
    }

    /// Acquires a concurrency slot for one more call. Returns `None` if the caller, or all
    /// unprivileged callers together, are at their limit.
    pub(in crate::grpc) fn try_acquire_slot(&self, caller: Option<&Caller>) -> Option<CallSlot> {
        let slot = match caller {
            Some(caller) if is_unprivileged(caller) => {
                self.unprivileged.take(caller.actor().clone()).map(CallSlot::Unprivileged)
            }
            other => self.others.take(other.map(Caller::actor).cloned()).map(CallSlot::Other),
        };
        slot.ok()
    }
}

/// Returns true for a device, and for an OIDC user without a role.
fn is_unprivileged(caller: &Caller) -> bool {
    match caller.actor() {
        Actor::Agent(_) => true,
        Actor::Oidc(_) => !caller.has_role(),
        Actor::Operator(_) | Actor::Node(_) | Actor::Service(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use holdfast_core::domain::{Role, Timestamp};

    use super::*;
    use holdfast_service::testing::{agent, alice};

    fn oidc_user(name: &str, roles: &[Role]) -> Caller {
        let actor = format!("oidc/https://login.example.org#{name}").parse().unwrap();
        let Actor::Oidc(subject) = actor else { panic!("{actor:?}") };
        Caller::from_token(subject, Timestamp::from_millis(1), Default::default(), None)
            .with_granted_groups(Default::default(), !roles.is_empty())
    }

    #[test]
    fn users_without_a_role_share_the_devices_slots_and_leave_the_reserve_to_staff() {
        let limits = CallerLimits::new(64);
        let take_all = |caller: &Caller| -> Vec<CallSlot> {
            std::iter::from_fn(|| limits.try_acquire_slot(Some(caller))).collect()
        };

        let slots: Vec<_> =
            (0..20).map(|n| take_all(&oidc_user(&format!("eve{n}"), &[]))).collect();
        assert_eq!(slots[0].len(), 4);
        assert_eq!(slots.iter().map(Vec::len).sum::<usize>(), 56, "an eighth is reserved");

        assert!(limits.try_acquire_slot(Some(&agent())).is_none());
        assert_eq!(take_all(&oidc_user("ada", &[Role::Administrator])).len(), 16);
        assert_eq!(take_all(&alice()).len(), 16);
    }
}
