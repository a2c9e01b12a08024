//! Keys as they are sealed, for who seals them anew or tests whether they open.

use holdfast_core::domain::Actor;

use super::{after, codec, corrupt, denial_of, key_record, keys, owner, package};
use crate::records::{KeyRecord, KeyRef, SealedKey};
use crate::{Store, StoreError, Table};

/// At most `limit` key versions in the order of their table, with what they are sealed in; the first, or those after one.
///
/// # Errors
/// A local fault of the store; a package that is missing is one.
pub fn sealed_keys(
    store: &impl Store,
    after_key: Option<KeyRef>,
    limit: usize,
) -> Result<Vec<SealedKey>, StoreError> {
    let start = after_key.map(|at| after(&keys::key(at))).unwrap_or_default();
    let records = store.scan(Table::Keys, &[], &start, limit)?;
    let keys = records.iter().map(|(key, value)| {
        let key = codec::decode(key, value).map_err(corrupt(Table::Keys))?;
        with_package(store, key)
    });
    keys.collect()
}

/// The same of one key version.
///
/// # Errors
/// A local fault of the store; a package that is missing is one.
pub fn sealed_key(store: &impl Store, at: KeyRef) -> Result<Option<SealedKey>, StoreError> {
    let key = key_record(store, at.protector, at.version)?;
    key.map(|key| with_package(store, key)).transpose()
}

fn with_package(store: &impl Store, key: KeyRecord) -> Result<SealedKey, StoreError> {
    let KeyRef { protector, version } = key.at;
    let package = if key.has_package { package(store, protector, version)? } else { None };
    if key.has_package && package.is_none() {
        let what = format!("the package of key {} is missing", protector.prefix());
        return Err(StoreError::Corrupt { table: Table::Packages, what });
    }
    let (device, volume) = key.sealed_as();
    Ok(SealedKey {
        at: key.at,
        device,
        volume,
        protector_kind: key.protector_kind,
        sealed: key.sealed,
        package,
    })
}

/// Whether a key is one that opens its volume, as far as the servers know: the newest, or an imported one of a device that has escrowed none. A
/// denied device has none: it will never replace a bad one.
///
/// # Errors
/// A local fault of the store.
pub fn is_needed(store: &impl Store, at: KeyRef) -> Result<bool, StoreError> {
    let Some(key) = key_record(store, at.protector, at.version)? else { return Ok(false) };
    let device = owner(store, &key)?;
    let is_newest = key.is_newest(&device) || key.is_alone(&device);
    Ok(is_newest && denial_of(store, &Actor::Agent(device.id), None)?.is_none())
}
