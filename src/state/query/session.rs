//! Queries of portal sessions.

use super::{Source, keys, read_record};
use crate::records::Session;
use crate::{Store, StoreError, Table};

/// Returns the portal session with this number, or `None` if none is stored. Expiry is not checked.
///
/// # Errors
/// Returns an error if the store cannot be read.
pub fn session(store: &impl Store, number: u64) -> Result<Option<Session>, StoreError> {
    session_from(store, number)
}

pub(crate) fn session_from(
    source: &impl Source,
    number: u64,
) -> Result<Option<Session>, StoreError> {
    read_record(source, Table::Sessions, &keys::sequence(number))
}
