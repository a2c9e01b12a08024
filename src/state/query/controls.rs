//! Queries of the disclosure controls.

pub(super) mod change_description;
pub(super) mod decisions;
pub(super) mod mode;
pub(super) mod restrictions;

use holdfast_core::domain::ApprovalId;

use super::{
    SCAN_RECORDS, Source, claims_from, decode_records, key_successor, keys, read_record,
    user_domains_from,
};
use crate::records::{Approval, MassRecovery, PendingChange, PolicyRecord};
use crate::{Store, StoreError, Table, UserChange};

/// Returns the current disclosure policy, or `None` before bootstrap.
pub fn disclosure_policy(store: &impl Store) -> Result<Option<PolicyRecord>, StoreError> {
    policy_from(store)
}

pub(crate) fn policy_from(source: &impl Source) -> Result<Option<PolicyRecord>, StoreError> {
    read_record(source, Table::Controls, keys::POLICY)
}

/// Returns the most recent mass recovery, whatever its status.
pub fn mass_recovery(store: &impl Store) -> Result<Option<MassRecovery>, StoreError> {
    mass_recovery_from(store)
}

pub(crate) fn mass_recovery_from(source: &impl Source) -> Result<Option<MassRecovery>, StoreError> {
    read_record(source, Table::Controls, keys::MASS_RECOVERY)
}

/// Returns an approval request by id.
pub fn approval(store: &impl Store, id: ApprovalId) -> Result<Option<Approval>, StoreError> {
    approval_from(store, id)
}

pub(crate) fn approval_from(
    source: &impl Source,
    id: ApprovalId,
) -> Result<Option<Approval>, StoreError> {
    read_record(source, Table::Approvals, &keys::approval(id))
}

/// Returns at most `limit` approval requests in id order, starting after `after_approval` if given.
pub fn approvals(
    store: &impl Store,
    after_approval: Option<ApprovalId>,
    limit: usize,
) -> Result<Vec<Approval>, StoreError> {
    approvals_from(store, after_approval, limit)
}

pub(crate) fn approvals_from(
    source: &impl Source,
    after_approval: Option<ApprovalId>,
    limit: usize,
) -> Result<Vec<Approval>, StoreError> {
    let start = after_approval.map(|id| key_successor(&keys::approval(id))).unwrap_or_default();
    let records = source.range(Table::Approvals, &[], &start, limit)?;
    decode_records(Table::Approvals, &records)
}

/// Returns all stored approval requests, of which there are at most
/// [`holdfast_core::domain::limits::MAX_APPROVALS`].
pub(crate) fn all_approvals(source: &impl Source) -> Result<Vec<Approval>, StoreError> {
    let mut approvals = Vec::new();
    let mut last = None;
    loop {
        let page = approvals_from(source, last, SCAN_RECORDS)?;
        let Some(newest) = page.last() else { return Ok(approvals) };
        last = Some(newest.id);
        approvals.extend(page);
    }
}

/// Returns at most `limit` pending changes whose numbers are above `after_id`, in ascending order.
pub fn pending_changes(
    store: &impl Store,
    after_id: u64,
    limit: usize,
) -> Result<Vec<PendingChange>, StoreError> {
    pending_changes_from(store, after_id, limit)
}

/// Returns true if the device has reported the user, in any spelling.
pub(super) fn is_reported(source: &impl Source, change: &UserChange) -> Result<bool, StoreError> {
    let domains = user_domains_from(source)?;
    let claims = claims_from(source, change.device)?;
    Ok(claims.users.entries.iter().any(|entry| {
        (entry.is_configured || entry.last_login.is_some())
            && (entry.user.is_same(&change.user)
                || domains.is_same_person(&change.user, &entry.user))
    }))
}

pub(crate) fn pending_changes_from(
    source: &impl Source,
    after_id: u64,
    limit: usize,
) -> Result<Vec<PendingChange>, StoreError> {
    let start = key_successor(&keys::pending_change(after_id));
    let records = source.range(Table::Controls, keys::CHANGE_PREFIX, &start, limit)?;
    decode_records(Table::Controls, &records)
}
