//! Queries of scheduled and completed deletions. The leader and the state machine both decide with
//! these functions, so that the leader proposes only steps that have an effect.

use holdfast_core::domain::{
    AuditCode, AuditDetails, Detail, DeviceId, DeviceScope, KeyVersion, Mode, ProtectorId,
    Timestamp, limits,
};

use crate::query::controls::mode::{RestrictionKind, kinds_of, restriction_kinds};
use crate::query::devices::dependants::{dependant_blocker, key_holders};
use crate::query::{
    Source, all_keys_of, decode_records, device_from, device_restrictions, is_still_administrator,
    key_successor, keys, merge_family, read_record, setting_days_from, with_merged,
};
use crate::records::{CancelledDeletion, DeletedKey, Deletion, Device, DeviceState};
use crate::{Rejection, StateMeta, Store, StoreError, Table};

impl Deletion {
    /// Returns the earliest time at which the device is deleted. The time moves later for each day
    /// on which the cluster is down.
    pub fn due_at(&self, meta: &StateMeta) -> Timestamp {
        let left = u32::try_from(self.due_day.saturating_sub(meta.waiting_days));
        let counted = meta.waiting_day_began.plus_days(left.unwrap_or(u32::MAX));
        counted.max(self.scheduled_at.plus_days(limits::DELETION_WAIT_DAYS))
    }

    /// Returns whether the waiting period has ended, by the clock, in elapsed time and in counted
    /// days.
    pub fn is_due(&self, meta: &StateMeta, now: Timestamp) -> bool {
        meta.waiting_days >= self.due_day
            && meta.verified_days(now, limits::DELETION_WAIT_DAYS)
                >= self.scheduled_at.plus_days(limits::DELETION_WAIT_DAYS)
    }
}

/// Returns the scheduled deletion of a device, if there is one.
pub fn deletion(store: &impl Store, device: DeviceId) -> Result<Option<Deletion>, StoreError> {
    deletion_from(store, device)
}

pub(crate) fn deletion_from(
    source: &impl Source,
    device: DeviceId,
) -> Result<Option<Deletion>, StoreError> {
    read_record(source, Table::Deletions, &keys::deletion(device))
}

/// Returns at most `limit` scheduled deletions in the order of their devices' ids, starting after
/// `after` if given.
pub fn deletions(
    store: &impl Store,
    after: Option<DeviceId>,
    limit: usize,
) -> Result<Vec<Deletion>, StoreError> {
    deletions_from(store, after, limit)
}

pub(crate) fn deletions_from(
    source: &impl Source,
    after: Option<DeviceId>,
    limit: usize,
) -> Result<Vec<Deletion>, StoreError> {
    let start = after.map(|device| key_successor(&keys::deletion(device))).unwrap_or_default();
    let records = source.range(Table::Deletions, keys::DELETION_PREFIX, &start, limit)?;
    decode_records(Table::Deletions, &records)
}

/// Returns the tombstones in `scope` of the deleted keys whose ids start with `prefix`. At most
/// [`limits::MAX_REPLY_KEYS`] are examined.
pub fn deleted_keys(
    store: &impl Store,
    prefix: &[u8],
    scope: &DeviceScope,
) -> Result<Vec<DeletedKey>, StoreError> {
    let records = store.scan(Table::DeletedKeys, prefix, &[], limits::MAX_REPLY_KEYS)?;
    let mut found: Vec<DeletedKey> = decode_records(Table::DeletedKeys, &records)?;
    found.retain(|key| scope.covers(&key.groups));
    Ok(found)
}

pub(crate) fn deleted_key_from(
    source: &impl Source,
    protector: ProtectorId,
) -> Result<Option<DeletedKey>, StoreError> {
    read_record(source, Table::DeletedKeys, protector.as_bytes())
}

/// Returns the error for a record of `table` that belongs to a key and is missing. A query is not a
/// transaction, so this is corruption only if the key was not deleted since the previous read.
pub(in crate::query) fn missing_record_error(
    source: &impl Source,
    protector: ProtectorId,
    table: Table,
    what: String,
) -> StoreError {
    match deleted_key_from(source, protector) {
        Ok(Some(_)) => StoreError::Deleted,
        Ok(None) => StoreError::Corrupt { table, what },
        Err(fault) => fault,
    }
}

/// Returns the reason why a device may not be deleted, or `None` if it may.
pub(crate) fn deletion_blocker(
    source: &impl Source,
    id: DeviceId,
) -> Result<Option<Rejection>, StoreError> {
    let Some(device) = device_from(source, id)? else { return Ok(Some(Rejection::UnknownDevice)) };
    if let Some(into) = device.merged_into {
        return Ok(Some(Rejection::DeletionMerged(into)));
    }
    let records = with_merged(source, device)?;
    if records.iter().any(|record| record.retired.is_none() && !record.is_replaced_by_merge()) {
        return Ok(Some(Rejection::DeletionNotRetired));
    }
    let own = device_restrictions(source, id)?;
    if own.hold.is_some() || has_held_import(source, &records)? {
        return Ok(Some(Rejection::DeletionHeld));
    }
    if let Some(blocker) = dependant_blocker(source, &records, &own)? {
        return Ok(Some(blocker));
    }
    let holders = key_holders(source, &records)?;
    for holder in holders.devices {
        if source.device(holder)?.is_some_and(|other| other.state() == DeviceState::Active) {
            return Ok(Some(Rejection::DeletionKeyInUse(holder)));
        }
    }
    Ok(holders.is_incomplete.then_some(Rejection::DeletionTooManyLinks))
}

/// Returns true if an imported key of these records is under the hold of another device.
fn has_held_import(source: &impl Source, records: &[Device]) -> Result<bool, StoreError> {
    for record in records {
        for key in all_keys_of(source, record, usize::MAX)? {
            if key.at.version == KeyVersion::IMPORTED
                && crate::query::restrictions(source, &key)?.hold.is_some()
            {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Returns whether `days` have passed at `now` since the device and the records
/// in it were retired or merged, and since its deletion was last cancelled.
fn has_outlived_retention(
    source: &impl Source,
    days: u32,
    device: &Device,
    now: Timestamp,
) -> Result<bool, StoreError> {
    let Some(retired) = device.retired.as_ref() else {
        return Ok(false);
    };
    if now < retired.at.plus_days(days) {
        return Ok(false);
    }
    // Otherwise one administrator could skip the period by merging a device into an old record.
    for record in with_merged(source, device.clone())? {
        let retired_at = record.retired.map(|mark| mark.at).unwrap_or_default();
        // The machines of a shared record cannot report the keys on which they still rely.
        if record.is_shared || now < retired_at.max(record.merged_at).plus_days(days) {
            return Ok(false);
        }
    }
    let cancelled: Option<CancelledDeletion> =
        read_record(source, Table::Deletions, &keys::cancelled_deletion(device.id))?;
    Ok(cancelled.is_none_or(|cancelled| now >= cancelled.at.plus_days(days)))
}

/// Returns whether only administrators may delete a device, because one of its keys is restricted
/// or opens a volume of a restricted device. One administrator can retire any device, and could
/// otherwise destroy such a key, or end the restrictions that other keys have from the device, by
/// waiting. An exclusion from self-service counts only in two-person mode.
fn is_kept_from_retention(
    source: &impl Source,
    mode: Mode,
    device: DeviceId,
) -> Result<bool, StoreError> {
    let mut kinds = restriction_kinds(source, device)?;
    for holder in key_holders(source, &merge_family(source, device)?)?.devices {
        kinds.extend(kinds_of(source, [device_restrictions(source, holder)?])?);
    }
    Ok(kinds.iter().any(|kind| mode.is_two_person() || *kind != RestrictionKind::NoSelfService))
}

/// Returns whether the retention period of a retired device has ended at `now`, and its deletion is
/// permitted and not yet scheduled. `now` must be from [`StateMeta::verified_days`].
pub fn is_deletion_wanted(
    store: &impl Store,
    mode: Mode,
    days: u32,
    device: &Device,
    now: Timestamp,
) -> Result<bool, StoreError> {
    is_deletion_wanted_from(store, mode, days, device, now)
}

pub(crate) fn is_deletion_wanted_from(
    source: &impl Source,
    mode: Mode,
    days: u32,
    device: &Device,
    now: Timestamp,
) -> Result<bool, StoreError> {
    Ok(has_outlived_retention(source, days, device, now)?
        && deletion_from(source, device.id)?.is_none()
        && !is_kept_from_retention(source, mode, device.id)?
        && deletion_blocker(source, device.id)?.is_none())
}

/// Returns why a scheduled deletion must be cancelled, or `None` if it remains valid.
pub fn cancellation_cause(
    store: &impl Store,
    meta: &StateMeta,
    deletion: &Deletion,
) -> Result<Option<AuditDetails>, StoreError> {
    cancellation_cause_from(store, meta, deletion)
}

pub(crate) fn cancellation_cause_from(
    source: &impl Source,
    meta: &StateMeta,
    deletion: &Deletion,
) -> Result<Option<AuditDetails>, StoreError> {
    let cause = |code| AuditDetails::of(Detail::Cause, code);
    if let Some(blocker) = deletion_blocker(source, deletion.device)? {
        return Ok(Some(cause(AuditCode::Undeletable).with(Detail::Blocker, blocker.reason())));
    }
    for actor in &deletion.administrators {
        let certificate = deletion.certificate.map(Into::into);
        if !is_still_administrator(source, actor)?
            || crate::query::denied_by(source, actor, certificate)?.is_some()
        {
            return Ok(Some(cause(AuditCode::AdministratorRevoked).with(Detail::Identity, actor)));
        }
    }
    if deletion.administrators.is_empty()
        && let Some(device) = device_from(source, deletion.device)?
    {
        let days = setting_days_from(source, "retention.retired_device_days")?;
        let has_outlived = |days| {
            has_outlived_retention(source, days, &device, meta.verified_days(meta.time, days))
        };
        if !days.map_or(Ok(false), has_outlived)?
            || is_kept_from_retention(source, meta.mode, device.id)?
        {
            return Ok(Some(cause(AuditCode::RetentionExtended)));
        }
    }
    Ok(None)
}
