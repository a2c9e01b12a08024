//! Logins at the console of a device.

use super::{Timestamp, User};

/// A user's most recent login at the console of a device, as the device reports it. Lists of logins
/// are ordered with the most recent first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    /// The account that logged in.
    pub user: User,
    /// The start of the user's most recent console session, by the device's clock. It stays the
    /// same for as long as the session lasts.
    pub last_login: Timestamp,
    /// The number of days on which the user has been active at the console since the agent first
    /// saw the user. Only an increase has a meaning, so the device's date does not matter.
    pub active_days: u32,
}
