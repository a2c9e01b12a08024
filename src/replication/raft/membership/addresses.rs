//! Resolves the members' addresses, including those of servers that have moved.
//!
//! A member is identified by its certificate and its data directory, not by its address, but the
//! other members must be able to reach it. A node that starts at an address other than the one in
//! the membership announces this, and the leader verifies it (`guard/moved.rs`, `relocate.rs`). A
//! node that has the entry which moves a member, but does not yet know that the entry is committed,
//! contacts that member at neither address. The entry therefore reaches a majority without that
//! member, and a member that responds at both addresses cannot count towards two majorities.

use holdfast_core::domain::NodeId;
use parking_lot::Mutex;

use crate::raft::adapter::consensus::{Metrics, MetricsWatch};
use crate::raft::adapter::types::StoredMembership;
use crate::raft::api::{Member, RaftError};
use crate::storage::addresses::{Addresses, LoggedAddress};

/// Resolves the current address of each member.
pub(crate) struct AddressBook {
    metrics: MetricsWatch<Metrics>,
    known: Mutex<AddressFile>,
}

/// The current or pending contents of the address file.
struct AddressFile {
    /// The members' peer addresses, including the overrides that an administrator set for members
    /// that moved while there was no leader.
    addresses: Addresses,
    written: bool,
    failure_logged: bool,
}

impl AddressBook {
    pub(crate) fn new(metrics: MetricsWatch<Metrics>, addresses: Addresses) -> Self {
        let known = AddressFile { addresses, written: true, failure_logged: false };
        Self { metrics, known: Mutex::new(known) }
    }

    /// Returns a member's address, or `None` while its address change is uncommitted.
    pub(crate) fn address(&self, member: &Member) -> Option<String> {
        let metrics = self.metrics.current();
        let committed = logged_address(&metrics.committed_membership_config, member);
        let last = logged_address(&metrics.membership_config, member);
        self.known.lock().addresses.current_address(member.id, committed, last)
    }

    /// Waits until a node is known to have joined the cluster: it is in the committed membership,
    /// or it is a voter. Being a voter is sufficient, because only a committed member can become
    /// one. Voters must be accepted, because a new leader has to reach them before it can learn
    /// what is committed.
    pub(crate) async fn wait_until_joined(&self, node: NodeId) -> Result<(), RaftError> {
        let mut metrics = self.metrics.clone();
        while !has_joined(&metrics.current_and_mark_seen(), node) {
            metrics.changed().await?;
        }
        Ok(())
    }

    /// Returns the address that an administrator set for a member to override `recorded`.
    pub(crate) fn address_override(&self, id: NodeId, recorded: &str) -> Option<String> {
        self.known.lock().addresses.override_for(id, recorded).map(str::to_owned)
    }

    /// Updates the addresses from the committed membership, and returns them if they still have to
    /// be written to the file.
    pub(crate) fn sync_with_membership(&self) -> Option<Addresses> {
        let metrics = self.metrics.current();
        let committed = &metrics.committed_membership_config;
        let members = committed.nodes().map(|(_, member)| (member.id, &*member.peer_address));

        let mut file = self.known.lock();
        let updated = file.addresses.with_membership(entry_index(committed), members);
        if updated != file.addresses {
            file.addresses = updated;
            file.written = false;
        }

        if file.written { None } else { Some(file.addresses.clone()) }
    }

    /// Records whether writing the address file succeeded. Returns true for the first of a series
    /// of failures.
    pub(crate) fn record_write_result(&self, written: bool) -> bool {
        let mut file = self.known.lock();
        let is_first_failure = !written && !file.failure_logged;
        file.written = written;
        file.failure_logged = !written;
        is_first_failure
    }
}

/// Returns true if the node is a committed member or a voter.
fn has_joined(metrics: &Metrics, node: NodeId) -> bool {
    metrics.committed_membership_config.get_node(&node.get()).is_some()
        || metrics.membership_config.voter_ids().any(|voter| voter == node.get())
}

/// Returns the log index of a membership's entry, or 0 if it has none.
fn entry_index(membership: &StoredMembership) -> u64 {
    membership.log_id().as_ref().map_or(0, |id| id.index)
}

/// Returns the log index of a membership's entry and the member's address in that membership.
fn logged_address<'a>(membership: &'a StoredMembership, member: &'a Member) -> LoggedAddress<'a> {
    let recorded = membership.get_node(&member.id.get()).unwrap_or(member);
    LoggedAddress { log_index: entry_index(membership), address: &recorded.peer_address }
}
