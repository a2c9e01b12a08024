//! Self-service: which keys a user may obtain without the help desk.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_core::domain::{DeviceId, GroupName, Text, Timestamp, User, UserDomains};

use super::ownership::{claimants, is_device_denied, is_installation_forgotten};
use super::{
    SCAN_RECORDS, Source, device_from, installation_records, needs_approval, referenced_key,
    restrictions, setting_from, summary_of, trusted_user_domains_from,
};
use crate::records::{Claim, Installation, InstallationId, KeyRecord};
use crate::{KeySummary, StateMeta, Store, StoreError};

/// Maximum number of installations whose keys self-service lists for one user account.
const MAX_INSTALLATIONS: usize = 100;
/// Maximum number of installations that are examined for one account name. A technician has logged
/// in on many devices that are not theirs.
const MAX_CANDIDATES: usize = 10_000;
/// Maximum number of keys that self-service lists for one installation. Windows may ask for an
/// older key.
const MAX_KEYS: usize = 20;

/// Returns the keys that a person with these accounts may obtain through self-service: device by
/// device and volume by volume, the newest first. `excluded_groups` lists the groups that have no
/// self-service, and `claim_domains` the domains in `self_service.claims`.
pub fn self_service_keys(
    store: &impl Store,
    accounts: &[User],
    excluded_groups: &[GroupName],
    claim_domains: &[Text],
) -> Result<Vec<KeySummary>, StoreError> {
    let domains = trusted_user_domains_from(store, claim_domains)?;
    let (mut devices, now) = (BTreeSet::new(), StateMeta::load(store)?.time);
    for account in accounts {
        let (only, mut count) = (std::slice::from_ref(account), 0);
        for (device, id) in claimants(store, Claim::user(account), MAX_CANDIDATES)? {
            if count < MAX_INSTALLATIONS
                && entitled_account(store, (device, id), u64::MAX, only, &domains, now)?.is_some()
            {
                devices.insert(device);
                count += 1;
            }
        }
    }
    let mut found = Vec::new();
    for id in devices {
        let Some(device) = device_from(store, id)? else { continue };
        // Counted for each installation, so that one cannot push another's keys off the list.
        let (mut listed, mut scanned) = (BTreeMap::<_, usize>::new(), 0);
        // The keys of gone volumes come last, so that they are the first to be left out.
        let (gone, present): (Vec<_>, Vec<_>) = device.volumes.iter().partition(|one| one.gone);
        for volume in present.into_iter().chain(gone) {
            let mut next = volume.key;
            while let Some(at) = next.filter(|_| scanned < SCAN_RECORDS) {
                let key = referenced_key(store, at)?;
                (next, scanned) = (key.previous, scanned + 1);
                let count = listed.entry(key.installation).or_default();
                if *count < MAX_KEYS
                    && self_service_account(store, &key, accounts, excluded_groups, &domains, now)?
                        .is_some()
                {
                    *count += 1;
                    found.push(summary_of(store, &key, &device)?);
                }
            }
        }
    }
    Ok(found)
}

/// Returns the account that entitles a person to a key: one that has self-service on the
/// installation which escrowed the key.
///
/// Returns `None` for an imported key, because only a device's own claims connect such a key to a
/// user. Also returns `None` if the device is denied, or the key is under dual control or in one of
/// the groups in `excluded_groups`.
pub(crate) fn self_service_account<'a>(
    source: &impl Source,
    key: &KeyRecord,
    accounts: &'a [User],
    excluded_groups: &[GroupName],
    domains: &UserDomains,
    now: Timestamp,
) -> Result<Option<&'a User>, StoreError> {
    let Some(id) = key.installation.filter(|_| !key.is_imported()) else { return Ok(None) };
    let (owner, index) = ((key.device, id), key.position.index);
    let Some(user) = entitled_account(source, owner, index, accounts, domains, now)? else {
        return Ok(None);
    };
    let restrictions = restrictions(source, key)?;
    let is_withheld = restrictions.excludes_self_service(excluded_groups)
        || restrictions.hold.is_some()
        || needs_approval(source, &restrictions)?
        || is_device_denied(source, key)?
        || is_installation_forgotten(source, key)?;
    Ok((!is_withheld).then_some(user))
}

/// Returns the first of the accounts that `self_service.users` selects on an installation, for a
/// key that was escrowed at the log index `key_index`.
fn entitled_account<'a>(
    source: &impl Source,
    (device, id): (DeviceId, InstallationId),
    key_index: u64,
    accounts: &'a [User],
    domains: &UserDomains,
    now: Timestamp,
) -> Result<Option<&'a User>, StoreError> {
    let records = installation_records(source, device, id)?;
    let who = setting_from(source, "self_service.users")?;
    let is_entitled = |account: &User, installation: &Installation| {
        installation.users.with_self_service(who, now).any(|entry| {
            key_index > entry.keys_after_index && domains.is_same_person(account, &entry.user)
        })
    };
    // A user whom the installation has lost under a later id has lost its earlier keys too.
    Ok(accounts.iter().find(|account| {
        !records.is_empty() && records.iter().all(|(_, record)| is_entitled(account, record))
    }))
}
