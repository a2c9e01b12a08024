//! What is kept of a device in memory.

use std::borrow::Cow;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Deref;

use holdfast_core::domain::{
    Codes, ComplianceStatus, DAY_MS, DeviceFacts, DeviceId, EncryptionState, Exemption, KeyVersion,
    Timestamp, User, Verdict,
};

use super::pool::{Pool, Traits};
use super::selection::{Mark, Place};
use crate::{Device, KeyRef, Store, StoreError, Volume, query};

/// A device.
#[derive(Debug, Clone, Copy)]
pub(super) struct Row {
    pub(super) id: DeviceId,
    pub(super) first_seen: Timestamp,
    pub(super) last_contact: Timestamp,
    /// Number of the set of groups that it is in.
    pub(super) groups: u32,
    /// Number of its text in the pool: its name, and then its users, a line each.
    pub(super) text: u32,
    /// Number of its traits there.
    pub(super) traits: u32,
    /// Whether a key was disclosed, or is to be replaced for another reason.
    pub(super) rotation_due: bool,
    /// Whether a volume is encrypted without a key here.
    pub(super) keyless: bool,
    /// Whether it is another device by now, and in no report.
    pub(super) joined: bool,
    pub(super) exemption: Exemption,
    pub(super) status: ComplianceStatus,
    pub(super) codes: Codes,
}

impl Row {
    /// Of a device that has said nothing yet.
    #[cfg(test)]
    pub(super) fn empty(id: DeviceId) -> Self {
        Self {
            id,
            first_seen: Timestamp::default(),
            last_contact: Timestamp::default(),
            groups: 0,
            text: 0,
            traits: 0,
            rotation_due: false,
            keyless: false,
            joined: false,
            exemption: Exemption::None,
            status: ComplianceStatus::Unknown,
            codes: Codes::default(),
        }
    }

    /// The row of a device that nobody has judged, without what is in the pool.
    pub(super) fn of(device: &Device, groups: u32, keyless: bool) -> Self {
        Self {
            id: device.id,
            first_seen: device.first_seen,
            last_contact: device.last_contact,
            groups,
            text: 0,
            traits: 0,
            rotation_due: device.volumes.iter().any(|volume| volume.rotation_due),
            keyless,
            joined: device.joined.is_some(),
            exemption: Exemption::None,
            status: ComplianceStatus::Unknown,
            codes: Codes::default(),
        }
    }

    /// For how many days it has not called; a device whose keys were imported has not called since.
    pub(super) fn silent_days(&self, now: Timestamp) -> u64 {
        let since = self.last_contact.max(self.first_seen);
        now.as_millis().saturating_sub(since.as_millis()) / DAY_MS
    }

    pub(super) const fn place(&self) -> Place {
        (self.id, self.last_contact, self.status)
    }

    pub(super) const fn verdict(&self) -> Verdict {
        Verdict { status: self.status, codes: self.codes }
    }
}

/// The text of a device's row.
pub(super) fn text_of(device: &Device) -> String {
    let users = device.users.iter().map(|user| format!("\n{}", written(user)));
    std::iter::once(device.host_name.to_string()).chain(users).collect()
}

pub(super) fn traits_of(device: &Device) -> Traits {
    Traits {
        operating_system: device.operating_system.clone(),
        manufacturer: device.manufacturer.clone(),
        model: device.model.clone(),
        is_portable: device.is_portable,
        has_tpm: device.has_tpm,
        drives: device.drives(),
    }
}

/// A row, and what it says.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry<'a> {
    pub(super) row: &'a Row,
    pub(super) pool: &'a Pool,
}

impl Deref for Entry<'_> {
    type Target = Row;

    fn deref(&self) -> &Row {
        self.row
    }
}

impl<'a> Entry<'a> {
    /// Its name, and its users a line each.
    fn texts(self) -> (&'a str, &'a str) {
        let text = self.pool.text(self.row.text);
        let end = memchr::memchr(b'\n', text.as_bytes()).unwrap_or(text.len());
        (text.get(..end).unwrap_or_default(), text.get(end + 1..).unwrap_or_default())
    }

    pub(super) fn host_name(self) -> &'a str {
        self.texts().0
    }

    /// Its users as a person writes them.
    pub(super) fn users(self) -> impl Iterator<Item = &'a str> {
        self.texts().1.lines()
    }

    /// The same with commas between them.
    pub(super) fn users_in_words(self) -> Cow<'a, str> {
        let (_, users) = self.texts();
        if users.contains('\n') { users.replace('\n', ", ").into() } else { users.into() }
    }

    pub(super) fn traits(self) -> Option<&'a Traits> {
        self.pool.traits(self.row.traits)
    }

    /// The domain of its name, or else of its first user.
    pub(super) fn domain(self) -> &'a str {
        let of_name = self.host_name().split_once('.').map(|(_, domain)| domain);
        let of_user = || self.users().next()?.split_once('\\').map(|(domain, _)| domain);
        of_name.or_else(of_user).unwrap_or_default()
    }

    pub(super) fn uses(self, wanted: &str) -> bool {
        let is_it = |user: &str| {
            user.eq_ignore_ascii_case(wanted) || name(user).eq_ignore_ascii_case(wanted)
        };
        self.users().any(is_it)
    }

    /// Where it is in any order.
    pub(super) fn mark(self) -> Mark {
        let Row { id, last_contact, status, .. } = *self.row;
        Mark { id, last_contact, status, host_name: self.host_name().to_owned() }
    }

    pub(super) fn facts(self) -> DeviceFacts<'a> {
        let Row { first_seen, exemption, .. } = *self.row;
        let traits = self.traits();
        let drives = traits.map(|traits| traits.drives.as_slice()).unwrap_or_default();
        let has_tpm = traits.and_then(|traits| traits.has_tpm);
        DeviceFacts { drives, has_tpm, first_seen, exemption }
    }
}

/// A user's name without the domain.
fn name(user: &str) -> &str {
    user.rsplit_once('\\').map_or(user, |(_, name)| name)
}

/// Five bits for each user, by the name: a Bloom filter, so that a search for one reads few texts.
pub(super) fn bits_of<'a>(users: impl IntoIterator<Item = &'a str>) -> u32 {
    let bits = |user: &str| {
        let mut hasher = DefaultHasher::new();
        name(user).to_ascii_lowercase().hash(&mut hasher);
        let hash = hasher.finish();
        // Five different ones, nearly always: fewer would be found among those of many other users.
        let places = (0..12).map(|n| 1_u32 << (hash >> (5 * n) & 31));
        places.fold(0_u32, |bits, bit| if bits.count_ones() < 5 { bits | bit } else { bits })
    };
    users.into_iter().fold(0, |all, user| all | bits(user))
}

/// A user as a person writes it.
pub(super) fn written(user: &User) -> String {
    match user.domain() {
        "" => user.name().to_owned(),
        domain => format!("{domain}\\{}", user.name()),
    }
}

/// Whether a volume is encrypted, and its newest key is not among those that the device reports.
fn may_lack_key(volume: &Volume) -> bool {
    let Some((report, _)) = &volume.compliance else { return false };
    let is_there = |key: KeyRef| {
        report.recovery_keys.is_empty() || report.recovery_keys.contains(&key.protector)
    };
    report.encryption == EncryptionState::Encrypted && !volume.key.is_some_and(is_there)
}

/// Whether a volume is encrypted, and the servers have no key of it.
pub(super) fn lacks_key(store: &impl Store, device: &Device) -> Result<bool, StoreError> {
    for volume in device.reported().filter(|volume| may_lack_key(volume)) {
        if !knows_a_key(store, device.id, volume)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether one of the keys that a device reports for a volume was escrowed for it, an old one perhaps.
pub(super) fn knows_a_key(
    store: &impl Store,
    device: DeviceId,
    volume: &Volume,
) -> Result<bool, StoreError> {
    if !may_lack_key(volume) {
        return Ok(true);
    }
    let keys = volume.compliance.iter().flat_map(|(report, _)| &report.recovery_keys);
    for key in keys {
        let known = query::key(store, *key, KeyVersion::NONE)?;
        if known.is_some_and(|key| key.summary.device == device) {
            return Ok(true);
        }
    }
    Ok(false)
}
