//! Finds the key versions that the audit log shows as deliberately deleted.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::chain::longest;
use super::index::History;
use crate::history::{Call, LifeCycleCommand};

/// Returns the sequence number of the `key-delete` record of each key ID and version that was
/// deleted while an approved deletion covered its device. Other such records excuse nothing.
pub(crate) fn deleted_keys(history: &History<'_>) -> BTreeMap<(Uuid, u32), u64> {
    let mut deleted = BTreeMap::new();
    let Some(chain) = longest(history) else { return deleted };

    // The record of a merge names only the new device, so the calls supply the old one.
    let merges: BTreeSet<(Uuid, Uuid)> = history
        .calls
        .iter()
        .filter_map(|call| match call.call {
            Call::LifeCycle { command: LifeCycleCommand::Merge { old, new } } => Some((*old, *new)),
            _ => None,
        })
        .collect();

    let mut approved: BTreeSet<Uuid> = BTreeSet::new();
    let mut merged: BTreeSet<(Uuid, Uuid)> = BTreeSet::new();
    let mut scheduled = None;
    for record in chain.records.iter().filter(|record| record.outcome == "ok") {
        let Ok(device) = record.device.parse::<Uuid>() else { continue };
        match record.action.as_str() {
            "deletion-schedule" => scheduled = Some((device, record.sequence.saturating_add(1))),
            "change-approve" if scheduled == Some((device, record.sequence)) => {
                approved.insert(device);
            }
            "deletion-cancel" | "device-delete" => {
                approved.remove(&device);
            }
            "device-merge" => {
                merged.extend(merges.iter().copied().filter(|(_, new)| *new == device))
            }
            "device-unmerge" => merged.retain(|(old, _)| *old != device),
            "key-delete" => {
                let is_covered = approved.contains(&device)
                    || merged.iter().any(|(old, new)| *old == device && approved.contains(new));
                if is_covered && let Ok(protector) = record.protector.parse::<Uuid>() {
                    deleted.insert((protector, record.version), record.sequence);
                }
            }
            _ => {}
        }
    }

    deleted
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

        deleted_keys(&History::new(&builder.events)).contains_key(&(id(0x2001), 1))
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
