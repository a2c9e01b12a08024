//! Queries of scheduled backups.

use super::{Source, keys, read_record};
use crate::records::BackupRecord;
use crate::{Store, StoreError, Table};

/// Returns the status of scheduled backups, or `None` before the first backup.
pub fn backups(store: &impl Store) -> Result<Option<BackupRecord>, StoreError> {
    backups_from(store)
}

pub(crate) fn backups_from(source: &impl Source) -> Result<Option<BackupRecord>, StoreError> {
    read_record(source, Table::Controls, keys::BACKUPS)
}
