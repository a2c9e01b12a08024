//! Records a member's address change on the leader.
//!
//! Openraft warns that changing a member's address can split a cluster: if both the old and the new
//! address respond, each half has a majority. The address is therefore changed only if the member
//! itself requests it, its old address no longer responds, and its log contains everything that it
//! acknowledged. A copy of a data directory, or a machine that was rolled back, thus never replaces
//! a member that is only briefly offline.

use std::collections::BTreeMap;

use holdfast_core::settings::is_host_and_port;
use holdfast_state::Position;

use crate::raft::adapter::consensus::{MembershipChange, stopped};
use crate::raft::adapter::types::LogId;
use crate::raft::api::{Member, RaftError};
use crate::raft::transport::link::LeaderLink;
use crate::storage::wal::{Wal, WalError};

impl LeaderLink {
    /// Records the addresses that a member has announced. Returns the log id of the membership
    /// entry that contains them.
    pub(in crate::raft) async fn relocate(&self, member: Member) -> Result<LogId, RaftError> {
        let refuse = |reason: String| Err(RaftError::Membership(reason));
        let id = member.id;
        let new = &member.peer_address;
        if ![new, &member.client_address].into_iter().all(|address| is_host_and_port(address)) {
            return refuse(format!("an address of node {id} is not host:port"));
        }

        let (old_member, log_id, term) = {
            let metrics = self.raft.current_metrics();
            let committed = &metrics.committed_membership_config;
            // A new leader may not know yet that the entry which added the member is committed.
            // Return a retryable error instead of refusing the member.
            let is_added = metrics.membership_config.get_node(&id.get()).is_some();
            if is_added && committed.get_node(&id.get()).is_none() {
                return Err(RaftError::NoLeader);
            }
            (committed.get_node(&id.get()).cloned(), *committed.log_id(), metrics.current_term)
        };
        let old_member =
            old_member.filter(|old_member| old_member.incarnation == member.incarnation);
        let (Some(old_member), Some(log_id)) = (old_member, log_id) else {
            return refuse(format!("node {id} is not a member"));
        };

        let has_moved = old_member.peer_address != *new;
        if old_member == member {
            let overridden = self.peers.book().and_then(|book| book.address_override(id, new));
            if let Some(overridden) = overridden
                && id != self.id()
            {
                return refuse(format!(
                    "node {id} is called at {overridden}, as `holdfast server set-address` said \
                     here, and not at {new}"
                ));
            }
            return Ok(log_id);
        }

        if has_moved {
            self.check_moved(&old_member, &member, term).await?;
        }

        let _one_at_a_time = self.membership_lock.lock().await;
        let is_unchanged = {
            let metrics = self.raft.current_metrics();
            metrics.membership_config.get_node(&id.get()) == Some(&old_member)
        };
        if !is_unchanged {
            return refuse(format!("node {id} was changed meanwhile"));
        }
        self.check_membership_size(&member)?;

        // A member that has moved is not contacted at any address until this change is committed,
        // so the majority must be possible without it. The exceptions are this node itself and a
        // member for which an administrator has set an address override.
        let overridden =
            self.peers.book().and_then(|book| book.address_override(id, &old_member.peer_address));
        let is_excluded = has_moved && id != self.id() && overridden.is_none();
        self.check_majority(|_, answering| {
            answering.retain(|responder| !is_excluded || *responder != id.get());
        })
        .await?;

        let from = &old_member.peer_address;
        let to = new.clone();
        let change = MembershipChange::SetNodes(BTreeMap::from([(id.get(), member)]));
        let new_log_id = self.raft.change_members(change).await?;

        tracing::info!(node = id.get(), from, to, "the address of a member was changed");
        Ok(new_log_id)
    }

    /// Rejects a new address if the member does not respond there, if its log there lacks
    /// acknowledged entries, or if a different process still responds at the old address.
    async fn check_moved(
        &self,
        old_member: &Member,
        member: &Member,
        term: u64,
    ) -> Result<(), RaftError> {
        let id = member.id;
        let old = &old_member.peer_address;
        let new = &member.peer_address;

        let is_this_node = id == self.id();
        let process = if is_this_node {
            self.peers.process_id()
        } else {
            let hello = self.peers.handshake_at(new, member, term).await.map_err(|reason| {
                RaftError::Membership(format!(
                    "it can't take the place of node {id} at {new}: {reason}"
                ))
            })?;

            // The member's log is known to be complete in two cases. If the member has acknowledged
            // entries in this term, the handshake has just verified that it still has them. An
            // administrator's override to the new address also vouches for it. Otherwise, compare
            // the log with this leader's.
            let is_compared = self.peers.acknowledged(id, term).is_some();
            let vouched_address = self.peers.book().and_then(|book| book.address_override(id, old));
            let log_is_complete = is_compared || vouched_address.as_ref() == Some(new);
            if !log_is_complete
                && !has_earlier_terms(&self.wal, hello.last_log, term).map_err(stopped)?
            {
                return Err(RaftError::Membership(format!(
                    "it is not known whether the log at {new} is the newest of node {id}: another \
                     leader was elected while it was away. If it is no copy and no restored \
                     machine, see \"If the cluster rejects a moved server\" in the manual"
                )));
            }

            hello.process_id
        };

        // Check both the address in the log and the override that this leader uses.
        let overridden = self.peers.book().and_then(|book| book.address_override(id, old));
        for address in [Some(old.clone()), overridden].into_iter().flatten() {
            let Ok(hello) = self.peers.hello(id, &address).await else { continue };
            // Refuse only if a second process runs on the same data directory. The same process id
            // means that the old address is an alias of the new one. Another incarnation means a
            // new server with an empty data directory.
            if hello.process_id != process && hello.incarnation == old_member.incarnation {
                return Err(RaftError::Membership(format!(
                    "node {id} answers at {address} too: two servers have one data directory"
                )));
            }
        }

        Ok(())
    }
}

/// Returns true if a log that ends at `last` contains every entry that this leader of `term` had
/// when it was elected. This check is for a member that has been offline since before the election.
/// The leader does not know what that member had acknowledged, so it requires all entries of
/// earlier terms.
fn has_earlier_terms(wal: &Wal, last: Option<Position>, term: u64) -> Result<bool, WalError> {
    let Some(next) = last.map(|last| last.index.saturating_add(1)) else { return Ok(false) };
    if wal.purged().is_some_and(|purged| purged.index >= next) {
        return Ok(false);
    }

    // Look at the first entry that the member lacks. If it is of this term, the member has all
    // entries of earlier terms.
    let missing = wal.read(next, next.saturating_add(1), 1)?;
    Ok(missing.first().is_none_or(|entry| entry.id.term == term))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use bytes::Bytes;
    use holdfast_core::fs::sim::SimFs;

    use super::*;
    use crate::storage::wal::{LogEntry, Payload, WalOptions};

    #[test]
    fn i7_member_offline_since_before_the_election_needs_all_earlier_entries() {
        let options =
            WalOptions { inline: true, segment_bytes: 16 * 1024, ..WalOptions::default() };
        let wal = Wal::open(SimFs::new(), Path::new("/wal"), options).unwrap();
        let command = |(index, term)| LogEntry {
            id: Position { term, index },
            payload: Payload::Command(Bytes::from_static(b"command")),
        };
        let entries = (0..).zip([1, 2, 2, 2, 3, 3]).map(command).collect();
        wal.append(entries, Box::new(|done| done.unwrap())).unwrap();

        let has = |term, index| has_earlier_terms(&wal, Some(Position { term, index }), 3).unwrap();
        assert!(!has(1, 0) && !has(2, 1) && !has(2, 2), "an older copy, perhaps");
        assert!(has(2, 3) && has(3, 4) && has(3, 5));
        assert!(has(2, 7), "entries that nobody else has were never committed");
        assert!(!has_earlier_terms(&wal, None, 3).unwrap());
    }
}
