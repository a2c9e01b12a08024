//! Finds the key versions that the audit log shows as deliberately deleted.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::chain::longest;
use super::index::{History, KeyVersion};
use crate::history::{Call, LifeCycleCommand};

/// A merge of an old device into a new one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Merge {
    old: Uuid,
    new: Uuid,
}

/// Returns the deliberately deleted key versions, each with the sequence number of its `key-delete`
/// record. A `key-delete` record counts only if a deletion had been approved for the key's device,
/// or for the device into which that device was merged.
pub(crate) fn deleted_keys(history: &History<'_>) -> BTreeMap<KeyVersion, u64> {
    let mut deletions = BTreeMap::new();
    let Some(chain) = longest(history) else { return deletions };

    // The audit record of a merge names only the new device, so the old device is taken from the
    // calls that requested the merge.
    let requested_merges: BTreeSet<Merge> = history
        .calls
        .iter()
        .filter_map(|call| match call.call {
            Call::LifeCycle { command: LifeCycleCommand::Merge { old, new } } => {
                Some(Merge { old: *old, new: *new })
            }
            _ => None,
        })
        .collect();

    let mut approved_devices: BTreeSet<Uuid> = BTreeSet::new();
    let mut active_merges: BTreeSet<Merge> = BTreeSet::new();

    // The record of an approval directly follows the record of the approved command. This holds the
    // device of the last scheduled deletion and the sequence number that its approval must have.
    let mut last_schedule = None;
    for record in chain.records.iter().filter(|record| record.outcome == "ok") {
        let Ok(device) = record.device.parse::<Uuid>() else { continue };
        match record.action.as_str() {
            "deletion-schedule" => {
                last_schedule = Some((device, record.sequence.saturating_add(1)))
            }
            "change-approve" if last_schedule == Some((device, record.sequence)) => {
                approved_devices.insert(device);
            }
            "deletion-cancel" | "device-delete" => {
                approved_devices.remove(&device);
            }
            "device-merge" => {
                active_merges
                    .extend(requested_merges.iter().copied().filter(|merge| merge.new == device));
            }
            "device-unmerge" => active_merges.retain(|merge| merge.old != device),
            "key-delete" => {
                let is_covered = approved_devices.contains(&device)
                    || active_merges
                        .iter()
                        .any(|merge| merge.old == device && approved_devices.contains(&merge.new));
                if is_covered && let Ok(protector) = record.protector.parse::<Uuid>() {
                    let key = KeyVersion { protector, version: record.version };
                    deletions.insert(key, record.sequence);
                }
            }
            _ => {}
        }
    }

    deletions
}

#[cfg(test)]
mod tests {
    use super::super::testing::{DEVICE, HistoryBuilder, id, listing, record, unknown};
    use super::*;
    use crate::history::Audit;

    const OTHER: Uuid = Uuid::from_u128(0xf);

    /// Returns whether a `key-delete` record for [`DEVICE`] counts after these records.
    fn counts(before: &[(&str, Uuid)]) -> bool {
        let actions = before.iter().copied().chain([("key-delete", DEVICE)]);
        let records = (1_u64..).zip(actions).map(|(at, (action, device))| Audit {
            device: device.to_string(),
            ..record(at, action, id(0), 1, 1)
        });

        let mut builder = HistoryBuilder::new();
        let command = LifeCycleCommand::Merge { old: DEVICE, new: OTHER };
        builder.call(1, 2, Call::LifeCycle { command }, unknown());
        builder.call(3, 4, Call::AuditList, listing(records.collect()));

        let key = KeyVersion { protector: id(0x2001), version: 1 };
        deleted_keys(&History::new(&builder.events)).contains_key(&key)
    }

    #[test]
    fn deletion_counts_only_while_it_is_approved() {
        let schedule = ("deletion-schedule", DEVICE);
        let approve = ("change-approve", DEVICE);

        assert!(counts(&[schedule, approve]));
        assert!(!counts(&[]));
        assert!(!counts(&[schedule]));
        assert!(!counts(&[schedule, ("device-found", DEVICE), approve]));
        assert!(!counts(&[schedule, approve, ("deletion-cancel", DEVICE)]));
    }

    #[test]
    fn deletion_of_another_device_covers_only_what_is_merged_into_it() {
        let schedule = ("deletion-schedule", OTHER);
        let approve = ("change-approve", OTHER);
        let merge = ("device-merge", OTHER);

        assert!(counts(&[merge, schedule, approve]));
        assert!(!counts(&[schedule, approve]));
        assert!(!counts(&[merge, ("device-unmerge", DEVICE), schedule, approve]));
    }
}
