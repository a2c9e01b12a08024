//! The command that changes the state of a device.

use holdfast_core::domain::{AuditAction, DeviceId, Text};

/// A command that retires a device, or sets or removes its lost mark or its legal hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateChange {
    /// The device whose state changes.
    pub device: DeviceId,
    /// The mark to set or remove.
    pub transition: Transition,
    /// The administrator's reason, which the audit record and a new mark keep.
    pub reason: Text,
}

/// A change of a device's state that an administrator can order. Only the device itself ends its
/// retirement, by checking in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transition {
    /// Takes the device out of the compliance figures.
    Retire,
    /// Denies the device, and makes every disclosure of its keys need an approval.
    MarkLost,
    /// Reverts [`Transition::MarkLost`], and orders a rotation of the device's keys.
    MarkFound,
    /// Blocks self-service, erasure and deletion for the device.
    PlaceHold,
    /// Reverts [`Transition::PlaceHold`].
    LiftHold,
}

impl Transition {
    /// Returns the action of the transition's audit record.
    pub(crate) const fn action(self) -> AuditAction {
        match self {
            Self::Retire => AuditAction::DeviceRetire,
            Self::MarkLost => AuditAction::DeviceLost,
            Self::MarkFound => AuditAction::DeviceFound,
            Self::PlaceHold => AuditAction::HoldPlace,
            Self::LiftHold => AuditAction::HoldLift,
        }
    }
}
