//! The marks that record the state of a device: retired, lost and legal hold.

use holdfast_core::domain::{Actor, Text, Timestamp};

use super::Device;

/// The record of who put a device into a state, when and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mark {
    /// The administrator who set the mark, or the leader for an automatic retirement.
    pub by: Actor,
    /// When the mark was set, by the state's clock.
    pub at: Timestamp,
    /// The reason that was given for the mark; empty for an automatic retirement.
    pub reason: Text,
}

impl Mark {
    /// Returns the reason for a reader.
    pub fn shown_reason(&self) -> &str {
        if matches!(self.by, Actor::Node(_)) && self.reason.is_empty() {
            "no contact within device.retire_after_days"
        } else {
            self.reason.as_str()
        }
    }
}

/// A state by which devices are counted and listed. A device is in exactly one of the first four,
/// and can be lost, under a legal hold or unplaced in addition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeviceState {
    /// The device has an agent and is in use. Only such devices count in the compliance figures.
    Active,
    /// The device is out of use.
    Retired,
    /// The device was imported or registered, and no agent has contacted the servers for it.
    Unmanaged,
    /// The record was merged into another device, and has not checked in since.
    Merged,
    /// The device is marked as lost.
    Lost,
    /// The device is under a legal hold.
    Hold,
    /// A restore has lost the device's enrolment, and it has not been added to a group since.
    Unplaced,
}

impl DeviceState {
    /// Returns what reports show in place of a compliance status; `None` for an active device.
    pub const fn report_status(self) -> Option<&'static str> {
        match self {
            Self::Retired => Some("Retired"),
            Self::Unmanaged => Some("Unmanaged"),
            Self::Merged => Some("Merged"),
            Self::Active | Self::Lost | Self::Hold | Self::Unplaced => None,
        }
    }
}

impl Device {
    /// Returns whether the device is active, retired, unmanaged or merged.
    pub fn state(&self) -> DeviceState {
        if self.is_replaced_by_merge() {
            DeviceState::Merged
        } else if self.retired.is_some() {
            DeviceState::Retired
        } else if !self.has_agent() {
            DeviceState::Unmanaged
        } else {
            DeviceState::Active
        }
    }

    /// Returns true if the device is in this state. Always returns false for
    /// [`DeviceState::Unplaced`], which is stored outside the device record.
    pub fn is_in(&self, state: DeviceState) -> bool {
        self.state() == state
            || (state == DeviceState::Lost && self.lost.is_some())
            || (state == DeviceState::Hold && self.hold.is_some())
    }
}
