//! Queries of foreign keys: the recovery passwords that other tools have added to a device's volumes.
//!
//! They form one list for each device, apart from the versions of its volumes, and `key_record`
//! returns one only by its exact version. No rule about a volume's newest key can therefore see one.

use holdfast_core::domain::{DeviceScope, KeyVersion, VolumeId};

use super::{
    SCAN_RECORDS, Source, decode_records, is_in_scope, key_record, referenced_key, summary_of,
};
use crate::records::{Device, KeyRecord, KeyRef};
use crate::{KeySummary, StoreError, Table};

/// Returns the key that a caller with this scope requests. Without a version, that is the newest
/// key with the id or, if the caller can have none, the foreign copy that was stored first.
pub(crate) fn requested_key(
    source: &impl Source,
    at: KeyRef,
    scope: &DeviceScope,
) -> Result<Option<KeyRecord>, StoreError> {
    let key = key_record(source, at.protector, at.version)?;
    if at.version != KeyVersion::NONE
        || key.as_ref().map_or(Ok(false), |key| is_in_scope(source, key, scope))?
    {
        return Ok(key);
    }
    let records = source.range(Table::Keys, at.protector.as_bytes(), &[], SCAN_RECORDS)?;
    let mut copies: Vec<KeyRecord> = decode_records(Table::Keys, &records)?;
    copies.sort_by_key(|copy| copy.audit.sequence);
    for copy in copies {
        if copy.at.version.is_foreign() && is_in_scope(source, &copy, scope)? {
            return Ok(Some(copy));
        }
    }
    Ok(key)
}

/// Returns at most `limit` foreign keys of one volume of a device or of all, newest first, starting
/// at `next`.
pub(super) fn foreign_summaries(
    source: &impl Source,
    device: &Device,
    only: Option<VolumeId>,
    mut next: Option<KeyRef>,
    limit: usize,
    scope: &DeviceScope,
) -> Result<Vec<KeySummary>, StoreError> {
    let mut found = Vec::new();
    while let Some(at) = next.filter(|_| found.len() < limit) {
        let key = referenced_key(source, at)?;
        next = key.previous;
        if only.is_none_or(|id| id == key.volume) && is_in_scope(source, &key, scope)? {
            found.push(summary_of(source, &key, device)?);
        }
    }
    Ok(found)
}
