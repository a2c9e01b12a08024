//! The devices that a later enrolment has probably replaced, as after a reinstallation.
//!
//! The match rests on what devices report, so it only fills a list. An administrator decides.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use holdfast_core::domain::{DeviceId, DeviceScope};
use holdfast_core::report::{LineSink, contains};
use holdfast_state::DeviceState;

use super::fleet::{Fleet, is_in};
use super::idle::{at_idle_priority, yield_periodically};
use super::kinds::line;
use super::row::{Entry, hash_of};
use super::selection::Filter;

/// The id of each probably replaced device, with that of the newest device of the same machine.
pub type Replacements = BTreeMap<DeviceId, DeviceId>;

/// Returns the hashes of the identifiers of a device's machine. The name counts only if there is
/// no other, because different machines often have the same default name.
fn identifiers(row: Entry<'_>) -> impl Iterator<Item = NonZeroU64> {
    let of_text = |text: &str| (!text.is_empty()).then(|| hash_of(&text.to_lowercase()));
    let hashes = match [row.firmware, of_text(row.serial_number())] {
        [None, None] => [of_text(row.host_name()), None],
        hardware => hardware,
    };

    // Windows beside Linux is more probably dual boot than a reinstallation.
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
        let entry = |slot: u32| self.rows.entry(slot as usize);

        at_idle_priority(|| {
            let is_active =
                |row: Entry<'_>| is_in(&within, &row) && row.state == DeviceState::Active;
            let mut index = Vec::new();
            for slot in self.rows.find(&Filter::default(), is_active) {
                yield_periodically(slot);
                index.extend(entry(slot).into_iter().flat_map(identifiers).map(|id| (id, slot)));
            }
            index.sort_unstable();

            let mut replacements = Replacements::new();
            for machine in index.chunk_by(|first, next| first.0 == next.0) {
                let rows = machine.iter().filter_map(|(_, slot)| entry(*slot));
                let Some(newest) = rows.clone().max_by_key(|row| row.first_seen) else { continue };
                let replaced = rows.filter(|row| {
                    !row.is_lost && row.last_contact.max(row.first_seen) < newest.first_seen
                });
                replacements.extend(replaced.map(|row| (row.id, newest.id)));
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
        line(old, out, |out| {
            out.text(old.serial_number());
            out.text(&old.user_list());
            out.text(new.host_name());
            out.text(&new.id.to_string());
            out.cell(new.first_seen.into());
        });
    }
}
