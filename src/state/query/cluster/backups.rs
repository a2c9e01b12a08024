//! Queries of scheduled backups and of restores.

use holdfast_core::domain::{AuditAction, AuditOutcome, AuditRecord, CallerKind, Timestamp};

use crate::query::{
    SCAN_RECORDS, Source, audit_records, audit_span, decode_records, keys, read_record,
};
use crate::records::BackupRecord;
use crate::{StateMeta, Store, StoreError, StoredFile, Table};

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

/// Returns the audit record of an unconfirmed restore, followed by the records of what users have
/// changed since. At most `limit` records with a sequence number above `after` are returned.
/// Administrators may not otherwise read the audit log, so the list is empty once the restore is
/// confirmed.
pub fn changes_since_restore(
    store: &impl Store,
    after: u64,
    limit: usize,
) -> Result<Vec<AuditRecord>, StoreError> {
    let meta = StateMeta::load(store)?;
    let Some(restore) = meta.unconfirmed_restore() else { return Ok(Vec::new()) };

    let last = meta.audit.sequence;
    // Preview releases did not store the restore's record number, so it is searched by time.
    let is_first_record_unknown = restore.first_record == 0;
    let first = if is_first_record_unknown {
        audit_span(store, restore.state_time..Timestamp::from_millis(u64::MAX), last)?.start
    } else {
        restore.first_record
    };

    let mut changes = Vec::new();
    let mut next = first.max(after.saturating_add(1));
    while changes.len() < limit {
        let page = audit_records(store, next, last, SCAN_RECORDS)?;
        let Some(newest) = page.last() else { break };
        next = newest.sequence.saturating_add(1);
        changes.extend(
            page.into_iter().filter(|record| record.sequence == first || is_user_change(record)),
        );
    }

    changes.truncate(limit);
    Ok(changes)
}

/// Returns true for a user's successful request, unless it is a read or a login.
fn is_user_change(record: &AuditRecord) -> bool {
    use AuditAction::{AuditRead, DeviceEvidence, Find, Login, Logout};
    record.outcome == AuditOutcome::Ok
        && !matches!(record.caller_kind, CallerKind::Node | CallerKind::Agent)
        && !matches!(record.action, AuditRead | DeviceEvidence | Find | Login | Logout)
}
