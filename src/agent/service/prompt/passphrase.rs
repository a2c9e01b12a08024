//! The questions with which a user sets one new passphrase for all volumes that the boot needs.

use std::fmt;

use holdfast_client::console::{CliError, Exit};
use holdfast_core::domain::VolumeId;
use serde::{Deserialize, Serialize};

/// The volumes that would get a new passphrase, given the secrets that the user has typed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PassphrasePlan {
    pub(crate) volumes: Vec<PlannedVolume>,
    /// The volumes that the boot needs and that would not get it.
    pub(crate) left_out: Vec<LeftOut>,
}

/// A volume that would get a new passphrase.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlannedVolume {
    pub(crate) id: VolumeId,
    /// The volume's mount point and path, for display.
    pub(crate) name: String,
    /// The key slots of old passphrases that are removed only if the user confirms it.
    pub(crate) old_slots: Vec<u8>,
}

/// A volume whose passphrase is not replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeftOut {
    /// The volume's mount point and path, for display.
    pub(crate) name: String,
    pub(crate) why: String,
    /// True if the volume only lacks a secret that unlocks it.
    pub(crate) needs_secret: bool,
}

impl fmt::Display for LeftOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the passphrase of {} can't be replaced: {}", self.name, self.why)
    }
}

/// The result of setting a new passphrase.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PassphraseOutcome {
    /// The names of the volumes that the new passphrase unlocks.
    pub(crate) volumes: Vec<String>,
    /// The number of old passphrases that were removed from all volumes together.
    pub(crate) removed: usize,
    /// True if recovery keys are replaced as soon as the servers are reachable.
    pub(crate) rotates_keys: bool,
    pub(crate) left_out: Vec<LeftOut>,
}

impl PassphraseOutcome {
    /// Returns the message for the user, which is an error if a volume was left out.
    pub(super) fn format_message(&self) -> Result<String, CliError> {
        let names = self.volumes.join(" and ");
        if !self.left_out.is_empty() {
            let left_out: Vec<String> = self.left_out.iter().map(ToString::to_string).collect();
            let problem = format!(
                "the new passphrase unlocks {names}, but {}. Keep the old passphrase and the \
                 recovery keys for the next start",
                left_out.join("; ")
            );
            return Err(CliError::new(Exit::Partial, problem));
        }

        let old = match self.removed {
            0 => "No old passphrase was removed.".to_owned(),
            count if count == self.volumes.len() => "The old passphrase was removed.".to_owned(),
            count => format!("Key slots with old passphrases that were removed: {count}."),
        };
        let keys = if self.rotates_keys {
            " The recovery keys that were given out stop working as soon as this computer is \
             online."
        } else {
            ""
        };
        Ok(format!("The new passphrase unlocks {names} from now on. {old}{keys}"))
    }
}

/// A question about old passphrases.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Removal {
    pub(super) question: String,
    /// The key slots that are removed if the user confirms the question.
    pub(super) slots: Vec<(VolumeId, u8)>,
}

impl PassphrasePlan {
    /// Returns the names of the volumes as a part of a sentence.
    pub(super) fn names(&self) -> String {
        names(self.volumes.iter())
    }

    /// Returns the questions about removing old passphrases. All volumes with a single old
    /// passphrase share one question. A volume with several gets one question for each.
    pub(super) fn removals(&self) -> Vec<Removal> {
        let (single, several): (Vec<_>, Vec<_>) =
            self.volumes.iter().partition(|volume| volume.old_slots.len() == 1);

        let mut removals = Vec::new();
        if !single.is_empty() {
            let question = format!(
                "Remove the old passphrase from {}? Keep it if you or another person still uses \
                 it.",
                names(single.iter().copied())
            );
            let slots = single
                .iter()
                .filter_map(|volume| Some((volume.id, *volume.old_slots.first()?)))
                .collect();
            removals.push(Removal { question, slots });
        }

        for PlannedVolume { id, name, old_slots } in several {
            for slot in old_slots {
                let question = format!(
                    "Remove the old passphrase in key slot {slot} of {name}? The disk has \
                     several, and the agent can't tell whose each one is. Slot 0 usually holds \
                     the one from the installation. Keep any that may still be in use."
                );
                removals.push(Removal { question, slots: vec![(*id, *slot)] });
            }
        }

        removals
    }
}

fn names<'a>(volumes: impl Iterator<Item = &'a PlannedVolume>) -> String {
    volumes.map(|volume| volume.name.as_str()).collect::<Vec<_>>().join(" and ")
}
