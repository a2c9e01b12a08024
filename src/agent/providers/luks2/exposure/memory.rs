//! The results of examinations that outlast a restart, in the state file `examinations.json`.
//!
//! A result is stored under the fingerprint of a key slot, which changes with the slot's secret.
//! The tested key is identified by its file's path and times, never by a hash of the key. With a
//! hash, a reader of this file could guess a passphrase without the cost of its key derivation.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::providers::luks2::Luks2;
use crate::state::file::{State, StateFile};
use crate::state::fs::StateFs;
use crate::volume::{
    Finding, FindingKind, Fingerprint, Protector, ProtectorType, Volume, short_hash,
};

/// If more key slots or exposures than this are stored, the entries of absent volumes are removed.
const MAX_ENTRIES: usize = 128;
/// Maximum number of results for one slot. Each rebuilt initramfs with a possible key adds some.
const MAX_SLOT_RESULTS: usize = 128;

/// The content of the state file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Memory {
    /// The tested key slots, by their fingerprint in hexadecimal.
    slots: BTreeMap<String, SlotMemory>,
    exposures: BTreeSet<Exposure>,
    /// The initramfs images that contain no possible key, by a hash of the inputs of their search.
    pub(super) images: BTreeMap<String, KeylessImage>,
}

impl State for Memory {
    const FORMAT: &'static str = "holdfast agent examinations v1";
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SlotMemory {
    /// Whether a key opens the slot, by a hash of the key's origin.
    results: BTreeMap<String, bool>,
    /// When a test was first postponed, in milliseconds since the Unix epoch.
    first_seen_ms: Option<u64>,
}

/// A key that was seen on an unencrypted disk, from whose free space it can still be recovered.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Exposure {
    /// The fingerprint of the key's slot or, if the key could not be tested, of all slots that it
    /// may open.
    slots: BTreeSet<String>,
    slot: Option<u8>,
}

impl Exposure {
    /// Returns true if the exposed key may still open the volume. If the key's slot is known, the
    /// exposure ends when that slot is gone. If several slots are possible, the number of slots
    /// must have dropped: a changed passphrase in one of them is no repair, because the key may be
    /// in another.
    fn applies_to(&self, volume: &Volume) -> bool {
        let tokenless_count =
            volume.protectors.iter().filter(|protector| is_tokenless(protector)).count();
        slots_of(volume).any(|slot| self.slots.contains(&slot))
            && (self.slot.is_some() || tokenless_count >= self.slots.len())
    }
}

/// The settings in an initramfs that contains no possible key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeylessImage {
    pub(super) crypttabs: Vec<String>,
    pub(super) command_lines: Vec<String>,
}

/// Returns a short hash of a text, for use as a key in the state file.
pub(super) fn label(text: &str) -> String {
    format!("{:016x}", short_hash(&[text.as_bytes()]))
}

const fn is_tokenless(protector: &Protector) -> bool {
    matches!(protector.kind, ProtectorType::Passphrase | ProtectorType::ExternalKey)
}

fn name_of(slot: Fingerprint) -> String {
    hex::encode(slot.as_bytes())
}

fn slots_of(volume: &Volume) -> impl Iterator<Item = String> {
    volume.protectors.iter().filter_map(|protector| protector.identity.map(name_of))
}

impl Memory {
    pub(super) fn test_result(&self, slot: Fingerprint, origin: &str) -> Option<bool> {
        self.slots.get(&name_of(slot))?.results.get(&label(origin)).copied()
    }

    pub(super) fn record_test(&mut self, slot: Fingerprint, origin: &str, opens: bool) {
        let results = &mut self.slots.entry(name_of(slot)).or_default().results;
        if results.len() >= MAX_SLOT_RESULTS {
            results.clear();
        }
        results.insert(label(origin), opens);
    }

    /// Returns the time of the first call for this slot. The first call stores `now_ms` as that
    /// time.
    pub(super) fn first_seen_ms(&mut self, slot: Fingerprint, now_ms: u64) -> u64 {
        *self.slots.entry(name_of(slot)).or_default().first_seen_ms.get_or_insert(now_ms)
    }

    /// Keeps a finding for as long as its key slot exists.
    pub(super) fn remember_exposure(&mut self, volume: &Volume, finding: &Finding) {
        let slots: BTreeSet<_> = volume
            .protectors
            .iter()
            .filter(|protector| match finding.slot {
                Some(_) => protector.slot == finding.slot,
                None => is_tokenless(protector),
            })
            .filter_map(|protector| protector.identity.map(name_of))
            .collect();

        if !slots.is_empty() {
            self.exposures.insert(Exposure { slots, slot: finding.slot });
        }
    }

    /// Adds a finding for each remembered exposure that is not repaired, unless the current
    /// examination has found it too. Also removes the entries of absent volumes if there are too
    /// many.
    pub(super) fn add_remembered_findings(&mut self, volumes: &mut [Volume]) {
        for volume in volumes.iter_mut() {
            let exposed_slots: Vec<_> = self
                .exposures
                .iter()
                .filter(|exposure| exposure.applies_to(volume))
                .map(|exposure| exposure.slot)
                .collect();
            for slot in exposed_slots {
                let is_visible = volume
                    .findings
                    .iter()
                    .any(|finding| finding.kind == FindingKind::ExposedKey && finding.slot == slot);
                if !is_visible {
                    volume.add_finding(remembered_finding(slot));
                }
            }
        }

        let present_slots: BTreeSet<_> = volumes.iter().flat_map(slots_of).collect();
        if self.slots.len() > MAX_ENTRIES {
            self.slots.retain(|slot, _| present_slots.contains(slot));
        }
        if self.exposures.len() > MAX_ENTRIES {
            self.exposures.retain(|exposure| !exposure.slots.is_disjoint(&present_slots));
        }
    }

    fn merge(&mut self, saved: Self) {
        for (name, saved) in saved.slots {
            let current = self.slots.entry(name).or_default();
            current.results.extend(saved.results);
            current.first_seen_ms = saved.first_seen_ms.or(current.first_seen_ms);
        }

        self.exposures.extend(saved.exposures);
        self.images = saved.images;
    }
}

/// Returns the finding for an exposed key that can no longer be seen.
fn remembered_finding(slot: Option<u8>) -> Finding {
    let slot_name = slot.map_or("one of its slots".to_owned(), |slot| format!("slot {slot}"));
    let text = format!(
        "the key of {slot_name} was on an unencrypted disk, from which it can be recovered: \
         remove that slot (cryptsetup luksKillSlot), or have the finding dismissed (holdfast \
         device dismiss-findings)"
    );
    Finding { is_remembered: true, ..Finding::exposed(slot, text) }
}

impl Luks2 {
    fn memory_file(&self) -> StateFile<Memory> {
        StateFile::new(StateFs, self.options.work_dir.with_file_name("examinations.json"))
    }

    /// Merges the results from the state file into those in memory, because the agent's other
    /// provider writes the file too. Returns the content of the file.
    pub(super) fn load_memory(&self) -> Memory {
        let file = self.memory_file();
        let saved_memory = file
            .read()
            .unwrap_or_else(|error| {
                tracing::warn!(
                    path = %file.path().display(),
                    %error,
                    event = "agent.examinations_unreadable",
                    "the results of earlier examinations can't be read: the keys are tested again, \
                     and those that can no longer be seen are forgotten"
                );
                None
            })
            .unwrap_or_default();

        self.examinations.memory.lock().merge(saved_memory.clone());
        saved_memory
    }

    /// Saves the results if they differ from the `saved` ones.
    pub(super) fn save_memory(&self, saved: &Memory) {
        let memory = self.examinations.memory.lock().clone();
        // A failure is only logged: the next discovery tries again, and the status already reports
        // an unwritable state directory.
        if memory != *saved
            && let Err(error) = self.memory_file().write(&memory)
        {
            tracing::debug!(%error, "the results of the examinations can't be saved");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_bounded_and_fits_into_a_state_file() {
        let mut memory = Memory::default();
        for (slot, origin) in (0..128).flat_map(|slot| (0..256).map(move |origin| (slot, origin))) {
            memory.record_test(Fingerprint::new([slot; 32]), &origin.to_string(), false);
        }

        memory.add_remembered_findings(&mut []);
        assert_eq!(memory.slots.len(), MAX_ENTRIES);
        assert!(serde_json::to_vec_pretty(&memory).unwrap().len() < 700_000);

        memory.record_test(Fingerprint::new([128; 32]), "", false);
        memory.add_remembered_findings(&mut []);
        assert_eq!(memory, Memory::default());
    }
}
