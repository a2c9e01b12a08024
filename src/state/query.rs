//! Reads of the state, for use cases and reports. They see the last commit of the store that they are given, change
//! nothing, and ask nobody for permission: that is the affair of those who call them.

mod audit;
mod backups;
mod compliance;
mod controls;
mod denials;
mod enrolment;
mod export;
mod grants;
mod groups;
mod imports;
mod keyring;
mod own;
mod ownership;
mod sealed;
mod session;

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_core::domain::{
    DeviceId, KeyIdPrefix, KeyVersion, ProtectorId, Reach, Sealed, VolumeId,
};

use super::codec::{self, CodecError, TableValue};
use super::records::{Device, KeyRecord, KeyRef, StoredKey, Volume, keys};
use super::{KeySummary, Record, Store, StoreError, Table};

pub(super) use audit::forwarded_from;
pub use audit::{audit_records, first_audit_record_since, forwarded};
pub use backups::backups;
pub(super) use backups::backups_from;
pub use compliance::{
    Judged, compliance_policies, compliance_policy, exemption_of, exemptions, parsed_policy,
    totals, verdict,
};
pub(super) use compliance::{exemption_from, exemptions_from, policy_version_from};
pub(super) use controls::{
    all_approvals, approval_from, mass_recovery_from, pending_changes_from, policy_from,
};
pub use controls::{approval, approvals, disclosure_policy, mass_recovery, pending_changes};
pub(super) use denials::{agent_ca_withdrawn, denied_by};
pub use denials::{denial_of, denials};
pub(super) use enrolment::{
    agent_ca_count, agent_cas_from, enrolment_from, moves_from, token_from, tokens_from,
};
pub use enrolment::{agent_cas, enrolment, moves, token, tokens};
pub use export::{Exported, ExportedKey, exported};
pub use grants::{granted, grants, roles_of};
pub(super) use grants::{granted_from, grants_from};
pub(super) use groups::{assigned_groups_from, groups_from};
pub use groups::{devices_in, groups_of};
pub(super) use imports::{imports_from, summaries_of_imports};
pub use imports::{keys_at, reports_import};
pub(super) use keyring::keyring_from;
pub use keyring::{keyring, seal};
pub(super) use own::own_account;
pub use own::own_keys;
pub use ownership::covers_key;
pub(super) use ownership::{installation_from, is_in_scope, key_scope, needs_approval, summary_of};
pub use sealed::{is_needed, sealed_key, sealed_keys};
pub use session::session;
pub(super) use session::session_from;

/// Records that are read from the store at once.
pub(super) const SCAN_RECORDS: usize = 1000;

/// What a read goes to: a store, or a batch on top of one.
pub(super) trait Source {
    fn value(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError>;
    fn range(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<Record>, StoreError>;
}

impl<S: Store> Source for S {
    fn value(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.get(table, key)
    }

    fn range(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        self.scan(table, prefix, from, limit)
    }
}

/// A damaged record of `table`.
pub(super) fn corrupt(table: Table) -> impl Fn(CodecError) -> StoreError {
    move |error| {
        let what = std::error::Error::source(&error)
            .map_or_else(|| error.to_string(), |source| format!("{error}: {source}"));
        StoreError::Corrupt { table, what }
    }
}

/// What a record of `table` holds.
pub(super) fn record<T: TableValue>(
    source: &impl Source,
    table: Table,
    key: &[u8],
) -> Result<Option<T>, StoreError> {
    let value = source.value(table, key)?;
    value.map(|value| codec::decode(key, &value)).transpose().map_err(corrupt(table))
}

/// What these records of `table` hold.
pub(super) fn decoded<T: TableValue>(
    table: Table,
    records: &[Record],
) -> Result<Vec<T>, StoreError> {
    let values = records.iter().map(|(key, value)| codec::decode(key, value));
    values.collect::<Result<_, _>>().map_err(corrupt(table))
}

/// A device.
///
/// # Errors
/// A local fault of the store.
pub fn device(store: &impl Store, id: DeviceId) -> Result<Option<Device>, StoreError> {
    device_from(store, id)
}

/// A device from its record.
///
/// # Errors
/// If the record is damaged.
pub fn device_of(key: &[u8], value: &Bytes) -> Result<Device, StoreError> {
    codec::decode(key, value).map_err(corrupt(Table::Devices))
}

pub(super) fn device_from(
    source: &impl Source,
    id: DeviceId,
) -> Result<Option<Device>, StoreError> {
    record(source, Table::Devices, id.as_bytes())
}

/// At most `limit` devices in the order of their ids, beginning with `from` (or the first).
///
/// # Errors
/// A local fault of the store.
pub fn devices(
    store: &impl Store,
    from: Option<DeviceId>,
    limit: usize,
) -> Result<Vec<Device>, StoreError> {
    let start = from.as_ref().map_or(&[][..], |id| id.as_bytes());
    let records = store.scan(Table::Devices, &[], start, limit)?;
    decoded(Table::Devices, &records)
}

/// A key version with its sealed key; [`KeyVersion::NONE`] for the newest of this id.
///
/// # Errors
/// A local fault of the store.
pub fn key(
    store: &impl Store,
    protector: ProtectorId,
    version: KeyVersion,
) -> Result<Option<StoredKey>, StoreError> {
    let Some(key) = key_record(store, protector, version)? else {
        return Ok(None);
    };
    let device = owner(store, &key)?;
    Ok(Some(StoredKey {
        summary: summary_of(store, &key, &device)?,
        receipt: key.receipt(),
        request_id: key.request_id,
        previous: key.previous,
        sealed: key.sealed,
        users_at_escrow: key.users,
    }))
}

pub(super) fn key_record(
    source: &impl Source,
    protector: ProtectorId,
    version: KeyVersion,
) -> Result<Option<KeyRecord>, StoreError> {
    if version == KeyVersion::NONE {
        let newest = source.range(Table::Keys, protector.as_bytes(), &[], 1)?;
        Ok(decoded(Table::Keys, &newest)?.pop())
    } else {
        record(source, Table::Keys, &keys::key(KeyRef { protector, version }))
    }
}

/// The device of a key; a key without one is damage.
pub(super) fn owner(source: &impl Source, key: &KeyRecord) -> Result<Device, StoreError> {
    device_from(source, key.device)?.ok_or_else(|| StoreError::Corrupt {
        table: Table::Devices,
        what: format!("device {} of key {} is missing", key.device, key.at.protector.prefix()),
    })
}

/// A key package.
///
/// # Errors
/// A local fault of the store.
pub fn package(
    store: &impl Store,
    protector: ProtectorId,
    version: KeyVersion,
) -> Result<Option<Sealed>, StoreError> {
    record(store, Table::Packages, &keys::key(KeyRef { protector, version }))
}

/// Beginnings of key ids that there are within reach, and for which `prefix` may have been misheard.
///
/// # Errors
/// A local fault of the store.
pub fn sound_alike(
    store: &impl Store,
    prefix: KeyIdPrefix,
    reach: &Reach,
) -> Result<Vec<KeyIdPrefix>, StoreError> {
    let mut found = Vec::new();
    for other in prefix.misheard() {
        if !summaries_by_prefix(store, other.as_bytes(), 1, reach)?.0.is_empty() {
            found.push(other);
        }
    }
    Ok(found)
}

/// At most `limit` key versions of a device, of one volume or of all: volume by volume, the newest first, and then those from other systems
/// by their ids; from the first on, or from after `after_key`. Keys outside `scope` are omitted. Empty if there is no such device or volume.
///
/// # Errors
/// A local fault of the store.
pub fn key_history(
    store: &impl Store,
    device: DeviceId,
    volume: Option<VolumeId>,
    after_key: Option<KeyRef>,
    limit: usize,
    scope: &Reach,
) -> Result<Vec<KeySummary>, StoreError> {
    let Some(device) = device_from(store, device)? else {
        return Ok(Vec::new());
    };
    let last = match after_key {
        None => None,
        // A client names it: it may be made up, or another device's.
        Some(at) => match key_record(store, at.protector, at.version)? {
            Some(key) if key.device == device.id => Some(key),
            Some(_) | None => return Ok(Vec::new()),
        },
    };
    let imported = last.as_ref().filter(|last| last.at.version == KeyVersion::IMPORTED);
    let imported = imported.map(|last| last.at.protector);
    let is_before = |one: &&Volume| {
        imported.is_some() || last.as_ref().is_some_and(|last| last.volume != one.id)
    };
    let mut found = Vec::new();
    let volumes = device.volumes.iter().filter(|one| volume.is_none_or(|id| id == one.id));
    for one in volumes.skip_while(is_before) {
        let last = last.as_ref().filter(|last| last.volume == one.id);
        let mut next = last.map_or(one.key, |last| last.previous);
        while let Some(at) = next
            && found.len() < limit
        {
            let key = linked(store, at)?;
            next = key.previous;
            if is_in_scope(store, &key, scope)? {
                found.push(summary_of(store, &key, &device)?);
            }
        }
    }
    let wanted = |id| volume.is_none_or(|volume| volume == id);
    let left = limit.saturating_sub(found.len());
    found.extend(summaries_of_imports(store, &device, wanted, imported, left, scope)?);
    Ok(found)
}

/// A key that a volume or another key points to; a missing one is damage.
pub(super) fn linked(source: &impl Source, at: KeyRef) -> Result<KeyRecord, StoreError> {
    let key = if at.version == KeyVersion::NONE {
        None
    } else {
        key_record(source, at.protector, at.version)?
    };
    key.ok_or_else(|| StoreError::Corrupt {
        table: Table::Keys,
        what: format!("version {} of key {} is missing", at.version, at.protector.prefix()),
    })
}

/// Key versions within reach whose ids begin with `prefix`: by id, then newest first; at most `limit`, and whether there are
/// more. With a limited reach at most [`SCAN_RECORDS`] are looked at, so that there may be more than were seen.
pub(super) fn summaries_by_prefix(
    source: &impl Source,
    prefix: &[u8],
    limit: usize,
    reach: &Reach,
) -> Result<(Vec<KeySummary>, bool), StoreError> {
    let most = if reach.is_limited() { SCAN_RECORDS } else { limit };
    let mut records = source.range(Table::Keys, prefix, &[], most.saturating_add(1))?;
    let mut truncated = records.len() > most;
    records.truncate(most);
    let mut devices: BTreeMap<DeviceId, Device> = BTreeMap::new();
    let mut summaries = Vec::with_capacity(records.len().min(limit));
    for (key, value) in &records {
        let key: KeyRecord = codec::decode(key, value).map_err(corrupt(Table::Keys))?;
        if !is_in_scope(source, &key, reach)? {
            continue;
        }
        if summaries.len() >= limit {
            truncated = true;
            break;
        }
        let device = match devices.entry(key.device) {
            std::collections::btree_map::Entry::Occupied(known) => known.into_mut(),
            std::collections::btree_map::Entry::Vacant(new) => new.insert(owner(source, &key)?),
        };
        summaries.push(summary_of(source, &key, device)?);
    }
    Ok((summaries, truncated))
}

/// Key versions of some volumes of a device: by id, then newest first; at most `limit`, and whether there are more. What is
/// left out are the oldest: the newest key of every volume is taken first, then the one before it of every volume, and
/// so on.
pub(super) fn summaries_of_volumes(
    source: &impl Source,
    device: &Device,
    wanted: impl Fn(VolumeId) -> bool,
    limit: usize,
    scope: &Reach,
) -> Result<(Vec<KeySummary>, bool), StoreError> {
    let volumes = device.volumes.iter().filter(|volume| wanted(volume.id));
    let mut round: Vec<KeyRef> = volumes.filter_map(|volume| volume.key).collect();
    let mut summaries: Vec<KeySummary> = Vec::new();
    let mut truncated = false;
    while !round.is_empty() && !truncated {
        let mut next = Vec::with_capacity(round.len());
        for at in round {
            if summaries.len() >= limit {
                truncated = true;
                break;
            }
            let key = linked(source, at)?;
            next.extend(key.previous);
            if is_in_scope(source, &key, scope)? {
                summaries.push(summary_of(source, &key, device)?);
            }
        }
        round = next;
    }
    let left = limit.saturating_sub(summaries.len());
    let imported =
        summaries_of_imports(source, device, wanted, None, left.saturating_add(1), scope)?;
    truncated |= imported.len() > left;
    summaries.extend(imported.into_iter().take(left));
    summaries.sort_by_key(|key| (key.protector, std::cmp::Reverse(key.version)));
    Ok((summaries, truncated))
}

/// The first key after `key`.
pub(super) fn after(key: &[u8]) -> Vec<u8> {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next
}
