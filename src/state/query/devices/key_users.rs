//! The users of a key. Pages, searches, warnings and mail all read this answer.
//!
//! A record without an agent is only a name, and may have the keys of several people's machines. Its
//! users are therefore derived from its keys, and never the other way round.

use std::cmp::Reverse;

use holdfast_core::domain::{
    DeviceId, KeyVersion, ProtectorId, User, UserDomains, VolumeId, limits,
};

use crate::StoreError;
use crate::query::escrow::ownership::users_of_imported_key;
use crate::query::{
    Source, imports_from, is_cloned, is_version_3, key_record, setting_from, users_and_removals,
};
use crate::records::{
    Device, DeviceClaims, DeviceUser, KeyRecord, ListedUsers, RemovedUsers, is_label,
};

/// The users that are shown with a key.
pub(crate) struct KeyUsers {
    pub(crate) users: Vec<User>,
    /// Whether there are none, although the key's record has or had users.
    pub(crate) has_other_users: bool,
}

/// Returns the users of a key of `device`.
pub(crate) fn key_users(
    source: &impl Source,
    key: &KeyRecord,
    device: &Device,
) -> Result<KeyUsers, StoreError> {
    let of_device = if device.is_shared { &key.users } else { &device.users };
    let of_device = KeyUsers { users: of_device.clone(), has_other_users: false };
    if key.at.version != KeyVersion::IMPORTED || device.is_shared || is_version_3(source)? {
        return Ok(of_device);
    }

    let record = ImportedRecord::for_key(source, key, device)?;
    if device.has_agent() && record.claims.users.with_key(key.at.protector).next().is_none() {
        return Ok(of_device);
    }

    let users = record.users_of(key);
    let has_had_users = !record.claims.users.entries.is_empty()
        || record.keys.iter().any(|other| !other.users.is_empty());
    Ok(KeyUsers { has_other_users: users.is_empty() && has_had_users, users })
}

/// Returns the imported key with this id, if it is on the record `device`.
pub(crate) fn imported_key_of(
    source: &impl Source,
    device: DeviceId,
    id: ProtectorId,
) -> Result<Option<KeyRecord>, StoreError> {
    Ok(key_record(source, id, KeyVersion::IMPORTED)?.filter(|key| key.device == device))
}

/// A record's imported keys, with all that is known about their users.
pub(crate) struct ImportedRecord {
    pub(crate) device: Device,
    /// The keys, the newest first. There may be more if they exceed
    /// [`limits::MAX_COMPARED_IMPORTS`].
    pub(crate) keys: Vec<KeyRecord>,
    /// The volume ids of those keys that several machines have.
    cloned_volumes: Vec<VolumeId>,
    pub(crate) claims: DeviceClaims,
    pub(crate) removals: RemovedUsers,
    /// The setting `user.domains`.
    pub(crate) domains: UserDomains,
}

impl ImportedRecord {
    /// Reads a record with the removals that apply to all its keys; `None` if it is unknown.
    pub(crate) fn read(source: &impl Source, id: DeviceId) -> Result<Option<Self>, StoreError> {
        let Some(device) = source.device(id)? else { return Ok(None) };
        Self::new(source, &device, users_and_removals(source, id)?).map(Some)
    }

    /// Reads the record of a key, with the removals from all holders of that key.
    pub(in crate::query) fn for_key(
        source: &impl Source,
        key: &KeyRecord,
        device: &Device,
    ) -> Result<Self, StoreError> {
        Self::new(source, device, users_of_imported_key(source, key)?)
    }

    fn new(
        source: &impl Source,
        device: &Device,
        (claims, removals): (DeviceClaims, RemovedUsers),
    ) -> Result<Self, StoreError> {
        let mut keys = Vec::new();
        let mut cloned_volumes = Vec::new();
        for id in imports_from(source, device.id, None, limits::MAX_COMPARED_IMPORTS + 1)? {
            let Some(key) = imported_key_of(source, device.id, id)? else { continue };
            if let Some(volume) = key.source_volume
                && is_cloned(source, volume.id)?
            {
                cloned_volumes.push(volume.id);
            }
            keys.push(key);
        }
        keys.sort_by_key(|key| Reverse(key.escrowed_at));

        let domains = setting_from(source, "user.domains")?;
        Ok(Self { device: device.clone(), keys, cloned_volumes, claims, removals, domains })
    }

    /// Returns the volume that a key's source states, unless several machines have that id.
    pub(super) fn stated_volume(&self, key: &KeyRecord) -> Option<VolumeId> {
        key.source_volume.map(|volume| volume.id).filter(|id| !self.cloned_volumes.contains(id))
    }

    /// Returns true if two keys certainly open the same volume. A drive letter does not show that,
    /// because it survives a re-imaging.
    pub(super) fn is_same_volume(&self, key: &KeyRecord, other: &KeyRecord) -> bool {
        let volume = self.stated_volume(key).filter(|id| !is_label(*id));
        key.at == other.at || (volume.is_some() && volume == self.stated_volume(other))
    }

    /// Returns the users of one of the record's keys, from the first of these that has any: the
    /// key's assignments, those of its volume, those of the record, and the key's source.
    pub(crate) fn users_of(&self, key: &KeyRecord) -> Vec<User> {
        let entries = &self.claims.users.entries;
        let select = |is_user: &dyn Fn(&DeviceUser) -> bool| -> Vec<User> {
            entries.iter().filter(|entry| is_user(entry)).map(|entry| entry.user.clone()).collect()
        };
        let siblings: Vec<_> =
            self.keys.iter().filter(|other| self.is_same_volume(key, other)).collect();

        let of_key = select(&|entry| entry.has_key(key.at.protector));
        let of_volume =
            select(&|entry| siblings.iter().any(|other| entry.has_key(other.at.protector)));
        let of_record = select(&|entry| entry.is_assigned() && !self.may_be_next_machine(key));

        let mut sources = [key].into_iter().chain(siblings).map(|stored| &stored.users);
        let mut imported = sources.find(|users| !users.is_empty()).cloned().unwrap_or_default();
        imported.retain(|user| !self.is_former_user(user));

        let candidates = [of_key, of_volume, of_record, imported];
        candidates.into_iter().find(|users| !users.is_empty()).unwrap_or_default()
    }

    /// Returns true if a key is newer than the loss or the retirement of the record.
    pub(super) fn may_be_next_machine(&self, key: &KeyRecord) -> bool {
        let end = self.device.lost.as_ref().or(self.device.retired.as_ref());
        end.is_some_and(|mark| key.escrowed_at > mark.at)
    }

    pub(in crate::query) fn is_former_user(&self, user: &User) -> bool {
        let has_ended =
            self.claims.users.entries.iter().any(|entry| {
                entry.is_former() && self.domains.may_be_same_person(&entry.user, user)
            });
        has_ended || self.removals.index_of(user, &self.domains).is_some()
    }

    /// Returns the users of all keys. The main users are those of the newest key that has any.
    pub(crate) fn listed_users(&self) -> ListedUsers {
        let mut users: Vec<User> = Vec::new();
        let mut main_count = 0;
        for key in &self.keys {
            for user in self.users_of(key) {
                let is_new =
                    users.iter().all(|other| !self.domains.may_be_same_person(other, &user));
                if is_new && users.len() < limits::MAX_DEVICE_USERS {
                    users.push(user);
                }
            }
            if main_count == 0 {
                main_count = users.len();
            }
        }

        let occasional_count = u32::try_from(users.len() - main_count).unwrap_or(u32::MAX);
        ListedUsers { users, occasional_count }
    }
}
