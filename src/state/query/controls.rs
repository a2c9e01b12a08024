//! Reads of the limits on disclosures.

use holdfast_core::domain::ApprovalId;

use super::{SCAN_RECORDS, Source, after, decoded, keys, record};
use crate::records::{Approval, MassRecovery, PendingChange, PolicyRecord};
use crate::{Store, StoreError, Table};

/// The policy in force; `None` before the bootstrap.
///
/// # Errors
/// A local fault of the store.
pub fn disclosure_policy(store: &impl Store) -> Result<Option<PolicyRecord>, StoreError> {
    policy_from(store)
}

pub(crate) fn policy_from(source: &impl Source) -> Result<Option<PolicyRecord>, StoreError> {
    record(source, Table::Controls, keys::POLICY)
}

/// The mass recovery that was proposed last, whatever became of it.
///
/// # Errors
/// A local fault of the store.
pub fn mass_recovery(store: &impl Store) -> Result<Option<MassRecovery>, StoreError> {
    mass_recovery_from(store)
}

pub(crate) fn mass_recovery_from(source: &impl Source) -> Result<Option<MassRecovery>, StoreError> {
    record(source, Table::Controls, keys::MASS_RECOVERY)
}

/// A request for approval.
///
/// # Errors
/// A local fault of the store.
pub fn approval(store: &impl Store, id: ApprovalId) -> Result<Option<Approval>, StoreError> {
    approval_from(store, id)
}

pub(crate) fn approval_from(
    source: &impl Source,
    id: ApprovalId,
) -> Result<Option<Approval>, StoreError> {
    record(source, Table::Approvals, &keys::approval(id))
}

/// At most `limit` requests for approval in the order of their numbers; the first, or those after one.
///
/// # Errors
/// A local fault of the store.
pub fn approvals(
    store: &impl Store,
    after_approval: Option<ApprovalId>,
    limit: usize,
) -> Result<Vec<Approval>, StoreError> {
    approvals_from(store, after_approval, limit)
}

pub fn approvals_from(
    source: &impl Source,
    after_approval: Option<ApprovalId>,
    limit: usize,
) -> Result<Vec<Approval>, StoreError> {
    let start = after_approval.map(|id| after(&keys::approval(id)));
    let start = start.as_deref().unwrap_or_default();
    let records = source.range(Table::Approvals, &[], start, limit)?;
    decoded(Table::Approvals, &records)
}

/// All that are kept; there are never more than [`holdfast_core::domain::limits::APPROVALS`].
pub(crate) fn all_approvals(source: &impl Source) -> Result<Vec<Approval>, StoreError> {
    let (mut all, mut last) = (Vec::new(), None);
    loop {
        let page = approvals_from(source, last, SCAN_RECORDS)?;
        let Some(newest) = page.last() else { return Ok(all) };
        last = Some(newest.id);
        all.extend(page);
    }
}

/// Returns at most `limit` pending changes whose numbers are above `after_id`, in ascending order.
/// That is also the order in which they become due.
///
/// # Errors
/// A local fault of the store.
pub fn pending_changes(
    store: &impl Store,
    after_id: u64,
    limit: usize,
) -> Result<Vec<PendingChange>, StoreError> {
    pending_changes_from(store, after_id, limit)
}

pub(crate) fn pending_changes_from(
    source: &impl Source,
    after_id: u64,
    limit: usize,
) -> Result<Vec<PendingChange>, StoreError> {
    let start = after(&keys::pending_change(after_id));
    decoded(Table::Controls, &source.range(Table::Controls, keys::CHANGE_PREFIX, &start, limit)?)
}
