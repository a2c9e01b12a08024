//! Queries of key ciphertexts, for re-encryption and for checking that keys can be decrypted.

use holdfast_core::domain::Actor;

use crate::query::{
    codec, corruption_error, denial_of, device_of_key, key_record, key_successor, keys,
    missing_record_error, package,
};
use crate::records::{KeyRecord, KeyRef, SealedKey};
use crate::{Store, StoreError, Table};

/// Returns at most `limit` key versions with their ciphertexts in table order, starting after
/// `after_key` if given.
pub fn sealed_keys(
    store: &impl Store,
    after_key: Option<KeyRef>,
    limit: usize,
) -> Result<Vec<SealedKey>, StoreError> {
    let start = after_key.map(|key_ref| key_successor(&keys::key(key_ref))).unwrap_or_default();
    let records = store.scan(Table::Keys, &[], &start, limit)?;

    records
        .iter()
        .map(|(key, value)| {
            let key = codec::decode(key, value).map_err(corruption_error(Table::Keys))?;
            load_sealed_key(store, key)
        })
        .collect()
}

/// Returns one key version with its ciphertexts.
pub fn sealed_key(store: &impl Store, key_ref: KeyRef) -> Result<Option<SealedKey>, StoreError> {
    let key = key_record(store, key_ref.protector, key_ref.version)?;
    key.map(|key| load_sealed_key(store, key)).transpose()
}

fn load_sealed_key(store: &impl Store, key: KeyRecord) -> Result<SealedKey, StoreError> {
    let KeyRef { protector, version } = key.at;
    let package = if key.has_package { package(store, protector, version)? } else { None };
    if key.has_package && package.is_none() {
        let problem = format!("the package of key {} is missing", protector.prefix());
        return Err(missing_record_error(store, protector, Table::Packages, problem));
    }

    let (device, volume) = key.encrypted_for();
    Ok(SealedKey {
        at: key.at,
        device,
        volume,
        protector_kind: key.protector_kind,
        sealed: key.sealed,
        package,
        received_digest: key.sealed_digest,
    })
}

/// Returns true if, as far as the servers know, the key currently unlocks its volume. Returns
/// false for a denied device, which will never replace a bad key.
pub fn is_needed(store: &impl Store, key_ref: KeyRef) -> Result<bool, StoreError> {
    let Some(key) = key_record(store, key_ref.protector, key_ref.version)? else {
        return Ok(false);
    };
    let device = device_of_key(store, &key)?;
    let is_current = crate::query::condition_of(store, &key, &device)?.status.is_current();
    Ok(is_current && denial_of(store, &Actor::Agent(device.id), None)?.is_none())
}
