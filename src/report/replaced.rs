//! The devices that a later enrolment has probably replaced, as after a reinstallation.
//!
//! The match relies on what devices report, so it only puts a device on a list. An administrator
//! decides whether to retire the device.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use holdfast_core::domain::{DeviceId, DeviceScope};
use holdfast_core::report::{LineSink, contains};
use holdfast_state::DeviceState;

use super::fleet::{Fleet, is_in};
use super::idle::{at_idle_priority, yield_periodically};
use super::kinds::write_line;
use super::row::{Entry, hash_of};
use super::selection::Filter;

/// The id of each probably replaced device, with that of the newest device of the same machine.
pub type Replacements = BTreeMap<DeviceId, DeviceId>;

/// The hash of one identifier of a machine, and the slot of a device that has it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct IndexedIdentifier {
    hash: NonZeroU64,
    slot: u32,
}

/// Returns the hashes of the identifiers of a device's machine: its firmware UUID and serial
/// number. The host name is used only if both are missing, because different machines often have
/// the same default name.
fn identifiers(row: Entry<'_>) -> impl Iterator<Item = NonZeroU64> {
    let of_text = |text: &str| {
        if text.is_empty() { None } else { Some(hash_of(&text.to_lowercase())) }
    };
    let hashes = match [row.firmware, of_text(row.serial_number())] {
        [None, None] => [of_text(row.host_name()), None],
        hardware => hardware,
    };

    // Include in each hash whether the system is Windows, so that a Windows device never matches a
    // Linux device. Both on one machine more probably mean dual boot than a reinstallation.
    let is_windows = row
        .attributes()
        .is_some_and(|attributes| contains(attributes.operating_system.as_str(), "windows"));
    hashes.into_iter().flatten().map(move |hash| hash_of(&(hash, is_windows)))
}

impl Fleet {
    /// Returns the active devices that have been silent since another active device of the same
    /// machine was first seen. Both must be in `scope`. A lost device is never included, because
    /// its thief could otherwise have it retired.
    pub(crate) fn replacements(&self, scope: &DeviceScope) -> Replacements {
        let within = self.within(&Filter::default(), scope);
        let entry_at = |slot: u32| self.rows.entry(slot as usize);

        at_idle_priority(|| {
            let active_slots = self.rows.find(&Filter::default(), |row| {
                is_in(&within, &row) && row.state == DeviceState::Active
            });
            let mut index = Vec::new();
            for slot in active_slots {
                yield_periodically(slot);
                let Some(row) = entry_at(slot) else { continue };
                index.extend(identifiers(row).map(|hash| IndexedIdentifier { hash, slot }));
            }
            index.sort_unstable();

            let mut replacements = Replacements::new();
            for machine in index.chunk_by(|first, next| first.hash == next.hash) {
                let rows = machine.iter().filter_map(|identifier| entry_at(identifier.slot));
                let Some(newest) = rows.clone().max_by_key(|row| row.first_seen) else { continue };
                for row in rows {
                    if !row.is_lost && row.last_contact.max(row.first_seen) < newest.first_seen {
                        replacements.insert(row.id, newest.id);
                    }
                }
            }

            replacements
        })
    }
}

/// Appends a device's line of the report of replaced devices.
pub fn replaced_line(
    fleet: &Fleet,
    id: DeviceId,
    scope: &DeviceScope,
    replacements: &Replacements,
    out: &mut impl LineSink,
) {
    let new = replacements.get(&id).and_then(|new| fleet.entry(*new, scope));
    if let Some((old, new)) = fleet.entry(id, scope).zip(new) {
        write_line(old, out, |out| {
            out.text(old.serial_number());
            out.text(&old.user_list());
            out.text(new.host_name());
            out.text(&new.id.to_string());
            out.cell(new.first_seen.into());
        });
    }
}
