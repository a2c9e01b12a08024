//! Optimistic concurrency control for changes of the settings.

use std::fmt;
use std::ops::Deref;
use std::str::FromStr;

use sha2::{Digest as _, Sha256};

use super::{FieldError, SettingEdit, SettingGroup, Settings};

/// Size of the digest of one group, in bytes.
const DIGEST_BYTES: usize = 8;
/// Maximum number of digests in a version. It is not the number of groups, because a version may
/// come from a program with more or fewer of them. New groups come last.
const MAX_DIGESTS: usize = 64;

/// A digest of each group's values and pending changes. Changes of different groups therefore do
/// not conflict. The empty version conflicts with nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SettingsVersion(Vec<u8>);

impl SettingsVersion {
    /// Computes the version from the settings, and the number and edits of each pending change.
    pub fn of(settings: &Settings, pending: &[(u64, &[SettingEdit])]) -> Self {
        let digest = |group| {
            let mut hash = Sha256::new();
            for set in settings.group(group) {
                hash.update([set.key(), "\0", set.value(), "\0"].concat());
            }

            for (number, edits) in pending {
                if SettingEdit::scope(edits).iter().any(|(affected, _)| *affected == group) {
                    hash.update(number.to_be_bytes());
                }
            }

            hash.finalize().into_iter().take(DIGEST_BYTES)
        };

        Self(SettingGroup::ALL.into_iter().flat_map(digest).collect())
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
        let fits =
            |size: usize| size.is_multiple_of(DIGEST_BYTES) && size <= MAX_DIGESTS * DIGEST_BYTES;
        let bytes = hex::decode(text).ok().filter(|bytes| fits(bytes.len()));
        let problem = "is not a version of the settings: read them again";
        bytes.map(Self).ok_or(FieldError::new("based_on", problem))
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
        let scope = SettingEdit::scope(self);
        let digests = self.based_on.0.chunks(DIGEST_BYTES).zip(current.0.chunks(DIGEST_BYTES));

        SettingGroup::ALL.into_iter().zip(digests).any(|(group, (seen, now))| {
            seen != now && scope.iter().any(|(affected, _)| *affected == group)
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
