//! What a device claims about itself, and the index by which such claims are found.

use std::collections::BTreeSet;

use holdfast_core::domain::limits::MAX_KEPT_CLAIMS;
use holdfast_core::domain::{DeviceId, ProtectorId, RequestId, Text, User, VolumeId, lower_case};
use sha2::{Digest as _, Sha256};

use super::users::DeviceUsers;
use super::{KeyRef, keys};

/// The users of a device and its other indexed claims. They are stored apart from the device's
/// record, which every check-in rewrites.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeviceClaims {
    pub(crate) host_name: Text,
    /// The users that the device reported, and that administrators assigned.
    pub(crate) users: DeviceUsers,
    /// The ids of the recovery keys that the device reported on its volumes, including keys
    /// that it did not escrow.
    pub(crate) recovery_keys: BTreeSet<ProtectorId>,
    /// The imported keys of other records that a source lists under this record too. Unlike a
    /// report, such a listing counts only with the key's password.
    pub(crate) listed_keys: BTreeSet<ProtectorId>,
    /// The index entries that no report removes: the host names and key ids of earlier reports, the
    /// claims that an administrator has ended, and the origins of the record's imported keys.
    pub(crate) kept_claims: BTreeSet<Claim>,
    /// How many of the kept claims come from reports. Only these count towards the limit, so that
    /// nobody else can stop a device's claims from being kept.
    pub(crate) reported_claim_count: u32,
    /// The last change of unlock methods that the device reported.
    pub(crate) last_unlock_change: Option<LastUnlockChange>,
}

/// The last change of unlock methods that a device reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LastUnlockChange {
    /// The id of the request. A device may repeat it after weeks offline, when the table of
    /// remembered requests has long forgotten it.
    pub(crate) request: RequestId,
    /// The day of the report, counted from the Unix epoch. It is only compared for equality, so a
    /// clock that was wrong needs no correction.
    pub(crate) day: u64,
    /// The number of changes of which the users were notified on that day.
    pub(crate) notifications: u32,
}

impl DeviceClaims {
    /// Returns this device's entries in the claims index: one for each user, recovery key id
    /// and host name that it reported.
    pub(crate) fn claims(&self) -> BTreeSet<Claim> {
        let users = self.users.entries.iter().map(|entry| Claim::user(&entry.user));
        let keys = self.recovery_keys.iter().copied().map(Claim::key);
        let kept_claims = self.kept_claims.iter().copied();

        let sids = self.users.entries.iter().filter_map(|entry| Claim::sid(entry.sid.as_str()));
        let waiting = self.users.waiting_as_of.map(|_| Claim::awaits_assignment());

        let name = Claim::host_name(&self.host_name);
        users.chain(sids).chain(waiting).chain(keys).chain(name).chain(kept_claims).collect()
    }

    /// Returns true until reports have added [`MAX_KEPT_CLAIMS`] claims to the kept ones.
    pub(crate) fn can_keep_reported(&self) -> bool {
        (self.reported_claim_count as usize) < MAX_KEPT_CLAIMS
    }

    /// Keeps a claim of an earlier report, unless the limit is reached.
    pub(crate) fn keep_reported(&mut self, claim: Claim) {
        if self.can_keep_reported() && self.kept_claims.insert(claim) {
            self.reported_claim_count += 1;
        }
    }
}

/// A hash of a user, host name or recovery key id that a device reports, used as an index
/// key. Any device can claim anything, so claims are used to find records and to restrict access,
/// and never to grant it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Claim(pub(crate) [u8; 16]);

impl Claim {
    /// Returns the index hash under which devices that have this user are found. It ignores
    /// case as [`User::is_same`] does. It also ignores the domain, so that the index does not
    /// depend on the setting `user.domains`.
    pub(crate) fn user(user: &User) -> Self {
        Self::new(b"user", user.name().to_ascii_lowercase().as_bytes())
    }

    /// Returns the index hash of the devices to which this account is assigned; `None` for an empty
    /// SID.
    pub(crate) fn sid(sid: &str) -> Option<Self> {
        (!sid.is_empty()).then(|| Self::new(b"sid ", sid.as_bytes()))
    }

    /// Returns the index hash of the devices with a listed user who waits for a confirmation.
    pub(crate) fn awaits_assignment() -> Self {
        Self::new(b"wait", &[])
    }

    /// Returns the index hash under which devices that report this host name are found,
    /// ignoring its domain and case; `None` for an empty name.
    pub(crate) fn host_name(name: &Text) -> Option<Self> {
        let short = name.as_str().split('.').next().filter(|short| !short.is_empty())?;
        Some(Self::new(b"host", lower_case(short).as_bytes()))
    }

    /// Returns the index hash under which devices that report a recovery key with this id are
    /// found. It starts with the id's first eight digits, so that a search by prefix finds it too.
    pub(crate) fn key(id: ProtectorId) -> Self {
        let mut claim = Self::new(b"key ", id.as_bytes());
        for (byte, digits) in claim.0.iter_mut().zip(id.prefix().as_bytes()) {
            *byte = *digits;
        }
        claim
    }

    /// Returns the index hash of the devices whose claims to a key an administrator has ended. The
    /// hash covers only one stored copy of the key, and not its id, because an importer can add a
    /// copy of any id to any record.
    pub(crate) fn ended(key_ref: KeyRef) -> Self {
        Self::new(b"end ", &keys::key(key_ref))
    }

    /// Returns the index hash of the records from which the reuse of a name has moved a disclosed
    /// key. It keeps the key in their evidence and, unlike [`Self::ended`], ends no other connection.
    pub(crate) fn moved_away(key_ref: KeyRef) -> Self {
        Self::new(b"left", &keys::key(key_ref))
    }

    /// Returns the index hash of the imported records that, according to an administrator, do not
    /// describe the disks of `device`.
    pub(crate) fn unrelated_to(device: DeviceId) -> Self {
        Self::new(b"not ", device.as_bytes())
    }

    /// Returns the index hash of the records that, according to an administrator, have only their
    /// name in common with the imported record `record`.
    pub(crate) fn mere_namesake_of(record: DeviceId) -> Self {
        Self::new(b"twin", record.as_bytes())
    }

    /// Returns the index hash of the devices that have claimed the ids of too many other records.
    pub(crate) fn beyond_limit() -> Self {
        Self::new(b"many", &[])
    }

    /// Returns the index hash of the devices that made this claim before they exceeded the limit.
    pub(crate) fn within_limit(self) -> Self {
        Self::new(b"few ", &self.0)
    }

    /// Returns the index hash of the devices whose claims beyond the limit nobody has ended.
    pub(crate) fn awaits_review() -> Self {
        Self::new(b"todo", &[])
    }

    /// Returns the index hash of the lost devices that have called the servers since their loss.
    pub(crate) fn called_while_lost() -> Self {
        Self::new(b"call", &[])
    }

    /// Returns the index hash of the devices whose first reports a restore has lost.
    pub(crate) fn lost_reports() -> Self {
        Self::new(b"lost", &[])
    }

    /// Returns the index hash of the records that have an imported key which was moved from
    /// `device`.
    pub(crate) fn import_of_device(device: DeviceId) -> Self {
        Self::new(b"from", device.as_bytes())
    }

    /// Returns the index hash of the records that have an imported key which has or had this host
    /// name; `None` for an empty name.
    pub(crate) fn import_of_name(name: &Text) -> Option<Self> {
        Self::host_name(name).map(Self::import_of_claimed_name)
    }

    /// Returns [`Self::import_of_name`] for the host name that this claim stands for. If this is
    /// not the claim of a host name, the result matches no record.
    pub(crate) fn import_of_claimed_name(self) -> Self {
        Self::new(b"name", &self.0)
    }

    /// Returns the index hash of the records that have an imported key of this volume.
    pub(crate) fn import_of_volume(volume: VolumeId) -> Self {
        Self::new(b"disk", volume.as_bytes())
    }

    /// Returns the index hash under which a search finds the devices that have this host name or
    /// serial number. It ignores case, and everything from the first dot on.
    pub(crate) fn search(text: &str) -> Self {
        let first_label = text.split_once('.').map_or(text, |(first, _)| first);
        Self::new(b"find", lower_case(first_label).as_bytes())
    }

    fn new(kind: &[u8; 4], value: &[u8]) -> Self {
        let hash = Sha256::new().chain_update(kind).chain_update(value).finalize();
        let mut bytes = [0; 16];
        for (byte, hash_byte) in bytes.iter_mut().zip(hash) {
            *byte = hash_byte;
        }
        Self(bytes)
    }
}
