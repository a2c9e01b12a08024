//! The users that administrators have removed from a device.

use holdfast_core::domain::{User, UserDomains};

/// One removal of a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RemovedUser {
    /// The account, as the administrator spelled it.
    pub(crate) user: User,
    /// The log index of the removal. Only a later assignment overrides the removal.
    pub(crate) index: u64,
}

/// The removals of one device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RemovedUsers {
    pub(crate) entries: Vec<RemovedUser>,
}

impl RemovedUsers {
    /// Returns the log index of the last removal that may mean `user`. A removal also covers a name
    /// that only ambiguously matches, so that no device can undo a removal by making a name
    /// ambiguous.
    pub(crate) fn index_of(&self, user: &User, domains: &UserDomains) -> Option<u64> {
        self.entries
            .iter()
            .filter(|removal| domains.may_be_same_person(&removal.user, user))
            .map(|removal| removal.index)
            .max()
    }

    /// Adds a removal. Of two removals with the same spelling, the later one is kept.
    pub(crate) fn add(&mut self, removal: &RemovedUser) {
        match self.entries.iter_mut().find(|entry| entry.user.is_same(&removal.user)) {
            Some(entry) => entry.index = entry.index.max(removal.index),
            None => self.entries.push(removal.clone()),
        }
    }
}
