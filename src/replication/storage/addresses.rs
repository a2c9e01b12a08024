//! Where the members of the cluster are, as the server of a data directory knows it: the file `ADDRESSES`.
//!
//! The membership in the log says where members are reached, and only a leader can change it. This file repeats that for whoever
//! looks at the directory from outside, and holds what an administrator said since (`holdfast server set-address`): after all
//! servers have moved at once they find each other by it, and only then is there a leader. It never stands above the log: such a word holds for
//! the address that it was said of, and ends when the log has another one.

use std::collections::BTreeMap;
use std::path::Path;

use holdfast_core::domain::NodeId;
use holdfast_core::fs::Fs;

use super::layout::{DataDir, LayoutError, read_checked, with_checksum};

const FILE: &str = "ADDRESSES";

/// Where a member is reached by the others.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Place {
    /// `host:port` in the membership.
    recorded: String,
    /// Where it is instead, as an administrator said.
    set: Option<String>,
}

/// Peer addresses of the members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Addresses {
    /// The entry of the log whose membership it is.
    at: u64,
    places: BTreeMap<NodeId, Place>,
}

impl Addresses {
    /// Those of a data directory, which another process may be using; `None` if it was in no cluster yet.
    ///
    /// # Errors
    /// If the file can't be read or is damaged.
    pub fn read(fs: &Fs, data_dir: &Path) -> Result<Option<Self>, LayoutError> {
        let file = data_dir.join(FILE);
        if !fs.exists(&file)? {
            return Ok(None);
        }
        let addresses = match read_checked(fs, &file) {
            Ok(text) => read(&text),
            Err(LayoutError::Damaged { .. }) => None,
            Err(error) => return Err(error),
        };
        addresses.map(Some).ok_or(LayoutError::Addresses { file })
    }

    /// The members and their addresses in the membership, ascending by id.
    pub fn recorded(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.places.iter().map(|(id, place)| (*id, place.recorded.as_str()))
    }

    /// Where a member is instead of at `recorded`, if an administrator said so of this very address.
    pub fn set_instead_of(&self, id: NodeId, recorded: &str) -> Option<&str> {
        self.places.get(&id).filter(|place| place.recorded == recorded)?.set.as_deref()
    }

    /// Notes an administrator's word on where a member is now; false if it is none.
    pub fn set(&mut self, id: NodeId, address: &str) -> bool {
        let Some(place) = self.places.get_mut(&id) else { return false };
        place.set = (place.recorded != address).then(|| address.to_owned());
        true
    }

    /// The same after the entry `at` of the log made this the membership; unchanged if a later one is known, or this is none yet.
    #[must_use]
    pub fn follow<'a>(
        &self,
        at: u64,
        members: impl IntoIterator<Item = (NodeId, &'a str)>,
    ) -> Self {
        let places = members.into_iter().map(|(id, recorded)| {
            let set = self.set_instead_of(id, recorded).map(str::to_owned);
            (id, Place { recorded: recorded.to_owned(), set })
        });
        let places: BTreeMap<_, _> = places.collect();
        if at < self.at || places.is_empty() { self.clone() } else { Self { at, places } }
    }

    /// Where a member is, given its address in the committed membership and in the last one of the log, each with its entry. `None` while
    /// it is moving: the last one has another address and may still be taken back.
    pub fn now(&self, id: NodeId, committed: (u64, &str), last: (u64, &str)) -> Option<String> {
        let known = self.places.get(&id).filter(|_| committed.0 < self.at);
        let (at, recorded) = known.map_or(committed, |place| (self.at, place.recorded.as_str()));
        let moving = last.0 > at && last.1 != recorded;
        let set = self.set_instead_of(id, recorded);
        set.or((!moving).then_some(recorded)).map(str::to_owned)
    }
}

impl DataDir {
    /// The members' addresses as this server noted them; none if they are damaged, which is said.
    ///
    /// # Errors
    /// If the disk failed.
    pub fn addresses(&self) -> Result<Addresses, LayoutError> {
        match Addresses::read(self.fs(), self.path()) {
            Err(error @ LayoutError::Addresses { .. }) => {
                tracing::error!(%error, "the saved addresses of the members can't be read: using those in the log");
                Ok(Addresses::default())
            }
            read => Ok(read?.unwrap_or_default()),
        }
    }

    /// Notes the members' addresses, durably.
    ///
    /// # Errors
    /// If they can't be written.
    pub fn keep_addresses(&self, addresses: &Addresses) -> std::io::Result<()> {
        let mut text = format!("entry {}\n", addresses.at);
        for (id, Place { recorded, set }) in &addresses.places {
            let set = set.as_ref().map(|set| format!(" {set}")).unwrap_or_default();
            text.push_str(&format!("{id} {recorded}{set}\n"));
        }
        let text = with_checksum(text);
        self.fs().write_atomically(&self.path().join(FILE), &text)
    }
}

fn read(text: &str) -> Option<Addresses> {
    let mut lines = text.lines();
    let at = lines.next()?.strip_prefix("entry ")?.parse().ok()?;
    Some(Addresses { at, places: lines.map(read_line).collect::<Option<_>>()? })
}

fn read_line(line: &str) -> Option<(NodeId, Place)> {
    let mut words = line.split(' ');
    let id = NodeId::new(words.next()?.parse().ok()?);
    let place = Place { recorded: words.next()?.to_owned(), set: words.next().map(str::to_owned) };
    words.next().is_none().then_some((id, place))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::layout::ExpectedIdentity;
    use holdfast_core::domain::ClusterId;
    use holdfast_core::fs::sim::SimFs;

    const ONE: NodeId = NodeId::new(1);
    const TWO: NodeId = NodeId::new(2);

    /// Where a member is while no change of the membership is under way.
    fn settled(addresses: &Addresses, id: NodeId, committed: (u64, &str)) -> String {
        addresses.now(id, committed, committed).unwrap()
    }

    #[test]
    fn an_administrators_word_holds_for_the_address_that_it_was_said_of() {
        let members = [(ONE, "old-1:7402"), (TWO, "old-2:7402")];
        let mut addresses = Addresses::default().follow(7, members);
        assert!(addresses.set(ONE, "new-1:7402") && addresses.set(TWO, "old-2:7402"));
        assert!(!addresses.set(NodeId::new(3), "new-3:7402"), "it is not a member");
        let same = addresses.follow(8, members);
        assert_eq!(settled(&same, ONE, (8, "old-1:7402")), "new-1:7402");
        assert_eq!(settled(&same, TWO, (8, "old-2:7402")), "old-2:7402", "nothing changed there");
        // Once the move is recorded, and after one back to where it was.
        for (at, now) in [(9, "new-1:7402"), (10, "old-1:7402")] {
            addresses = addresses.follow(at, [(ONE, now)]);
            assert_eq!(settled(&addresses, ONE, (at, now)), now);
        }
    }

    #[test]
    fn i7_a_member_is_nowhere_while_its_move_may_still_be_taken_back() {
        let (old, new) = ((7, "old:7402"), (9, "new:7402"));
        let mut addresses = Addresses::default().follow(old.0, [(ONE, old.1)]);
        assert_eq!(addresses.now(ONE, old, new), None);
        assert_eq!(addresses.now(ONE, old, (9, old.1)).unwrap(), old.1, "another one moves");
        let moved = addresses.follow(new.0, [(ONE, new.1)]);
        assert_eq!(moved.now(ONE, old, new).unwrap(), new.1, "known from before a restart");
        assert_eq!(moved.now(ONE, old, old).unwrap(), new.1);
        // Most servers have moved: without this word there might be no majority.
        addresses.set(ONE, new.1);
        assert_eq!(addresses.now(ONE, old, new).unwrap(), new.1);
    }

    #[test]
    fn a_server_that_has_not_read_its_log_to_the_end_does_not_go_back_to_older_addresses() {
        let mut addresses = Addresses::default().follow(7, [(ONE, "new:7402")]);
        addresses.set(ONE, "newest:7402");
        let older = (3, "old:7402");
        assert_eq!(addresses.follow(3, [(ONE, older.1)]), addresses);
        assert_eq!(addresses.follow(7, []), addresses, "at its start it knows no membership yet");
        assert_eq!(settled(&addresses, ONE, older), "newest:7402");
        assert_eq!(settled(&addresses, TWO, older), "old:7402");
    }

    #[test]
    fn addresses_are_read_as_they_were_written_and_damage_is_named() {
        let (fs, path) = (Fs::from(SimFs::new()), Path::new("/data"));
        let expected = ExpectedIdentity { cluster: ClusterId::from_bytes([1; 16]), node: ONE };
        let directory = DataDir::open_or_create(fs.clone(), path, expected).unwrap();
        assert_eq!(Addresses::read(&fs, path).unwrap(), None);
        let mut written =
            Addresses::default().follow(7, [(ONE, "[::1]:7402"), (TWO, "host-2:7402")]);
        written.set(TWO, "host-2.example.org:7402");
        directory.keep_addresses(&written).unwrap();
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
