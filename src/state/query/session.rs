//! Who is logged in at the portal.

use super::{Source, keys, record};
use crate::records::Session;
use crate::{Store, StoreError, Table};

/// The session of this number.
///
/// # Errors
/// A local fault of the store.
pub fn session(store: &impl Store, number: u64) -> Result<Option<Session>, StoreError> {
    session_from(store, number)
}

pub(crate) fn session_from(
    source: &impl Source,
    number: u64,
) -> Result<Option<Session>, StoreError> {
    record(source, Table::Sessions, &keys::sequence(number))
}
