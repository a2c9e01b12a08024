//! Optimistic concurrency control for changes of the settings.

use std::fmt;
use std::ops::Deref;
use std::str::FromStr;

use sha2::{Digest as _, Sha256};

use super::{FieldError, SettingEdit, SettingGroup, Settings};

/// Size of the digest of one group, in bytes.
const DIGEST_BYTES: usize = 8;
/// Maximum number of digests in a version. It is larger than the number of groups, because a
/// version may come from another release that has more or fewer groups. New groups are added at the
/// end, so the digests of the existing groups keep their positions.
const MAX_DIGESTS: usize = 64;

/// A change of the settings that waits for approval.
#[derive(Debug, Clone, Copy)]
pub struct PendingEdits<'a> {
    /// The number of the pending change.
    pub number: u64,
    pub edits: &'a [SettingEdit],
}

/// The version of the settings: one digest for each group, over its values and its pending changes.
/// Changes of different groups therefore do not conflict. The empty version conflicts with nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SettingsVersion(Vec<u8>);

impl SettingsVersion {
    /// Computes the version from the settings and their pending changes.
    pub fn of(settings: &Settings, pending: &[PendingEdits<'_>]) -> Self {
        let mut digests = Vec::new();
        for group in SettingGroup::ALL {
            let mut hash = Sha256::new();
            for set in settings.group(group) {
                hash.update([set.key(), "\0", set.value(), "\0"].concat());
            }

            for PendingEdits { number, edits } in pending {
                if SettingEdit::affect_group(edits, group) {
                    hash.update(number.to_be_bytes());
                }
            }

            digests.extend(hash.finalize().into_iter().take(DIGEST_BYTES));
        }

        Self(digests)
    }
}

impl fmt::Display for SettingsVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}

impl FromStr for SettingsVersion {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        if let Ok(bytes) = hex::decode(text)
            && bytes.len().is_multiple_of(DIGEST_BYTES)
            && bytes.len() <= MAX_DIGESTS * DIGEST_BYTES
        {
            return Ok(Self(bytes));
        }

        Err(FieldError::new("based_on", "is not a version of the settings: read them again"))
    }
}

/// The edits of one command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SettingEdits {
    /// The edits, in the order in which they are applied.
    pub values: Vec<SettingEdit>,
    /// The version that the author has seen.
    pub based_on: SettingsVersion,
}

impl SettingEdits {
    /// Returns whether a group that the edits affect has changed since their author saw it.
    pub fn is_outdated(&self, current: &SettingsVersion) -> bool {
        let digests = self.based_on.0.chunks(DIGEST_BYTES).zip(current.0.chunks(DIGEST_BYTES));

        SettingGroup::ALL.into_iter().zip(digests).any(|(group, (seen_digest, current_digest))| {
            seen_digest != current_digest && SettingEdit::affect_group(&self.values, group)
        })
    }
}

impl Deref for SettingEdits {
    type Target = [SettingEdit];

    fn deref(&self) -> &[SettingEdit] {
        &self.values
    }
}

/// Collects an unconditional change.
impl FromIterator<SettingEdit> for SettingEdits {
    fn from_iter<I: IntoIterator<Item = SettingEdit>>(edits: I) -> Self {
        Self { values: edits.into_iter().collect(), based_on: SettingsVersion::default() }
    }
}

impl<const N: usize> From<[SettingEdit; N]> for SettingEdits {
    fn from(edits: [SettingEdit; N]) -> Self {
        edits.into_iter().collect()
    }
}
