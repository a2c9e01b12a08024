//! Queries of the audit log.

use std::ops::Range;

use holdfast_core::domain::{AuditRecord, Timestamp};

use super::{Source, codec, corruption_error, keys, read_record};
use crate::{Forwarded, StateMeta, Store, StoreError, Table};

/// Returns a range of sequence numbers that contains every stored audit record, among the first
/// `last`, whose time is in `period`. If the clock was ever set back, it may contain others too.
pub fn audit_span(
    store: &impl Store,
    period: Range<Timestamp>,
    last: u64,
) -> Result<Range<u64>, StoreError> {
    // A run is a sequence of records whose times never decrease. Binary search works only within a
    // run, so each run is searched separately. `bounds` holds the start of each run, followed by
    // the end of the last run.
    let mut bounds = vec![1];
    for (_, value) in store.range(Table::Controls, keys::AUDIT_RUN_PREFIX, &[], usize::MAX)? {
        bounds.push(codec::sequence_from(&value).map_err(corruption_error(Table::Controls))?);
    }
    bounds.retain(|start| *start <= last.max(1));
    bounds.push(last.saturating_add(1));

    let mut span = 0..0;
    for (start, end) in bounds.iter().zip(bounds.iter().skip(1)) {
        let first = first_record_since(store, period.start, *start..*end)?;
        let run_span = first..first_record_since(store, period.end, *start..*end)?;
        if span.is_empty() {
            span = run_span;
        } else if !run_span.is_empty() {
            span.end = run_span.end;
        }
    }

    Ok(span)
}

/// Returns the sequence number of the first stored audit record of `run` whose time is not before
/// `time`, or the end of `run` if there is none.
fn first_record_since(
    store: &impl Store,
    time: Timestamp,
    run: Range<u64>,
) -> Result<u64, StoreError> {
    let mut low = run.start;
    let mut high = run.end;
    while low < high {
        let middle = low.midpoint(high);
        match audit_records(store, middle, middle, 1)?.first() {
            Some(record) if record.time < time => low = middle.saturating_add(1),
            Some(_) => high = middle,
            None if is_archived(store, middle)? => low = middle.saturating_add(1),
            None => {
                let problem = format!("record {middle} is missing");
                return Err(StoreError::Corrupt { table: Table::Audit, problem });
            }
        }
    }

    Ok(low)
}

/// Returns how far the audit log has been forwarded.
pub fn forwarded(store: &impl Store) -> Result<Forwarded, StoreError> {
    forwarded_from(store)
}

pub(crate) fn forwarded_from(source: &impl Source) -> Result<Forwarded, StoreError> {
    Ok(read_record(source, Table::Controls, keys::FORWARDED)?.unwrap_or_default())
}

/// Returns at most `limit` audit records with sequence numbers from `from` to `to` inclusive, in
/// order. Records that were archived and dropped are omitted.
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

    let range_len =
        usize::try_from(to.saturating_sub(from).saturating_add(1)).unwrap_or(usize::MAX);
    let records = store.scan(Table::Audit, &[], &from.to_be_bytes(), limit.min(range_len))?;

    let first_sequence = records
        .first()
        .map(|(key, _)| codec::sequence_from(key))
        .transpose()
        .map_err(corruption_error(Table::Audit))?;

    // If the start of the range was archived, the scan begins at a later record. Expect that record
    // first. Any other gap is reported as corruption below.
    let from = match first_sequence {
        Some(first) if first > from && is_archived(store, first - 1)? => first,
        Some(_) | None => from,
    };

    let mut page = Vec::with_capacity(records.len());
    for (expected, (key, value)) in (from..=to).zip(&records) {
        let record: AuditRecord =
            codec::decode(key, value).map_err(corruption_error(Table::Audit))?;
        if record.sequence != expected {
            let problem = format!("record {expected} is missing");
            return Err(StoreError::Corrupt { table: Table::Audit, problem });
        }
        page.push(record);
    }

    Ok(page)
}

fn is_archived(store: &impl Store, sequence: u64) -> Result<bool, StoreError> {
    Ok(sequence <= StateMeta::load(store)?.audit_start().sequence)
}
