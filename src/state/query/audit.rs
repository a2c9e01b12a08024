//! Reads of the audit chain.

use holdfast_core::domain::{AuditRecord, Timestamp};

use super::{Source, codec, corrupt, keys, record};
use crate::{Forwarded, Store, StoreError, Table};

/// Number of the first of `last` audit records that is not before a time; the number after them if there is none. Times never go back.
///
/// # Errors
/// A local fault of the store; a gap is one.
pub fn first_audit_record_since(
    store: &impl Store,
    time: Timestamp,
    last: u64,
) -> Result<u64, StoreError> {
    let (mut low, mut high) = (1, last.saturating_add(1));
    while low < high {
        let middle = low.midpoint(high);
        match audit_records(store, middle, middle, 1)?.first() {
            Some(record) if record.time < time => low = middle.saturating_add(1),
            Some(_) => high = middle,
            None => {
                let what = format!("record {middle} is missing");
                return Err(StoreError::Corrupt { table: Table::Audit, what });
            }
        }
    }
    Ok(low)
}

/// How far the audit chain was forwarded.
///
/// # Errors
/// A local fault of the store.
pub fn forwarded(store: &impl Store) -> Result<Forwarded, StoreError> {
    forwarded_from(store)
}

pub(crate) fn forwarded_from(source: &impl Source) -> Result<Forwarded, StoreError> {
    Ok(record(source, Table::Controls, keys::FORWARDED)?.unwrap_or_default())
}

/// At most `limit` audit records from number `from` to number `to`, both included, in their order.
///
/// # Errors
/// A local fault of the store; a gap is one.
pub fn audit_records(
    store: &impl Store,
    from: u64,
    to: u64,
    limit: usize,
) -> Result<Vec<AuditRecord>, StoreError> {
    let from = from.max(1);
    if from > to {
        return Ok(Vec::new());
    }
    let wanted = usize::try_from(to.saturating_sub(from).saturating_add(1)).unwrap_or(usize::MAX);
    let records = store.scan(Table::Audit, &[], &from.to_be_bytes(), limit.min(wanted))?;
    let mut found = Vec::with_capacity(records.len());
    for (expected, (key, value)) in (from..=to).zip(&records) {
        let record: AuditRecord = codec::decode(key, value).map_err(corrupt(Table::Audit))?;
        if record.sequence != expected {
            let what = format!("record {expected} is missing");
            return Err(StoreError::Corrupt { table: Table::Audit, what });
        }
        found.push(record);
    }
    Ok(found)
}
