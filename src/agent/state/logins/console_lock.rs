//! Derives from the session events of Windows whether the console is locked, which WMI does not
//! report.

use std::collections::BTreeSet;

/// An event of one Windows session.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SessionEvent {
    Locked,
    Unlocked,
    /// The session was connected to the console.
    Attached,
    /// The session left the console, or was connected to or disconnected from Remote Desktop.
    Detached,
    Ended,
}

/// The ids of the sessions that are known to be locked, or not to be at the console.
#[derive(Debug)]
pub(crate) struct ConsoleLock {
    locked: BTreeSet<u32>,
    detached: BTreeSet<u32>,
}

impl ConsoleLock {
    /// Creates the state of a service that has just started, and assumes an unlocked console.
    pub(crate) const fn new() -> Self {
        Self { locked: BTreeSet::new(), detached: BTreeSet::new() }
    }

    /// Applies an event of the session with this id.
    pub(crate) fn apply(&mut self, session: u32, event: SessionEvent) {
        match event {
            SessionEvent::Locked => self.locked.insert(session),
            SessionEvent::Unlocked => self.locked.remove(&session),
            SessionEvent::Attached => self.detached.remove(&session),
            SessionEvent::Detached => self.detached.insert(session),

            // `|` instead of `||`, so that the session is removed from both sets.
            SessionEvent::Ended => self.locked.remove(&session) | self.detached.remove(&session),
        };
    }

    /// Returns true if the session at the console is locked.
    pub(crate) fn is_locked(&self) -> bool {
        // A locked session that is not detached must be the one at the console.
        !self.locked.is_subset(&self.detached)
    }
}
