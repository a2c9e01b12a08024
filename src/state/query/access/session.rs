//! Queries of portal sessions.

use holdfast_core::domain::{Actor, Timestamp};

use crate::query::{SCAN_RECORDS, Source, decode_records, keys, read_record};
use crate::records::{LoginAttempts, Session};
use crate::{LoginAttempt, Store, StoreError, Table};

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

/// Returns the unused login link with this digest among those with a number below `before`.
pub fn login_link(
    store: &impl Store,
    digest: &[u8; 32],
    before: u64,
) -> Result<Option<Session>, StoreError> {
    let mut from = 0;
    while from < before {
        let records = store.scan(Table::Sessions, &[], &keys::sequence(from), SCAN_RECORDS)?;
        let sessions: Vec<Session> = decode_records(Table::Sessions, &records)?;
        from = sessions.last().map_or(before, |last| last.number.saturating_add(1));

        let link = sessions
            .into_iter()
            .find(|session| session.is_unused_link && session.digest == *digest);
        if link.is_some() {
            return Ok(link);
        }
    }

    Ok(None)
}

/// Returns true if the limits on wrong passwords admit this attempt at `now`.
pub fn admits_login_attempt(
    store: &impl Store,
    attempt: &LoginAttempt,
    now: Timestamp,
) -> Result<bool, StoreError> {
    Ok(login_attempts_from(store, &attempt.login)?.try_add_attempt(attempt, now).is_some())
}

pub(crate) fn login_attempts_from(
    source: &impl Source,
    login: &Actor,
) -> Result<LoginAttempts, StoreError> {
    Ok(read_record(source, Table::Tallies, &keys::login_attempts(login))?.unwrap_or_default())
}
