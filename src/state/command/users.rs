//! Commands about the users of a device.

use std::collections::BTreeSet;

use holdfast_core::domain::{DeviceId, FieldError, ProtectorId, User, limits};

/// An administrator's decision to assign a user to a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserChange {
    /// The device to which the user is assigned.
    pub device: DeviceId,
    /// The user to assign.
    pub user: User,
    /// The imported key that the user gets; `None` for the keys that the device escrows.
    pub key: Option<ProtectorId>,
}

/// One row of an administrator's decision to assign the imported keys of many devices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyAssignment {
    /// The record on which the keys must be.
    pub device: DeviceId,
    /// The user who gets the keys through self-service.
    pub user: User,
    /// The ids of the imported keys.
    pub keys: BTreeSet<ProtectorId>,
}

impl KeyAssignment {
    /// Checks the number of rows in one request.
    pub fn check_row_count(count: usize) -> Result<(), FieldError> {
        let limit = limits::MAX_ASSIGNMENT_ROWS;
        if (1..=limit).contains(&count) {
            return Ok(());
        }
        Err(FieldError::new("rows", format!("must be 1 to {limit}")))
    }

    /// Checks the number of keys in one row.
    pub fn check_key_count(count: usize) -> Result<(), FieldError> {
        let limit = limits::MAX_ASSIGNMENT_ROW_KEYS;
        if (1..=limit).contains(&count) {
            return Ok(());
        }
        Err(FieldError::new("key_ids", format!("must be 1 to {limit}")))
    }
}

/// An administrator's decision to remove a user from a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserRemoval {
    /// The device. The removal also covers the devices that inherit this device's restrictions.
    pub device: DeviceId,
    /// The user to remove. A name without a domain covers that name in every domain.
    pub user: User,
}
