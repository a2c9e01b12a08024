//! Self-service: which keys a user may obtain without the help desk.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    GroupName, KeyVersion, ProtectorId, Text, Timestamp, User, UserDomains,
};

use crate::query::escrow::ownership::{claimants, is_device_denied, users_under};
use crate::query::{
    BootLayout, DeviceCache, SCAN_RECORDS, Source, claims_from, device_from, imported_key_of,
    is_version_3, key_record, newest_key_record, referenced_key, related_to_users_of, restrictions,
    setting_from, summary_of, trusted_user_domains_from, users_and_removals, users_of_assigned_key,
};
use crate::records::{Claim, Device, DeviceUser, DeviceUsers, KeyRecord, KeyRef, RemovedUsers};
use crate::{Account, KeySummary, StateMeta, Store, StoreError};

/// Maximum number of devices whose keys self-service lists for one user account.
const MAX_DEVICES: usize = 100;
/// Maximum number of devices that are examined for one account name. The limit is high because a
/// technician has logged in on many devices that are not theirs.
const MAX_CANDIDATES: usize = 10_000;
/// Maximum number of keys that self-service lists for one device. Older keys are listed too,
/// because Windows may ask for one.
const MAX_KEYS: usize = 20;
/// A log index after that of every key, which asks whether a user is entitled to any key at all.
const ANY_KEY_INDEX: u64 = u64::MAX;

/// Returns the keys that a person with these accounts may obtain through self-service: device by
/// device and volume by volume, the newest first. `excluded_groups` lists the groups that have no
/// self-service, and `claim_domains` the domains in `self_service.claims`. `sid` is that of a login
/// with Active Directory.
pub fn self_service_keys(
    store: &impl Store,
    accounts: &[User],
    excluded_groups: &[GroupName],
    claim_domains: &[Text],
    sid: Option<&str>,
) -> Result<Vec<KeySummary>, StoreError> {
    let domains = trusted_user_domains_from(store, claim_domains)?;
    let mut devices = BTreeSet::new();
    let now = StateMeta::load(store)?.time;
    let user = SelfServiceUser { accounts, sid, excluded_groups, domains: &domains, now };

    for claim in accounts.iter().map(Claim::user).chain(sid.and_then(Claim::sid)) {
        let mut count = 0;
        for device in claimants(store, claim, MAX_CANDIDATES)? {
            if count == MAX_DEVICES {
                break;
            }

            let (claims, _) = users_and_removals(store, device)?;
            let has_assigned_key = claims.users.entries.iter().any(|entry| {
                !entry.assigned_keys.is_empty() && user.first_account(&[entry.account()]).is_some()
            });
            if has_assigned_key
                || user.entitled_account(store, &claims.users, ANY_KEY_INDEX)?.is_some()
            {
                devices.insert(device);
                count += 1;
            }
        }
    }

    let store = &DeviceCache::new(store);
    let mut summaries = Vec::new();
    for id in devices {
        let Some(device) = device_from(store, id)? else { continue };
        let mut listed_count = 0;
        let mut scanned_count = 0;

        // The list is cut off after `MAX_KEYS` keys, so the most useful volumes come first: those
        // that the boot needs, then the other present volumes, then the volumes that are gone.
        let mut volumes: Vec<_> = device.volumes.iter().collect();
        volumes.sort_by_key(|volume| {
            let order = volume.compliance.as_ref().map_or(0, |(report, _)| report.boot_order);
            let is_unused_at_boot = order == 0;
            (volume.gone, is_unused_at_boot, order)
        });

        for volume in volumes {
            let mut next = volume.key;
            while let Some(key_ref) = next
                && listed_count < MAX_KEYS
                && scanned_count < SCAN_RECORDS
            {
                let key = referenced_key(store, key_ref)?;
                next = key.previous;
                scanned_count += 1;

                let others = BootLayout::of(&key, &device).other_keys(store)?;
                if !user.obtainable(store, &key, &others)?.is_empty() {
                    listed_count += 1;
                    summaries.push(summary_of(store, &key, &device)?);
                }
            }
        }

        for key in user.assigned_keys(store, &device)?.iter().take(MAX_KEYS) {
            summaries.push(summary_of(store, key, &device)?);
        }
    }

    Ok(summaries)
}

/// A person who uses self-service, with the rules that apply.
pub(crate) struct SelfServiceUser<'a> {
    pub(crate) accounts: &'a [User],
    /// The SID of a login with Active Directory.
    pub(crate) sid: Option<&'a str>,
    /// The groups that have no self-service.
    pub(crate) excluded_groups: &'a [GroupName],
    pub(crate) domains: &'a UserDomains,
    pub(crate) now: Timestamp,
}

impl<'a> SelfServiceUser<'a> {
    /// Returns `requested` and those of `others` to which the person is entitled, each with the
    /// entitling account. The list is empty if the person is not entitled to `requested`, or if one
    /// of these keys is reserved for the help desk.
    pub(crate) fn obtainable(
        &self,
        source: &impl Source,
        requested: &KeyRecord,
        others: &[KeyRef],
    ) -> Result<Vec<(KeyRecord, &'a User)>, StoreError> {
        let Some(account) = self.find_entitling_account(source, requested)? else {
            return Ok(Vec::new());
        };

        let mut entitled_keys = vec![(requested.clone(), account)];
        for key_ref in others {
            if let Some(key) = key_record(source, key_ref.protector, key_ref.version)?
                && let Some(account) = self.find_entitling_account(source, &key)?
            {
                entitled_keys.push((key, account));
            }
        }

        for (key, _) in &entitled_keys {
            if is_withheld(source, key, self.excluded_groups)? {
                return Ok(Vec::new());
            }
        }
        Ok(entitled_keys)
    }

    /// Returns the imported keys of a device that the person may obtain, the newest first.
    fn assigned_keys(
        &self,
        source: &impl Source,
        device: &Device,
    ) -> Result<Vec<KeyRecord>, StoreError> {
        let entries = claims_from(source, device.id)?.users.entries;
        let ids: BTreeSet<ProtectorId> = entries
            .iter()
            .flat_map(|entry| &entry.assigned_keys)
            .map(|key| key.protector)
            .collect();

        let mut keys = Vec::new();
        for id in ids {
            let Some(key) = imported_key_of(source, device.id, id)? else { continue };
            let others = BootLayout::of(&key, device).other_keys(source)?;
            if !self.obtainable(source, &key, &others)?.is_empty() {
                keys.push(key);
            }
        }

        keys.sort_by_key(|key| std::cmp::Reverse(key.escrowed_at));
        Ok(keys)
    }

    /// Returns the key that the person means by an id. This is normally the newest version. The
    /// imported version is preferred if the person is entitled to it, and the newest version is
    /// either on another device or not theirs. Otherwise a device could hide an imported key by
    /// escrowing another key under the same id.
    pub(crate) fn requested_key(
        &self,
        source: &impl Source,
        id: ProtectorId,
    ) -> Result<Option<KeyRecord>, StoreError> {
        let Some(newest) = newest_key_record(source, id)? else { return Ok(None) };
        if let Some(imported) = key_record(source, id, KeyVersion::IMPORTED)?
            && self.find_entitling_account(source, &imported)?.is_some()
            && (newest.device != imported.device
                || self.find_entitling_account(source, &newest)?.is_none())
        {
            return Ok(Some(imported));
        }
        Ok(Some(newest))
    }

    /// Returns the account that entitles the person to a key. For an imported key, this is an
    /// account to which the key is assigned. For any other key, it is an account that has
    /// self-service on the device that escrowed the key. An account that was removed from any
    /// holder of the key does not count.
    fn find_entitling_account(
        &self,
        source: &impl Source,
        key: &KeyRecord,
    ) -> Result<Option<&'a User>, StoreError> {
        let (mut claims, removals) = if key.is_imported() {
            users_of_assigned_key(source, key)?
        } else {
            users_under(source, key.device, &related_to_users_of(source, key)?)?
        };
        if !is_version_3(source)?
            && let Some(index) = self.last_removal(&removals)
        {
            claims.users.remove_until(index);
        }

        if key.is_imported() {
            return Ok(self.first_account(&claims.users.accounts_with_key(key.at.protector)));
        }
        self.entitled_account(source, &claims.users, key.position.index)
    }

    /// Returns the log index of the last removal of a person who has logged in with Active Directory.
    ///
    /// After a renaming, only the login has both the SID and the new name. A reported user has no
    /// SID, and neither has a removal that was made while the directory was down.
    fn last_removal(&self, removals: &RemovedUsers) -> Option<u64> {
        let sid = self.sid?;
        let has_name = |user| {
            self.accounts.iter().any(|account| self.domains.may_be_same_person(user, account))
        };
        let own_removals = removals.entries.iter().filter(|removal| match removal.sid.as_str() {
            "" => has_name(&removal.user),
            removed => removed == sid,
        });
        own_removals.map(|removal| removal.index).max()
    }

    /// Returns the first of the person's accounts that `self_service.users` selects on a device, for
    /// a key that was escrowed at the log index `key_index`.
    fn entitled_account(
        &self,
        source: &impl Source,
        users: &DeviceUsers,
        key_index: u64,
    ) -> Result<Option<&'a User>, StoreError> {
        let selection = setting_from(source, "self_service.users")?;
        let admits_local_accounts = is_version_3(source)?;
        let entitled = users.with_self_service(selection, self.now).filter(|entry| {
            key_index > entry.keys_after_index
                && (admits_local_accounts || !entry.is_local_account())
        });
        Ok(self.first_account(&entitled.map(DeviceUser::account).collect::<Vec<_>>()))
    }

    /// Returns the first of the person's accounts that is one of these users of a device. A stored
    /// SID decides instead of the name, unless the login has none.
    fn first_account(&self, users: &[Account]) -> Option<&'a User> {
        self.accounts.iter().find(|account| {
            users.iter().any(|Account { user, sid }| match (sid.as_str(), self.sid) {
                (Account::NOBODY, _) => false,
                ("", _) | (_, None) => {
                    !user.is_display_name() && self.domains.is_same_person(account, user)
                }
                (stored, Some(own)) => stored == own,
            })
        })
    }
}

/// Returns true if the key's device is denied or shared, or the key is under a hold, under dual
/// control or in an excluded group.
pub(in crate::query) fn is_withheld(
    source: &impl Source,
    key: &KeyRecord,
    excluded_groups: &[GroupName],
) -> Result<bool, StoreError> {
    let restrictions = restrictions(source, key)?;

    // The assignee of an imported key may have been removed from a holder that was not examined.
    let may_lack_removals = key.is_imported() && restrictions.truncated;

    Ok(may_lack_removals
        || restrictions.blocks_self_service(source, excluded_groups)?
        || is_device_denied(source, key)?
        || source.device(key.device)?.is_some_and(|device| device.is_shared))
}
