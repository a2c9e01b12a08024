//! The part of a key search that finds devices, and the index that it uses.

use std::collections::BTreeSet;

use holdfast_core::domain::limits::MAX_REPLY_KEYS;
use holdfast_core::domain::{DeviceId, DeviceScope};

use crate::apply::Batch;
use crate::query::{MatchedDevice, merge_family, summaries_of_records};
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

    let [before, after] = [old.as_deref(), new].map(|device| -> BTreeSet<Claim> {
        let texts = device.into_iter().flat_map(Device::search_texts);
        texts.map(|text| Claim::search(text.as_str())).collect()
    });

    for claim in before.difference(&after) {
        txn.remove(Table::Claims, &keys::claim(*claim, id))?;
    }
    for claim in after.difference(&before) {
        txn.put(Table::Claims, &keys::claim(*claim, id), Default::default())?;
    }
    Ok(())
}

impl DeviceMatch {
    pub(in crate::apply) fn of(MatchedDevice { device, kind, .. }: &MatchedDevice) -> Self {
        Self {
            device: device.id,
            host_name: device.host_name.clone(),
            kind: *kind,
            first_seen: device.first_seen,
            last_contact: device.last_contact,
        }
    }
}

impl Batch<'_> {
    /// Adds the keys of the matching devices, and of the records merged with them, to
    /// `keys`, the matches by key id. Returns true if keys were left out.
    ///
    /// Each device has an equal share of the result, as do the matches by key id, so that a device
    /// with many keys cannot displace the keys of another.
    pub(super) fn add_keys_of_matches(
        &self,
        keys: &mut Vec<KeySummary>,
        matches: &[MatchedDevice],
        scope: &DeviceScope,
    ) -> Result<bool, StoreError> {
        let share = MAX_REPLY_KEYS / (matches.len() + usize::from(!keys.is_empty())).max(1);
        let mut added = Vec::new();
        let mut truncated = false;

        for matched in matches {
            let records = merge_family(&self.txn, matched.device.id)?;
            let (mut summaries, more) =
                summaries_of_records(&self.txn, &records, matched.volume, share, scope)?;
            summaries.retain(|key| !added.contains(key));
            // A re-imaged device also has the keys of its wiped disks. The likeliest key is first.
            summaries.sort_by_key(|key| (key.volume_gone, !key.status.is_current()));
            added.extend(summaries);
            truncated |= more;
        }

        let room = MAX_REPLY_KEYS.saturating_sub(added.len());
        truncated |= keys.len() > room;
        keys.truncate(room);

        added.retain(|key| !keys.contains(key));
        keys.extend(added);
        Ok(truncated)
    }
}
