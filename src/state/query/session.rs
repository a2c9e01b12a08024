//! Queries of portal sessions.

use holdfast_core::domain::{Actor, Timestamp};

use super::{Source, keys, read_record};
use crate::records::{LoginAttempts, Session};
use crate::{Store, StoreError, Table};

/// Returns the portal session with this number, or `None` if none is stored. Expiry is not checked.
pub fn session(store: &impl Store, number: u64) -> Result<Option<Session>, StoreError> {
    session_from(store, number)
}

pub(crate) fn session_from(
    source: &impl Source,
    number: u64,
) -> Result<Option<Session>, StoreError> {
    read_record(source, Table::Sessions, &keys::sequence(number))
}

/// Returns the number of an account's login attempts that still count at `now`.
pub fn login_attempts(
    store: &impl Store,
    login: &Actor,
    now: Timestamp,
) -> Result<u32, StoreError> {
    login_attempts_from(store, login, now)
}

pub(crate) fn login_attempts_from(
    source: &impl Source,
    login: &Actor,
    now: Timestamp,
) -> Result<u32, StoreError> {
    let stored: Option<LoginAttempts> =
        read_record(source, Table::Tallies, &keys::login_attempts(login))?;
    Ok(stored.filter(|attempts| now < attempts.until).map_or(0, |attempts| attempts.count))
}
