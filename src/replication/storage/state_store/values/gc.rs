//! Garbage collection of the value log.
//!
//! Each flush scans the next part of the index. One pass over the index counts the live bytes in
//! each file. The next pass moves the live values out of the files that are at least half garbage,
//! and those files are then deleted. None of this state is persisted: a new process starts with a
//! counting pass.
//!
//! Erased personal data must also leave files that have little garbage. When an erasure finishes,
//! the file numbers therefore skip to a new generation, and the next pass empties every file of an
//! older generation. The file names record this, so it survives a restart.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::files::{Files, Pointer};
use super::{END_KEY, ValueLog, batch};
use crate::storage::state_store::engine::{EngineError, EngineWrite};

/// Number of value pointers that garbage collection reads from the index at a time, and the minimum
/// that each flush scans.
const PAGE_POINTERS: usize = 1024;
/// A flush scans this many times as many bytes as the previous flush turned into garbage. Garbage
/// therefore grows by a quarter of the live data during one pass, and is gone after at most three
/// passes. Loading a snapshot creates no garbage, and scans almost nothing.
const SCAN_FACTOR: u64 = 4;

/// The number of low bits of a file number that count the files within a generation. If a log uses
/// up these numbers, after 256 GiB, it runs into the next generation. That merely causes one
/// unnecessary rewrite.
const GENERATION_BITS: u32 = 12;

/// Returns the first file number of the generation after that of `file`.
pub(super) const fn next_generation(file: u32) -> u32 {
    (file | ((1 << GENERATION_BITS) - 1)).saturating_add(1)
}

/// Returns true if `file` belongs to an older generation than the file `last`.
const fn is_older_generation(file: u32, last: u32) -> bool {
    next_generation(file) <= last
}

/// The state of one garbage collection pass over the value log's index.
#[derive(Debug, Clone, Default)]
pub(super) struct GcPass {
    /// The next key to scan, or `None` between passes.
    next: Option<Bytes>,
    /// Live bytes counted so far in each file that was full when the pass began.
    used: BTreeMap<u32, u64>,
    /// The numbers of the value log files whose live values this pass moves out, so that the files
    /// can be deleted.
    victims: BTreeSet<u32>,
    /// Whether the victims include the files of older generations.
    is_purging: bool,
}

impl GcPass {
    /// Advances the pass during a flush to the file `last`, and returns the live values that the
    /// flush must rewrite. The amount scanned is proportional to `garbage_bytes`. While files from
    /// before an erasure remain, it is proportional to `written_bytes` if that is larger. The step
    /// ends early once `max_move_bytes` are collected, because the values are held in memory.
    pub(super) fn step(
        &mut self,
        log: &ValueLog,
        last: u32,
        garbage_bytes: u64,
        written_bytes: u64,
        max_move_bytes: u64,
    ) -> Result<Vec<EngineWrite>, EngineError> {
        // Start a new pass over the full files, which are those before `last`. Files of older
        // generations are emptied regardless of how much garbage they contain.
        if self.next.is_none() {
            self.used = log
                .files
                .numbers()
                .into_iter()
                .filter(|file| *file < last)
                .map(|file| (file, 0))
                .collect();
            self.is_purging = self.has_older_files(last);
            self.victims.extend(self.used.keys().filter(|file| is_older_generation(**file, last)));
            self.next = if self.used.is_empty() { None } else { Some(Bytes::new()) };
        }

        // This differs from `is_purging` if a new generation has begun during the pass. The scan
        // then speeds up at once, but only the next pass selects all older files as victims.
        let is_purge_due = self.has_older_files(last);
        let due_bytes = if is_purge_due { garbage_bytes.max(written_bytes) } else { garbage_bytes };

        let mut moved_values = Vec::new();
        let mut moved_bytes = 0;
        let mut scanned_bytes = 0;
        while scanned_bytes <= due_bytes * SCAN_FACTOR
            && let Some(from) = self.next.clone()
        {
            let page = log.index.range(&from, &END_KEY, PAGE_POINTERS)?;
            self.next = match page.last() {
                Some((key, _)) if page.len() == PAGE_POINTERS => {
                    Some([key, &[0][..]].concat().into())
                }
                _ => None,
            };

            for (key, stored) in page {
                let pointer = Pointer::decode(&stored)?;
                let must_move = self.victims.contains(&pointer.at.file);
                if must_move && moved_bytes >= max_move_bytes {
                    self.next = Some(key);
                    return Ok(moved_values);
                }

                let bytes =
                    batch::CHANGE_HEADER_BYTES + key.len() as u64 + u64::from(pointer.length);
                scanned_bytes += bytes;
                self.used.entry(pointer.at.file).and_modify(|used| *used += bytes);
                if must_move {
                    let value = log.read_pointer(&key, stored)?;
                    moved_values.push((key, value));
                    moved_bytes += bytes;
                }
            }
        }
        Ok(moved_values)
    }

    /// Returns true if the pass covers a file of an older generation than the file `last`.
    fn has_older_files(&self, last: u32) -> bool {
        self.used.keys().next().is_some_and(|oldest| is_older_generation(*oldest, last))
    }

    /// Called after the flush. At the end of a pass, deletes the files that the pass has emptied
    /// and selects the next files to empty.
    pub(super) fn reap(&mut self, files: &Files) -> Result<(), EngineError> {
        if self.next.is_some() {
            return Ok(());
        }

        let Self { used, victims, is_purging, .. } = std::mem::take(self);
        for (file, used_bytes) in used {
            if victims.contains(&file) || used_bytes == 0 {
                files.remove(file)?;
            } else if used_bytes * 2 <= files.length(file)? {
                self.victims.insert(file);
            }
        }

        if is_purging {
            tracing::info!(
                "the value log was rewritten: its files from before an erasure are gone"
            );
        }
        Ok(())
    }
}
