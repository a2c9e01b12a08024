//! Self-service: which keys a user may obtain without the help desk.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_core::domain::{GroupName, User};

use super::ownership::{claimants, is_device_denied, restricting_groups};
use super::{
    SCAN_RECORDS, Source, device_from, installation_from, needs_approval, referenced_key,
    summary_of,
};
use crate::records::{Claim, KeyRecord};
use crate::{KeySummary, Store, StoreError};

/// Maximum number of installations whose keys self-service lists for one user account.
const MAX_INSTALLATIONS: usize = 100;
/// Maximum number of keys that self-service lists for one installation. Windows may ask for an
/// older key.
const MAX_KEYS: usize = 20;

/// Returns the keys that a person with these accounts may obtain through self-service: device by
/// device and volume by volume, the newest first. `excluded_groups` lists the groups that have no
/// self-service.
///
/// # Errors
/// Returns an error if the store cannot be read.
pub fn self_service_keys(
    store: &impl Store,
    accounts: &[User],
    excluded_groups: &[GroupName],
) -> Result<Vec<KeySummary>, StoreError> {
    let mut devices = BTreeSet::new();
    for account in accounts {
        let found = claimants(store, Claim::user(account), MAX_INSTALLATIONS)?;
        devices.extend(found.into_iter().map(|(device, _)| device));
    }
    let mut found = Vec::new();
    for id in devices {
        let Some(device) = device_from(store, id)? else { continue };
        // Counted for each installation, so that one cannot push another's keys off the list.
        let (mut listed, mut scanned) = (BTreeMap::<_, usize>::new(), 0);
        for volume in &device.volumes {
            let mut next = volume.key;
            while let Some(at) = next.filter(|_| scanned < SCAN_RECORDS) {
                let key = referenced_key(store, at)?;
                (next, scanned) = (key.previous, scanned + 1);
                let count = listed.entry(key.installation).or_default();
                if *count < MAX_KEYS
                    && self_service_account(store, &key, accounts, excluded_groups)?.is_some()
                {
                    *count += 1;
                    found.push(summary_of(store, &key, &device)?);
                }
            }
        }
    }
    Ok(found)
}

/// Returns the account that entitles a person to a key: one that the installation which escrowed
/// the key lists in its last report.
///
/// Returns `None` for an imported key, because only a device's own claims connect such a key to a
/// user. Also returns `None` if the device is denied, or the key is under dual control or in one of
/// the groups in `excluded_groups`.
pub(crate) fn self_service_account<'a>(
    source: &impl Source,
    key: &KeyRecord,
    accounts: &'a [User],
    excluded_groups: &[GroupName],
) -> Result<Option<&'a User>, StoreError> {
    let Some(id) = key.installation.filter(|_| !key.is_imported()) else { return Ok(None) };
    let Some(installation) = installation_from(source, key.device, id)? else { return Ok(None) };
    let is_user = |account: &&User| installation.users.iter().any(|user| user.is_same(account));
    let Some(user) = accounts.iter().find(is_user) else { return Ok(None) };
    let is_withheld =
        restricting_groups(source, key)?.iter().any(|group| excluded_groups.contains(group))
            || needs_approval(source, key)?
            || is_device_denied(source, key)?;
    Ok((!is_withheld).then_some(user))
}
