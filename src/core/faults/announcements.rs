//! The record of the faults about which the administrators have had mail.
//!
//! Mail is needed most when there is no quorum, so this record cannot be in the replicated state.
//! It counts the mails about each fault instead: an odd count means that the start was mailed and
//! the end was not. Servers merge their records by taking the maximum, in any order.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use super::kinds::FaultKind;

/// Maximum number of faults that are accepted from other servers.
const MAX_ANNOUNCEMENTS: usize = 4096;

/// The identity of a fault: its kind, and a node id or 0 for all affected servers.
pub type FaultKey = (FaultKind, u64);

/// The number of mails about each fault.
#[derive(Debug, Default)]
pub struct Announcements(Mutex<BTreeMap<FaultKey, u64>>);

impl Announcements {
    /// Returns the faults whose start was mailed, and whose end was not.
    pub fn open(&self) -> BTreeSet<FaultKey> {
        self.0.lock().iter().filter(|(_, count)| *count % 2 == 1).map(|(key, _)| *key).collect()
    }

    /// Records that the start of a fault was mailed, or its end if `is_open` is false.
    pub fn record(&self, key: FaultKey, is_open: bool) {
        let mut counts = self.0.lock();
        let count = counts.entry(key).or_default();
        *count += u64::from((*count % 2 == 1) != is_open);
    }

    /// Returns the name of the kind, the node id and the count of each fault.
    pub fn export(&self) -> Vec<(String, u64, u64)> {
        self.0
            .lock()
            .iter()
            .map(|((kind, node), count)| (kind.to_string(), *node, *count))
            .collect()
    }

    /// Merges another record's export. Ignores the kinds of a newer version, and counts that could
    /// overflow.
    pub fn merge(&self, other: impl IntoIterator<Item = (String, u64, u64)>) {
        let mut counts = self.0.lock();
        for (name, node, count) in other {
            let key = (FaultKind::from_name(&name), node);
            let fits = counts.len() < MAX_ANNOUNCEMENTS || counts.contains_key(&key);
            if fits && key.0.as_str() == name && count < u64::MAX / 2 {
                let known_count = counts.entry(key).or_default();
                *known_count = count.max(*known_count);
            }
        }
    }
}
