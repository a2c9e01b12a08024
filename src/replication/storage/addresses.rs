//! The `ADDRESSES` file: the peer addresses of the cluster members, as known to the server that
//! owns the data directory.
//!
//! The membership in the Raft log defines the members' addresses, and only a leader can change it.
//! This file holds a copy for tools that read the directory from outside the server, plus any
//! overrides that an administrator has set since (`holdfast server set-address`). After all servers
//! have moved at once, they need the overrides to find each other before they can elect a leader.
//! The file never takes precedence over the log: an override applies only to the address that it
//! replaced, and expires when the log records a different address.

use std::collections::BTreeMap;
use std::path::Path;

use holdfast_core::domain::NodeId;
use holdfast_core::fs::Fs;

use super::layout::{DataDir, LayoutError, read_checked, with_checksum};

const FILE: &str = "ADDRESSES";

/// The address at which the other members reach one member.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MemberAddress {
    /// The `host:port` recorded in the membership.
    recorded: String,
    /// The administrator's override of the recorded address, if any.
    overridden: Option<String>,
}

/// A member's address as a membership in the log records it.
#[derive(Debug, Clone, Copy)]
pub struct LoggedAddress<'a> {
    /// The log index of the membership.
    pub log_index: u64,
    pub address: &'a str,
}

/// The contents of the `ADDRESSES` file: each member's peer address and any administrator's
/// override.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Addresses {
    /// Index of the log entry that established this membership.
    log_index: u64,
    by_node: BTreeMap<NodeId, MemberAddress>,
}

impl Addresses {
    /// Reads the addresses from a data directory, which may be in use by another process. Returns
    /// `None` if the node has not joined a cluster yet.
    pub fn read(fs: &Fs, data_dir: &Path) -> Result<Option<Self>, LayoutError> {
        let file = data_dir.join(FILE);
        if !fs.exists(&file)? {
            return Ok(None);
        }

        let addresses = match read_checked(fs, &file) {
            Ok(text) => parse_addresses(&text),
            Err(LayoutError::Damaged { .. }) => None,
            Err(error) => return Err(error),
        };
        addresses.map(Some).ok_or(LayoutError::Addresses { file })
    }

    /// Returns the members and the addresses recorded in the membership, in ascending order of node
    /// id.
    pub fn recorded(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.by_node.iter().map(|(id, member)| (*id, member.recorded.as_str()))
    }

    /// Returns the override for a member, if an administrator set one for exactly the address
    /// `recorded`.
    pub fn override_for(&self, id: NodeId, recorded: &str) -> Option<&str> {
        self.by_node.get(&id).filter(|member| member.recorded == recorded)?.overridden.as_deref()
    }

    /// Records an administrator's override of a member's address. Returns false if `id` is not a
    /// member.
    pub fn set_override(&mut self, id: NodeId, address: &str) -> bool {
        let Some(member) = self.by_node.get_mut(&id) else { return false };
        member.overridden =
            if member.recorded == address { None } else { Some(address.to_owned()) };
        true
    }

    /// Returns the addresses updated to the membership of the log entry at `log_index`. They are
    /// unchanged if a later membership is already known or `members` is empty.
    #[must_use]
    pub fn with_membership<'a>(
        &self,
        log_index: u64,
        members: impl IntoIterator<Item = (NodeId, &'a str)>,
    ) -> Self {
        let by_node: BTreeMap<_, _> = members
            .into_iter()
            .map(|(id, recorded)| {
                let overridden = self.override_for(id, recorded).map(str::to_owned);
                (id, MemberAddress { recorded: recorded.to_owned(), overridden })
            })
            .collect();

        if log_index < self.log_index || by_node.is_empty() {
            self.clone()
        } else {
            Self { log_index, by_node }
        }
    }

    /// Returns a member's current address, given its address in the committed membership and in the
    /// log's latest membership. Returns `None` while the member is moving: the latest membership
    /// has a different address and may still be rolled back.
    pub fn current_address(
        &self,
        id: NodeId,
        committed: LoggedAddress<'_>,
        last: LoggedAddress<'_>,
    ) -> Option<String> {
        // If this file was saved from a later membership than the committed one that the caller
        // knows, the address in the file is the newer one.
        let recorded = match self.by_node.get(&id) {
            Some(member) if committed.log_index < self.log_index => {
                LoggedAddress { log_index: self.log_index, address: &member.recorded }
            }
            _ => committed,
        };
        let is_moving = last.log_index > recorded.log_index && last.address != recorded.address;

        match self.override_for(id, recorded.address) {
            Some(overridden) => Some(overridden.to_owned()),
            None if is_moving => None,
            None => Some(recorded.address.to_owned()),
        }
    }
}

impl DataDir {
    /// Returns the member addresses that this server saved. If the file is damaged, logs an error
    /// and returns an empty set.
    pub fn addresses(&self) -> Result<Addresses, LayoutError> {
        match Addresses::read(self.fs(), self.path()) {
            Err(error @ LayoutError::Addresses { .. }) => {
                tracing::error!(
                    %error,
                    event = "data_dir.addresses_damaged",
                    "the saved addresses of the members can't be read: using those in the log"
                );
                Ok(Addresses::default())
            }
            read => Ok(read?.unwrap_or_default()),
        }
    }

    /// Saves the member addresses durably.
    pub fn save_addresses(&self, addresses: &Addresses) -> std::io::Result<()> {
        let mut text = format!("entry {}\n", addresses.log_index);
        for (id, MemberAddress { recorded, overridden }) in &addresses.by_node {
            let suffix =
                overridden.as_ref().map(|address| format!(" {address}")).unwrap_or_default();
            text.push_str(&format!("{id} {recorded}{suffix}\n"));
        }

        let text = with_checksum(text);
        self.fs().write_atomically(&self.path().join(FILE), &text)
    }
}

fn parse_addresses(text: &str) -> Option<Addresses> {
    let mut lines = text.lines();
    let log_index = lines.next()?.strip_prefix("entry ")?.parse().ok()?;
    let by_node = lines.map(parse_member_line).collect::<Option<_>>()?;
    Some(Addresses { log_index, by_node })
}

fn parse_member_line(line: &str) -> Option<(NodeId, MemberAddress)> {
    let mut words = line.split(' ');
    let id = NodeId::new(words.next()?.parse().ok()?);
    let member = MemberAddress {
        recorded: words.next()?.to_owned(),
        overridden: words.next().map(str::to_owned),
    };
    words.next().is_none().then_some((id, member))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::layout::ExpectedIdentity;
    use holdfast_core::domain::ClusterId;
    use holdfast_core::fs::sim::SimFs;

    const ONE: NodeId = NodeId::new(1);
    const TWO: NodeId = NodeId::new(2);

    const fn logged(log_index: u64, address: &str) -> LoggedAddress<'_> {
        LoggedAddress { log_index, address }
    }

    /// Returns a member's address when no membership change is in progress.
    fn stable_address(addresses: &Addresses, id: NodeId, committed: LoggedAddress<'_>) -> String {
        addresses.current_address(id, committed, committed).unwrap()
    }

    #[test]
    fn override_applies_only_to_the_address_it_replaced() {
        let members = [(ONE, "old-1:7402"), (TWO, "old-2:7402")];
        let mut addresses = Addresses::default().with_membership(7, members);
        assert!(
            addresses.set_override(ONE, "new-1:7402") && addresses.set_override(TWO, "old-2:7402")
        );
        assert!(!addresses.set_override(NodeId::new(3), "new-3:7402"), "it is not a member");

        let same = addresses.with_membership(8, members);
        assert_eq!(stable_address(&same, ONE, logged(8, "old-1:7402")), "new-1:7402");
        assert_eq!(
            stable_address(&same, TWO, logged(8, "old-2:7402")),
            "old-2:7402",
            "nothing changed there"
        );

        // Check after the move is recorded, and again after a move back to the original address.
        for (log_index, address) in [(9, "new-1:7402"), (10, "old-1:7402")] {
            addresses = addresses.with_membership(log_index, [(ONE, address)]);
            assert_eq!(stable_address(&addresses, ONE, logged(log_index, address)), address);
        }
    }

    #[test]
    fn i7_member_has_no_address_while_its_move_is_uncommitted() {
        let old = logged(7, "old:7402");
        let new = logged(9, "new:7402");
        let mut addresses =
            Addresses::default().with_membership(old.log_index, [(ONE, old.address)]);
        assert_eq!(addresses.current_address(ONE, old, new), None);

        assert_eq!(
            addresses.current_address(ONE, old, logged(9, old.address)).unwrap(),
            old.address,
            "another one moves"
        );

        let moved = addresses.with_membership(new.log_index, [(ONE, new.address)]);
        assert_eq!(
            moved.current_address(ONE, old, new).unwrap(),
            new.address,
            "known from before a restart"
        );
        assert_eq!(moved.current_address(ONE, old, old).unwrap(), new.address);

        // If most servers have moved, there might be no quorum without this override.
        addresses.set_override(ONE, new.address);
        assert_eq!(addresses.current_address(ONE, old, new).unwrap(), new.address);
    }

    #[test]
    fn log_replay_does_not_revert_to_older_addresses() {
        let mut addresses = Addresses::default().with_membership(7, [(ONE, "new:7402")]);
        addresses.set_override(ONE, "newest:7402");
        let older = logged(3, "old:7402");

        assert_eq!(addresses.with_membership(3, [(ONE, older.address)]), addresses);
        assert_eq!(
            addresses.with_membership(7, []),
            addresses,
            "at its start it knows no membership yet"
        );

        assert_eq!(stable_address(&addresses, ONE, older), "newest:7402");
        assert_eq!(stable_address(&addresses, TWO, older), "old:7402");
    }

    #[test]
    fn addresses_round_trip_and_damage_is_reported() {
        let fs = Fs::from(SimFs::new());
        let path = Path::new("/data");
        let expected = ExpectedIdentity { cluster: ClusterId::from_bytes([1; 16]), node: ONE };
        let directory = DataDir::open_or_create(fs.clone(), path, expected).unwrap();
        assert_eq!(Addresses::read(&fs, path).unwrap(), None);

        let mut written =
            Addresses::default().with_membership(7, [(ONE, "[::1]:7402"), (TWO, "host-2:7402")]);
        written.set_override(TWO, "host-2.example.org:7402");
        directory.save_addresses(&written).unwrap();
        assert_eq!(Addresses::read(&fs, path).unwrap(), Some(written));

        let lines = ["1 host:1\n", "entry 1\n1\n", "entry 1\n1 host:1 host:2 host:3\n"];
        let malformed = lines.map(|line| with_checksum(line.to_owned()));
        for text in malformed.into_iter().chain([b"1 host:1\ncrc32c 00000000\n".to_vec()]) {
            fs.write_atomically(&path.join(FILE), &text).unwrap();
            let error = Addresses::read(&fs, path).unwrap_err().to_string();
            assert!(error.contains("ADDRESSES is damaged"), "{error}");
        }
    }
}
