//! The record of the faults about which the administrators have had mail.
//!
//! Mail is needed most when there is no quorum, so this record cannot be in the replicated state.
//! Each server counts the mails about each fault instead: an odd count means that the start of the
//! fault was mailed and its end was not. Servers merge their records by taking the larger count, so
//! the order of the merges does not matter.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::kinds::FaultKind;

/// Maximum number of faults that are accepted from other servers.
const MAX_ANNOUNCEMENTS: usize = 4096;

/// The identity of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FaultKey {
    pub kind: FaultKind,
    /// A node id, or 0 for all affected servers.
    pub node: u64,
}

/// The number of mails about one fault, as servers exchange and store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredAnnouncement", into = "StoredAnnouncement")]
pub struct Announcement {
    /// The name of the fault's kind. It is a string, because a newer version may send a kind that
    /// this version does not know.
    pub kind: String,
    /// A node id, or 0 for all affected servers.
    pub node: u64,
    pub count: u64,
}

/// The form of an [`Announcement`] in a file: an array of its fields.
type StoredAnnouncement = (String, u64, u64);

impl From<StoredAnnouncement> for Announcement {
    fn from((kind, node, count): StoredAnnouncement) -> Self {
        Self { kind, node, count }
    }
}

impl From<Announcement> for StoredAnnouncement {
    fn from(Announcement { kind, node, count }: Announcement) -> Self {
        (kind, node, count)
    }
}

/// The number of mails about each fault.
#[derive(Debug, Default)]
pub struct Announcements(Mutex<BTreeMap<FaultKey, u64>>);

impl Announcements {
    /// Returns the faults whose start was mailed, and whose end was not.
    pub fn open(&self) -> BTreeSet<FaultKey> {
        self.0.lock().iter().filter(|(_, count)| *count % 2 == 1).map(|(key, _)| *key).collect()
    }

    /// Records that the start of a fault was mailed, or its end if `is_open` is false.
    pub fn record_mail(&self, key: FaultKey, is_open: bool) {
        let mut counts = self.0.lock();
        let count = counts.entry(key).or_default();
        let was_open = *count % 2 == 1;
        if was_open != is_open {
            *count += 1;
        }
    }

    /// Returns the number of mails about each fault.
    pub fn export(&self) -> Vec<Announcement> {
        self.0
            .lock()
            .iter()
            .map(|(key, count)| Announcement {
                kind: key.kind.to_string(),
                node: key.node,
                count: *count,
            })
            .collect()
    }

    /// Merges another record's export. Ignores the kinds of a newer version, and counts that could
    /// overflow.
    pub fn merge(&self, other: impl IntoIterator<Item = Announcement>) {
        let mut counts = self.0.lock();
        for Announcement { kind: name, node, count } in other {
            let kind = FaultKind::from_name(&name);
            let key = FaultKey { kind, node };
            let fits = counts.len() < MAX_ANNOUNCEMENTS || counts.contains_key(&key);
            // `from_name` maps a name that this version does not know to `Unknown`, whose name differs.
            let is_known_kind = kind.as_str() == name;
            if fits && is_known_kind && count < u64::MAX / 2 {
                let known_count = counts.entry(key).or_default();
                *known_count = count.max(*known_count);
            }
        }
    }
}
