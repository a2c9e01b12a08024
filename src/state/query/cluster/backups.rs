//! Queries of scheduled backups.

use crate::query::{Source, decode_records, keys, read_record};
use crate::records::BackupRecord;
use crate::{Store, StoreError, StoredFile, Table};

/// Returns the status of scheduled backups, or `None` before the first backup.
pub fn backups(store: &impl Store) -> Result<Option<BackupRecord>, StoreError> {
    backups_from(store)
}

pub(crate) fn backups_from(source: &impl Source) -> Result<Option<BackupRecord>, StoreError> {
    read_record(source, Table::Controls, keys::BACKUPS)
}

/// Returns the audit archives that are expected at a backup location, ordered by name.
pub fn archive_files(store: &impl Store) -> Result<Vec<StoredFile>, StoreError> {
    let records = store.scan(Table::Controls, keys::ARCHIVE_FILE_PREFIX, &[], usize::MAX)?;
    decode_records(Table::Controls, &records)
}
