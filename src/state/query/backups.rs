//! Reads of the scheduled backups.

use super::{Source, keys, record};
use crate::records::BackupRecord;
use crate::{Store, StoreError, Table};

/// The scheduled backups; `None` before the first.
///
/// # Errors
/// A local fault of the store.
pub fn backups(store: &impl Store) -> Result<Option<BackupRecord>, StoreError> {
    backups_from(store)
}

pub(crate) fn backups_from(source: &impl Source) -> Result<Option<BackupRecord>, StoreError> {
    record(source, Table::Controls, keys::BACKUPS)
}
