//! Queries of role grants.

use std::collections::BTreeSet;

use holdfast_core::domain::{Grants, OperatorName, Role};

use super::{SCAN_RECORDS, Source, codec, decode_records, key_successor, keys};
use crate::records::Grant;
use crate::{Store, StoreError, Table};

/// Returns the roles of an operator.
pub fn roles_of(store: &impl Store, operator: &OperatorName) -> Result<BTreeSet<Role>, StoreError> {
    granted(store, operator).map(|grants| grants.roles())
}

/// Returns an operator's roles with their scopes.
pub fn granted(store: &impl Store, operator: &OperatorName) -> Result<Grants, StoreError> {
    granted_from(store, operator)
}

pub(crate) fn granted_from(
    source: &impl Source,
    operator: &OperatorName,
) -> Result<Grants, StoreError> {
    let records = source.range(Table::Grants, &keys::grants_of(operator), &[], Role::ALL.len())?;
    let grants: Vec<Grant> = decode_records(Table::Grants, &records)?;
    Ok(grants.into_iter().map(|grant| (grant.role, grant.reach)).collect())
}

/// Returns at most `limit` grants, ordered by operator name and then by role, starting after
/// `after_grant` if given.
pub fn grants(
    store: &impl Store,
    after_grant: Option<(OperatorName, Role)>,
    limit: usize,
) -> Result<Vec<Grant>, StoreError> {
    let start =
        after_grant.map(|(operator, role)| key_successor(&codec::grant_key(&operator, role)));
    let records = store.scan(Table::Grants, &[], start.as_deref().unwrap_or_default(), limit)?;
    decode_records(Table::Grants, &records)
}

pub(crate) fn grants_from(source: &impl Source) -> Result<Vec<Grant>, StoreError> {
    let mut found = Vec::new();
    let mut from = Vec::new();
    loop {
        let records = source.range(Table::Grants, &[], &from, SCAN_RECORDS)?;
        found.extend(decode_records::<Grant>(Table::Grants, &records)?);
        match records.last() {
            Some((key, _)) if records.len() == SCAN_RECORDS => from = key_successor(key),
            _ => return Ok(found),
        }
    }
}
