//! The results of examinations that outlast a restart, in the state file `examinations.json`.
//!
//! A result belongs to the fingerprint of a key slot, which changes with the slot's secret. A key
//! is identified by its file's path and times. A hash of the key would let a reader of this file
//! guess a passphrase without the cost of its key derivation.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::providers::luks2::Luks2;
use crate::state::file::{State, StateFile};
use crate::state::fs::StateFs;
use crate::volume::{
    Finding, FindingKind, Fingerprint, Protector, ProtectorType, Volume, short_hash,
};

/// The number of key slots, and of exposures, beyond which those of absent volumes are forgotten.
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
    /// Returns true unless the key's slot is gone. Of several possible slots, one must have been
    /// removed: a user who changes the passphrase in another one repairs nothing.
    fn applies_to(&self, volume: &Volume) -> bool {
        let tokenless =
            volume.protectors.iter().filter(|protector| is_tokenless(protector)).count();
        slots_of(volume).any(|slot| self.slots.contains(&slot))
            && (self.slot.is_some() || tokenless >= self.slots.len())
    }
}

/// The settings in an initramfs that contains no possible key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeylessImage {
    pub(super) crypttabs: Vec<String>,
    pub(super) command_lines: Vec<String>,
}

/// Returns a short name for a text.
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

    /// Returns the `now_ms` of the first call for a slot.
    pub(super) fn first_seen_ms(&mut self, slot: Fingerprint, now_ms: u64) -> u64 {
        *self.slots.entry(name_of(slot)).or_default().first_seen_ms.get_or_insert(now_ms)
    }

    /// Keeps a finding for as long as its key slot exists.
    pub(super) fn remember_exposure(&mut self, volume: &Volume, finding: &Finding) {
        let slots = volume.protectors.iter().filter(|protector| match finding.slot {
            Some(_) => protector.slot == finding.slot,
            None => is_tokenless(protector),
        });
        let slots: BTreeSet<_> =
            slots.filter_map(|protector| protector.identity.map(name_of)).collect();

        if !slots.is_empty() {
            self.exposures.insert(Exposure { slots, slot: finding.slot });
        }
    }

    /// Adds a finding for each exposure that is neither repaired nor visible.
    pub(super) fn add_remembered_findings(&mut self, volumes: &mut [Volume]) {
        for volume in volumes.iter_mut() {
            let unrepaired = self.exposures.iter().filter(|exposure| exposure.applies_to(volume));
            for slot in unrepaired.map(|exposure| exposure.slot).collect::<Vec<_>>() {
                let is_same = |finding: &Finding| {
                    finding.kind == FindingKind::ExposedKey && finding.slot == slot
                };
                if !volume.findings.iter().any(is_same) {
                    let which =
                        slot.map_or("one of its slots".to_owned(), |slot| format!("slot {slot}"));
                    let text = format!(
                        "the key of {which} was on an unencrypted disk, from which it can be \
                         recovered: remove that slot (cryptsetup luksKillSlot), or have the \
                         finding dismissed (holdfast device dismiss-findings)"
                    );
                    volume.add_finding(Finding {
                        is_remembered: true,
                        ..Finding::exposed(slot, text)
                    });
                }
            }
        }

        let present: BTreeSet<_> = volumes.iter().flat_map(slots_of).collect();
        if self.slots.len() > MAX_ENTRIES {
            self.slots.retain(|slot, _| present.contains(slot));
        }
        if self.exposures.len() > MAX_ENTRIES {
            self.exposures.retain(|exposure| !exposure.slots.is_disjoint(&present));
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

impl Luks2 {
    fn memory_file(&self) -> StateFile<Memory> {
        StateFile::new(StateFs, self.options.work_dir.with_file_name("examinations.json"))
    }

    /// Adds the saved results, which the agent's other provider writes too, and returns them.
    pub(super) fn load_memory(&self) -> Memory {
        let file = self.memory_file();
        let saved = file.read().unwrap_or_else(|error| {
            tracing::warn!(
                path = %file.path().display(),
                %error,
                event = "agent.examinations_unreadable",
                "the results of earlier examinations can't be read: the keys are tested again, \
                 and those that can no longer be seen are forgotten"
            );
            None
        });

        let saved = saved.unwrap_or_default();
        self.examinations.memory.lock().merge(saved.clone());
        saved
    }

    /// Saves the results if they differ from the `saved` ones.
    pub(super) fn save_memory(&self, saved: &Memory) {
        let memory = self.examinations.memory.lock().clone();
        // The next discovery tries again, and the status reports an unwritable state directory.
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
