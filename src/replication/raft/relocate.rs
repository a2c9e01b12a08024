//! The leader records that the address of a member was changed.
//!
//! openraft warns that changing the address of a member may split a cluster: if the old one and the new one both answer, each half has a
//! majority. So it is done only for a member that says so itself, whose old address answers no more, and whose log has all that it
//! acknowledged: a copy of a data directory, or a machine that was put back, never takes the place of a member that is only away for a moment.

use std::collections::BTreeMap;

use holdfast_core::settings::is_host_and_port;
use holdfast_state::Position;

use super::adapter::consensus::{Members, stopped};
use super::adapter::types::LogId;
use super::api::{Member, RaftError};
use super::link::LeaderLink;
use crate::storage::wal::{Wal, WalError};

impl LeaderLink {
    /// Gives a member the addresses that it says it has now; returns the entry by which it has them.
    pub(super) async fn relocate(&self, member: Member) -> Result<LogId, RaftError> {
        let refuse = |what: String| Err(RaftError::Membership(what));
        let (id, new) = (member.id, &member.peer_address);
        if ![new, &member.client_address].into_iter().all(|address| is_host_and_port(address)) {
            return refuse(format!("an address of node {id} is not host:port"));
        }
        let (known, at, term) = {
            let metrics = self.raft.now();
            let committed = &metrics.committed_membership_config;
            (committed.get_node(&id.get()).cloned(), *committed.log_id(), metrics.current_term)
        };
        let known = known.filter(|known| known.incarnation == member.incarnation);
        let (Some(known), Some(at)) = (known, at) else {
            return refuse(format!("node {id} is not a member"));
        };
        let moved = known.peer_address != *new;
        if known == member {
            let set = self.peers.book().and_then(|book| book.set_instead_of(id, new));
            return match set.filter(|_| id != self.id()) {
                Some(set) => refuse(format!(
                    "node {id} is called at {set}, as `holdfast server set-address` said here, and not at {new}"
                )),
                None => Ok(at),
            };
        }
        if moved {
            self.check_moved(&known, &member, term).await?;
        }
        let _one_at_a_time = self.changing.lock().await;
        let same = {
            let metrics = self.raft.now();
            metrics.membership_config.get_node(&id.get()) == Some(&known)
        };
        if !same {
            return refuse(format!("node {id} was changed meanwhile"));
        }
        self.check_room(&member)?;
        // It is called nowhere until this is committed, unless an administrator said where it is.
        let set = self.peers.book().and_then(|book| book.set_instead_of(id, &known.peer_address));
        let apart = moved && id != self.id() && set.is_none();
        self.check_majority(|_, answering| {
            answering.retain(|answers| !apart || *answers != id.get());
        })
        .await?;
        let (from, to) = (&known.peer_address, new.clone());
        let change = Members::SetNodes(BTreeMap::from([(id.get(), member)]));
        let changed = self.raft.change_members(change).await?;
        tracing::info!(node = id.get(), from, to, "the address of a member was changed");
        Ok(changed)
    }

    /// Refuses a new address where the member is not, or not with all that it acknowledged, and one of two that lead to different servers.
    async fn check_moved(
        &self,
        known: &Member,
        member: &Member,
        term: u64,
    ) -> Result<(), RaftError> {
        let (id, old, new) = (member.id, &known.peer_address, &member.peer_address);
        let own = id == self.id();
        let process = if own {
            self.peers.process()
        } else {
            let hello = self.peers.greet_at(new, member, term).await;
            let hello = hello.map_err(|why| {
                RaftError::Membership(format!(
                    "it can't take the place of node {id} at {new}: {why}"
                ))
            })?;
            // What it acknowledged in this term was compared just now.
            let compared = self.peers.acknowledged(id, term).is_some();
            let vouched = self.peers.book().and_then(|book| book.set_instead_of(id, old));
            let whole = compared || vouched.as_ref() == Some(new);
            if !whole && !has_earlier_terms(&self.wal, hello.last_log, term).map_err(stopped)? {
                return Err(RaftError::Membership(format!(
                    "nobody knows whether the log at {new} is the newest of node {id}: another leader was elected while it was away. If it \
                     is no copy and no restored machine, see \"Move to another site\" in docs/operations.md"
                )));
            }
            hello.process
        };
        // Where the log has it, and where this leader calls it.
        let set = self.peers.book().and_then(|book| book.set_instead_of(id, old));
        for place in [Some(old.clone()), set].into_iter().flatten() {
            let Ok(hello) = self.peers.hello(id, &place).await else { continue };
            // Else it is another name for the same place, or a new server with an empty data directory.
            if hello.process != process && hello.incarnation == known.incarnation {
                return Err(RaftError::Membership(format!(
                    "node {id} answers at {place} too: two servers have one data directory"
                )));
            }
        }
        Ok(())
    }
}

/// Whether a log that ends at `last` has all that this leader of `term` found when it was elected. Nobody knows what a member that was away since
/// before then had acknowledged; it can't be more than that.
fn has_earlier_terms(wal: &Wal, last: Option<Position>, term: u64) -> Result<bool, WalError> {
    let Some(next) = last.map(|last| last.index.saturating_add(1)) else { return Ok(false) };
    if wal.purged().is_some_and(|purged| purged.index >= next) {
        return Ok(false);
    }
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
    fn i7_who_was_away_since_before_an_election_needs_all_entries_from_before_it() {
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
