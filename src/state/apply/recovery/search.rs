//! The part of a key search that finds devices, and the index that it uses.

use std::collections::BTreeSet;

use holdfast_core::domain::limits::MAX_REPLY_KEYS;
use holdfast_core::domain::{DeviceId, DeviceScope};

use crate::apply::Batch;
use crate::query::{MatchedDevice, SearchResults, merge_family, summaries_of_records};
use crate::records::{Claim, Device, keys};
use crate::txn::Txn;
use crate::{DeviceMatch, KeySummary, StoreError, Table};

/// Updates the search index for a device record that is about to be replaced by `new`, or removed
/// if `new` is `None`. Writes nothing if no attribute for a search changes.
pub(in crate::apply) fn update_search_index(
    txn: &mut Txn<'_>,
    id: DeviceId,
    new: Option<&Device>,
) -> Result<(), StoreError> {
    let old = txn.get_device(id)?;
    if old.as_ref().zip(new).is_some_and(|(old, new)| old.search_texts().eq(new.search_texts())) {
        return Ok(());
    }

    let old_claims = search_claims(old.as_deref());
    let new_claims = search_claims(new);

    for claim in old_claims.difference(&new_claims) {
        txn.remove(Table::Claims, &keys::claim(*claim, id))?;
    }
    for claim in new_claims.difference(&old_claims) {
        txn.put(Table::Claims, &keys::claim(*claim, id), Default::default())?;
    }
    Ok(())
}

/// Returns the entries of the search index for a device record, if there is one.
fn search_claims(device: Option<&Device>) -> BTreeSet<Claim> {
    let Some(device) = device else { return BTreeSet::new() };
    device.search_texts().map(|text| Claim::search(text.as_str())).collect()
}

impl DeviceMatch {
    pub(in crate::apply) fn of(matched: &MatchedDevice) -> Self {
        let device = &matched.device;
        Self {
            device: device.id,
            host_name: device.host_name.clone(),
            kind: matched.kind,
            first_seen: device.first_seen,
            last_contact: device.last_contact,
        }
    }
}

impl Batch<'_> {
    /// Adds the keys of the matching devices, and of the records merged with them, to `keys`, which
    /// initially holds the matches by key id. Returns true if any keys were left out.
    ///
    /// Each device has an equal share of the result, as do the matches by key id, so that a device
    /// with many keys cannot displace the keys of another.
    pub(super) fn add_keys_of_matches(
        &self,
        keys: &mut Vec<KeySummary>,
        matches: &[MatchedDevice],
        scope: &DeviceScope,
    ) -> Result<bool, StoreError> {
        // The matches by key id, if there are any, get one share together.
        let share_count = matches.len() + usize::from(!keys.is_empty());
        let share = MAX_REPLY_KEYS / share_count.max(1);
        let mut device_keys = Vec::new();
        let mut truncated = false;

        for matched in matches {
            let records = merge_family(&self.txn, matched.device.id)?;
            let SearchResults { items: mut summaries, truncated: has_more } =
                summaries_of_records(&self.txn, &records, matched.volume, share, scope)?;
            summaries.retain(|key| !device_keys.contains(key));
            // A re-imaged device also has the keys of its wiped disks. List the keys of present
            // volumes first, and current keys before older ones.
            summaries.sort_by_key(|key| (key.volume_gone, !key.status.is_current()));
            device_keys.extend(summaries);
            truncated = truncated || has_more;
        }

        let room = MAX_REPLY_KEYS.saturating_sub(device_keys.len());
        truncated = truncated || keys.len() > room;
        keys.truncate(room);

        device_keys.retain(|key| !keys.contains(key));
        keys.extend(device_keys);
        Ok(truncated)
    }
}
