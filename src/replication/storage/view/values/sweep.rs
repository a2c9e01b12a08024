//! Garbage collection of the value log.
//!
//! Each flush looks at the next piece of the index. One pass over it counts what is still in use of each file. The next pass takes the values out of
//! those that are half garbage or more, and then these files go. Nothing of this is stored: a new process begins with counting.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::files::{Files, Pointer};
use super::{END_KEY, ValueLog, batch};
use crate::storage::view::engine::{EngineError, EngineWrite};

/// Pointers that are read at once, and at least with each flush.
const PAGE: usize = 1024;
/// How many times as many bytes as it writes a flush looks at. So a pass adds a quarter of what is in use, and garbage is gone after three at most.
const PACE: u64 = 4;

/// A pass over the index.
#[derive(Debug, Clone, Default)]
pub(super) struct Sweep {
    /// The next key to look at; `None` between two passes.
    next: Option<Bytes>,
    /// Bytes in use so far of each file that was full when it began.
    used: BTreeMap<u32, u64>,
    /// Files that it empties.
    victims: BTreeSet<u32>,
}

impl Sweep {
    /// Goes on beside a flush of so many bytes to the file `last`. Gives the values that this flush has to take along, and no further one beyond `most` bytes:
    /// they are in memory meanwhile.
    pub(super) fn step(
        &mut self,
        log: &ValueLog,
        last: u32,
        written: u64,
        most: u64,
    ) -> Result<Vec<EngineWrite>, EngineError> {
        if self.next.is_none() {
            let full = log.files.numbers().into_iter().filter(|file| *file < last);
            self.used = full.map(|file| (file, 0)).collect();
            self.next = (!self.used.is_empty()).then(Bytes::new);
        }
        let (mut moved, mut moved_bytes, mut seen) = (Vec::new(), 0, 0);
        while let Some(from) = self.next.clone().filter(|_| seen <= written * PACE) {
            let page = log.index.range(&from, &END_KEY, PAGE)?;
            let last = page.last().filter(|_| page.len() == PAGE);
            self.next = last.map(|(key, _)| [key, &[0][..]].concat().into());
            for (key, stored) in page {
                let pointer = Pointer::decode(&stored)?;
                let moves = self.victims.contains(&pointer.at.file);
                if moves && moved_bytes >= most {
                    self.next = Some(key);
                    return Ok(moved);
                }
                let bytes = batch::HEADER + key.len() as u64 + u64::from(pointer.length);
                seen += bytes;
                self.used.entry(pointer.at.file).and_modify(|used| *used += bytes);
                if moves {
                    let value = log.follow(&key, stored)?;
                    moved.push((key, value));
                    moved_bytes += bytes;
                }
            }
        }
        Ok(moved)
    }

    /// After the flush: at the end of a pass the files go that it has emptied, and the next ones are chosen.
    pub(super) fn reap(&mut self, files: &Files) -> Result<(), EngineError> {
        if self.next.is_some() {
            return Ok(());
        }
        let Self { used, victims, .. } = std::mem::take(self);
        for (file, used) in used {
            if victims.contains(&file) || used == 0 {
                files.remove(file)?;
            } else if used * 2 <= files.length(file)? {
                self.victims.insert(file);
            }
        }
        Ok(())
    }
}
