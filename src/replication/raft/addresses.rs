//! Where the members are reached, and what a server does that has moved.
//!
//! A member is its certificate and its data directory, not its address; but the others have to find it. Whoever starts at another address than the
//! membership says tells the others, and the leader looks into it (`guard/moved.rs`, `relocate.rs`). Who has the entry that moves a member, and does not know yet
//! that it is committed, calls that member nowhere. So the entry is on a majority without it, and no two majorities can be made of one member that
//! answers at both places.

use holdfast_core::domain::NodeId;
use parking_lot::Mutex;

use super::adapter::consensus::{Metrics, News};
use super::adapter::types::StoredMembership;
use super::api::Member;
use crate::storage::addresses::Addresses;

/// Where the members are.
pub(crate) struct AddressBook {
    metrics: News<Metrics>,
    known: Mutex<AddressFile>,
}

/// What the file of addresses has, or is to have.
struct AddressFile {
    /// With what an administrator said of members that moved while nobody led.
    addresses: Addresses,
    written: bool,
    complained: bool,
}

impl AddressBook {
    pub fn new(metrics: News<Metrics>, addresses: Addresses) -> Self {
        let known = AddressFile { addresses, written: true, complained: false };
        Self { metrics, known: Mutex::new(known) }
    }

    /// Where a member is reached; nowhere while its move is under way.
    pub fn address(&self, member: &Member) -> Option<String> {
        let metrics = self.metrics.now();
        let committed = recorded(&metrics.committed_membership_config, member);
        let last = recorded(&metrics.membership_config, member);
        self.known.lock().addresses.now(member.id, committed, last)
    }

    /// Where an administrator said that a member is, instead of at `recorded`.
    pub fn set_instead_of(&self, id: NodeId, recorded: &str) -> Option<String> {
        self.known.lock().addresses.set_instead_of(id, recorded).map(str::to_owned)
    }

    /// The addresses after the membership became this one, if they are not in the file yet.
    pub fn follow(&self) -> Option<Addresses> {
        let metrics = self.metrics.now();
        let committed = &metrics.committed_membership_config;
        let members = committed.nodes().map(|(_, member)| (member.id, &*member.peer_address));
        let mut known = self.known.lock();
        let now = known.addresses.follow(entry(committed), members);
        if now != known.addresses {
            (known.addresses, known.written) = (now, false);
        }
        (!known.written).then(|| known.addresses.clone())
    }

    /// Notes whether they got into the file; true for the first failure of a row.
    pub(crate) fn note_written(&self, written: bool) -> bool {
        let mut known = self.known.lock();
        let first = !written && !known.complained;
        (known.written, known.complained) = (written, !written);
        first
    }
}

/// The entry that made a membership; 0 if there is none.
fn entry(membership: &StoredMembership) -> u64 {
    membership.log_id().as_ref().map_or(0, |id| id.index)
}

/// The address of a member in a membership, and the entry that made that.
fn recorded<'a>(membership: &'a StoredMembership, member: &'a Member) -> (u64, &'a str) {
    let recorded = membership.get_node(&member.id.get()).unwrap_or(member);
    (entry(membership), recorded.peer_address.as_str())
}
