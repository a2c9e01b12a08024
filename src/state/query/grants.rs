//! Who is granted which roles.

use std::collections::BTreeSet;

use holdfast_core::domain::{Grants, OperatorName, Role};

use super::{SCAN_RECORDS, Source, after, codec, decoded, keys};
use crate::records::Grant;
use crate::{Store, StoreError, Table};

/// The roles of an operator.
///
/// # Errors
/// A local fault of the store.
pub fn roles_of(store: &impl Store, operator: &OperatorName) -> Result<BTreeSet<Role>, StoreError> {
    granted(store, operator).map(|grants| grants.roles())
}

/// What an operator is granted, and for which devices.
///
/// # Errors
/// A local fault of the store.
pub fn granted(store: &impl Store, operator: &OperatorName) -> Result<Grants, StoreError> {
    granted_from(store, operator)
}

pub(crate) fn granted_from(
    source: &impl Source,
    operator: &OperatorName,
) -> Result<Grants, StoreError> {
    let records = source.range(Table::Grants, &keys::grants_of(operator), &[], Role::ALL.len())?;
    let grants: Vec<Grant> = decoded(Table::Grants, &records)?;
    Ok(grants.into_iter().map(|grant| (grant.role, grant.reach)).collect())
}

/// At most `limit` grants in the order of their operators' names, then of their roles; the first, or those after one.
///
/// # Errors
/// A local fault of the store.
pub fn grants(
    store: &impl Store,
    after_grant: Option<(OperatorName, Role)>,
    limit: usize,
) -> Result<Vec<Grant>, StoreError> {
    let start = after_grant.map(|(operator, role)| after(&codec::grant_key(&operator, role)));
    let records = store.scan(Table::Grants, &[], start.as_deref().unwrap_or_default(), limit)?;
    decoded(Table::Grants, &records)
}

pub(crate) fn grants_from(source: &impl Source) -> Result<Vec<Grant>, StoreError> {
    let mut found = Vec::new();
    let mut from = Vec::new();
    loop {
        let records = source.range(Table::Grants, &[], &from, SCAN_RECORDS)?;
        found.extend(decoded::<Grant>(Table::Grants, &records)?);
        match records.last() {
            Some((key, _)) if records.len() == SCAN_RECORDS => from = after(key),
            _ => return Ok(found),
        }
    }
}
