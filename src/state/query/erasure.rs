//! Queries of erasures.

use std::collections::BTreeSet;

use holdfast_core::domain::{AuditRecord, Reason, limits};

use super::{
    SCAN_RECORDS, Source, decode_records, forwarded_from, has_user_outside_audit_log, keys,
    user_domains_from,
};
use crate::command::{has_login, has_login_in_details};
use crate::records::{Erasure, ErasureStage};
use crate::{Destination, Person, Rejection, Store, StoreError, Table};

/// Returns the stored erasures, oldest first.
pub fn erasures(store: &impl Store) -> Result<Vec<Erasure>, StoreError> {
    erasures_from(store)
}

pub(crate) fn erasures_from(source: &impl Source) -> Result<Vec<Erasure>, StoreError> {
    let records = source.range(Table::Controls, keys::ERASURE_PREFIX, &[], limits::MAX_ERASURES)?;
    decode_records(Table::Controls, &records)
}

/// Returns the erasure that can take a step: the oldest unfinished one, if `feeds` have received
/// every audit record that it covers.
pub fn due_erasure(
    store: &impl Store,
    feeds: &BTreeSet<Destination>,
) -> Result<Option<Erasure>, StoreError> {
    due_erasure_from(store, feeds)
}

pub(crate) fn due_erasure_from(
    source: &impl Source,
    feeds: &BTreeSet<Destination>,
) -> Result<Option<Erasure>, StoreError> {
    let oldest = erasures_from(source)?.into_iter().find(|one| one.stage != ErasureStage::Finished);
    let Some(oldest) = oldest else { return Ok(None) };
    let forwarded = forwarded_from(source)?;
    let owes_mail = forwarded.mail_pending.first().is_some_and(|first| *first <= oldest.number);
    let has_received = |to: &Destination| {
        oldest.number <= forwarded.last(*to) && !(*to == Destination::Mail && owes_mail)
    };
    Ok(feeds.iter().all(has_received).then_some(oldest))
}

/// Returns the first `limit` stored audit records after the record `sequence`. Archived records are
/// skipped.
pub(crate) fn stored_audit_records_after(
    source: &impl Source,
    sequence: u64,
    limit: usize,
) -> Result<Vec<AuditRecord>, StoreError> {
    let from = keys::sequence(sequence.saturating_add(1));
    decode_records(Table::Audit, &source.range(Table::Audit, &[], &from, limit)?)
}

/// Checks that the state knows each of the person's logins or, if none is named, the account, so
/// that a typing error is not mistaken for a completed erasure. This may read the whole audit log,
/// which is why it is not a rule of the state machine.
pub fn check_person_is_known(
    store: &impl Store,
    person: &Person,
) -> Result<Result<(), Rejection>, StoreError> {
    let domains = user_domains_from(store)?;
    if person.logins.is_empty() {
        let is_known = has_user_outside_audit_log(store, &person.user)?
            || any_audit_record(store, |record| person.is_subject(record, &domains))?;
        return Ok(if is_known { Ok(()) } else { Err(Rejection::NothingToErase) });
    }
    let mut unknown = person.logins.clone();
    any_audit_record(store, |record| {
        let reason = record.reason.as_ref().map_or("", Reason::text);
        unknown.retain(|login| {
            record.actor.as_ref() != Some(login)
                && !has_login_in_details(&record.details, login)
                && !has_login(reason, login)
        });
        unknown.is_empty()
    })?;
    Ok(unknown.pop_first().map_or(Ok(()), |login| Err(Rejection::UnknownLogin(login))))
}

/// Reads the audit log until `matches` is true for a record, and returns whether it was.
fn any_audit_record(
    store: &impl Store,
    mut matches: impl FnMut(&AuditRecord) -> bool,
) -> Result<bool, StoreError> {
    let mut read = 0;
    loop {
        let page = stored_audit_records_after(store, read, SCAN_RECORDS)?;
        let Some(last) = page.last() else { return Ok(false) };
        read = last.sequence;
        if page.iter().any(&mut matches) {
            return Ok(true);
        }
    }
}
