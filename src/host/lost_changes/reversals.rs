//! Finds the lost changes that a later lost change has reversed.
//!
//! Such a change must not be repeated if its command can wait for an approval: the reversal would
//! run first and do nothing, and the approval would then put the change into force.

use std::collections::BTreeMap;

use holdfast_core::domain::{AuditAction, AuditRecord, Detail, DeviceId, Timestamp};

/// An action together with its object.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Event {
    action: &'static str,
    device: Option<DeviceId>,
    /// The group, the user or the entry of the deny-list; empty if the action has none.
    subject: String,
}

impl Event {
    /// Returns the event in which `action` has the object of `record`; `None` if that is erased.
    fn of(action: AuditAction, record: &AuditRecord) -> Option<Self> {
        let detail = |name| record.details.get(name).map(str::to_owned);
        let subject = match action {
            AuditAction::GroupAdd | AuditAction::GroupRemove => detail(Detail::Group)?,
            AuditAction::UserRemove => record.user.as_ref()?.to_string().to_lowercase(),
            AuditAction::Deny => [Detail::AgentCa, Detail::Certificate, Detail::Identity]
                .into_iter()
                .find_map(detail)?,
            _ => String::new(),
        };
        Some(Self { action: action.as_str(), device: record.device, subject })
    }
}

/// The time and the sequence number of the last record of each lost event.
pub(super) struct Reversals(BTreeMap<Event, (Timestamp, u64)>);

impl Reversals {
    /// Indexes the lost changes, which are ordered by their time and sequence number.
    pub(super) fn of(changes: &[&AuditRecord]) -> Self {
        let mut last = BTreeMap::new();
        for record in changes {
            if let Some(event) = Event::of(record.action, record) {
                last.insert(event, (record.time, record.sequence));
            }
        }
        Self(last)
    }

    /// Returns true if a later change has reversed `record`. Of a registration, only the addition
    /// to its group can be reversed.
    pub(super) fn is_reversed(&self, record: &AuditRecord) -> bool {
        use AuditAction::*;
        // The servers themselves cancel a pending grant or setting that a later command replaces.
        let reversal = match record.action {
            Enrol | DeviceRegister | GroupAdd => GroupRemove,
            GroupRemove => GroupAdd,
            UserAssign => UserRemove,
            DeviceFound => DeviceLost,
            HoldLift => HoldPlace,
            Allow => Deny,
            DeletionSchedule => DeletionCancel,
            _ => return false,
        };

        let last = Event::of(reversal, record).and_then(|event| self.0.get(&event));
        last.is_some_and(|last| *last > (record.time, record.sequence))
    }
}
