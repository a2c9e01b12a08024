//! The state version, which determines what may be written during a rolling upgrade.

use std::fmt;

use super::StoreError;

/// The version of the replicated state. It determines which commands and fields may be written, and
/// is raised by one when all members support the next version (docs/decisions, "The state has a
/// version").
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StateVersion(u32);

impl StateVersion {
    /// The state version of the first release.
    pub const FIRST: Self = Self(1);
    /// The newest version that this program supports. After a release, any change to the effect of
    /// a log entry on the state (a command, a field, an enum value, a limit, a rule, or a text in a
    /// record) must raise this by one, keep the old behaviour while the state has an older version,
    /// and give new commands that version in `apply/command_table.rs`.
    pub const NEWEST: Self = Self::FIRST;

    /// Creates a state version from its number. 0, the value of an absent field, means the first
    /// version.
    pub const fn new(number: u32) -> Self {
        if number == 0 { Self::FIRST } else { Self(number) }
    }

    /// Returns the version number, which starts at 1.
    pub const fn get(self) -> u32 {
        self.0
    }

    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Checks that a program that supports versions up to `supported` can use a state of this
    /// version.
    ///
    /// # Errors
    /// Returns [`StoreError::NewerState`], which names the required version.
    pub fn check(self, supported: Self) -> Result<(), StoreError> {
        if self > supported {
            Err(StoreError::NewerState { needs: self, knows: supported })
        } else {
            Ok(())
        }
    }

    /// Returns the number that represents this state version in a protobuf field. The first version
    /// is stored as 0, which omits the field.
    pub(super) const fn stored(self) -> u32 {
        if self.0 == Self::FIRST.0 { 0 } else { self.0 }
    }
}

impl Default for StateVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for StateVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
