//! What the view, its writer and its exports share, and the writer's work itself.
//!
//! Locks are taken in this order: `drain`, `overlays`, `control`; `engine` and `exports` alone or after `drain`. Neither
//! `overlays` nor `control` is ever held across I/O.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use bytes::Bytes;
use holdfast_core::fs::{FileSystem as _, StdFs};
use holdfast_state::{StoreError, Table};
use parking_lot::{Condvar, Mutex, RwLock};

use super::engine::{Engine, EngineError, EngineWrite};
use super::feed::Feed;
use super::frozen::Export;
use super::home::Home;
use super::overlay::{Changes, Overlay, Overlays};
use super::record::{engine_key, seal, unseal};
use super::sums::Sums;
use super::{ViewOptions, pack};

/// Engine writes made between two looks at the exports.
const CHUNK: usize = 256;
/// Bytes on disk that are left free beside what an overlay takes there.
const SPARE_BYTES: u64 = 4 << 20;
/// How many times its size an overlay may take on disk, with the blocks that it changes.
const AMPLIFICATION: u64 = 3;
/// How many times as long as a piece took the writer pauses after it, if it has the time; and how long at most.
const PAUSE: u32 = 4;
const LONGEST_PAUSE: Duration = Duration::from_millis(20);
/// How often room is looked at while there is too little.
const LOOK: Duration = Duration::from_secs(1);

/// The parts of a view.
#[derive(Debug)]
pub(super) struct Inner {
    pub(super) options: ViewOptions,
    /// Where it is on disk; `None` for a view in memory.
    pub(super) home: Option<Mutex<Home>>,
    /// `None` once closed.
    pub(super) engine: RwLock<Option<Box<dyn Engine>>>,
    pub(super) overlays: RwLock<Overlays>,
    pub(super) control: Mutex<Control>,
    /// The writer waits here.
    pub(super) wake: Condvar,
    /// Commits and flushes wait here.
    pub(super) progress: Condvar,
    pub(super) exports: Mutex<Vec<Arc<Export>>>,
    pub(super) feed: Feed,
    /// Held by whoever writes to the engine, replaces it or checks it.
    pub(super) drain: Mutex<()>,
    /// Whether the engine is read while it is checked.
    pub(super) in_doubt: Arc<AtomicBool>,
}

/// Numbers that the writer and the committers agree by.
#[derive(Debug, Default)]
pub(super) struct Control {
    /// Memory that all overlays take.
    pub(super) bytes: usize,
    /// Memory that the active overlay takes.
    pub(super) active_bytes: usize,
    /// When the active overlay got its first change.
    pub(super) active_since: Option<Instant>,
    /// Whether frozen overlays wait.
    pub(super) frozen: bool,
    /// Commits so far.
    pub(super) commits: u64,
    /// Commits that are in the engine, flushed.
    pub(super) flushed: u64,
    /// Commits that somebody waits for.
    pub(super) wanted: u64,
    /// Whether the disk has too little room for what waits (I9): sled would not survive a failed write.
    pub(super) starved: bool,
    /// Why nothing works any more.
    pub(super) failure: Option<String>,
    /// Whether it was closed in order.
    pub(super) closed: bool,
    pub(super) stopping: bool,
    /// Tests hold the writer back by it.
    pub(super) held: bool,
}

impl Control {
    /// Refuses if the view has failed.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        match &self.failure {
            Some(failure) => Err(StoreError::Engine(format!("the view has stopped: {failure}"))),
            None if self.closed => Err(StoreError::Closed),
            None => Ok(()),
        }
    }

    fn due_in(&self, options: &ViewOptions, now: Instant) -> Option<Duration> {
        if self.held || self.failure.is_some() {
            return None;
        }
        let urgent = self.frozen
            || self.active_bytes >= options.flush_bytes
            || self.bytes > options.overlay_bytes;
        if urgent || self.wanted > self.flushed {
            return Some(Duration::ZERO);
        }
        let since = self.active_since?;
        Some(options.overlay_age.saturating_sub(now.saturating_duration_since(since)))
    }
}

impl Inner {
    /// The engine in its slot.
    pub(super) fn opened(slot: Option<&dyn Engine>) -> Result<&dyn Engine, StoreError> {
        slot.ok_or(StoreError::Closed)
    }

    /// Runs the writer until the view stops or fails.
    pub(super) fn run_writer(&self) {
        loop {
            {
                let mut control = self.control.lock();
                loop {
                    if control.stopping || control.failure.is_some() {
                        return;
                    }
                    match control.due_in(&self.options, Instant::now()) {
                        Some(Duration::ZERO) => break,
                        Some(rest) => {
                            let _timed_out = self.wake.wait_for(&mut control, rest);
                        }
                        None => self.wake.wait(&mut control),
                    }
                }
            }
            match if self.may_fit() { self.write_out() } else { Ok(()) } {
                Ok(()) => {}
                Err(StoreError::Closed) => return,
                Err(error) => return tracing::error!(%error, "the view can't be written any more"),
            }
            let mut control = self.control.lock();
            if control.starved && !control.stopping {
                let _timed_out = self.wake.wait_for(&mut control, LOOK);
            }
        }
    }

    /// Whether the disk seems to have room for what is to be written. Only the write itself shows that it has.
    fn may_fit(&self) -> bool {
        let Some(home) = &self.home else { return true };
        let path = home.lock().engine_dir();
        // If the room can't be asked for, the write itself shows what is wrong.
        let free = StdFs.available_bytes(&path).unwrap_or(u64::MAX);
        let mut control = self.control.lock();
        let fits = free >= (control.bytes as u64).saturating_mul(AMPLIFICATION) + SPARE_BYTES;
        if !fits {
            self.note_starved(&mut control, true);
        }
        fits
    }

    pub(super) fn note_starved(&self, control: &mut Control, starved: bool) {
        if control.starved != starved {
            tracing::warn!(starved, "disk space for the view");
            control.starved = starved;
            self.progress.notify_all();
        }
    }

    /// Brings all commits so far to the engine and flushes it. A failure poisons the view; on a full disk what is left
    /// stays in memory.
    pub(super) fn write_out(&self) -> Result<(), StoreError> {
        let _drain = self.drain.lock();
        self.control.lock().check()?;
        let commits = self.freeze_locked(&mut self.overlays.write());
        loop {
            let oldest = self.overlays.read().frozen.front().cloned();
            let Some(overlay) = oldest else { break };
            match self.write_overlay(&overlay) {
                Ok(true) => {}
                Ok(false) => {
                    self.note_starved(&mut self.control.lock(), true);
                    return Ok(());
                }
                Err(error) => {
                    self.poison(&error);
                    return Err(error);
                }
            }
            let more = {
                let mut overlays = self.overlays.write();
                overlays.frozen.pop_front();
                !overlays.frozen.is_empty()
            };
            let mut control = self.control.lock();
            control.bytes = control.bytes.saturating_sub(overlay.bytes());
            control.flushed = overlay.commits;
            control.frozen = more;
            self.progress.notify_all();
        }
        // A commit without changes leaves no overlay behind.
        let mut control = self.control.lock();
        control.flushed = control.flushed.max(commits);
        self.note_starved(&mut control, false);
        self.progress.notify_all();
        Ok(())
    }

    /// Freezes the active overlay, and says how many commits are frozen or written by now.
    pub(super) fn freeze_locked(&self, overlays: &mut Overlays) -> u64 {
        let mut control = self.control.lock();
        overlays.freeze(control.commits);
        control.active_bytes = 0;
        control.active_since = None;
        control.frozen = !overlays.frozen.is_empty();
        control.commits
    }

    /// Refuses everything from now on: it is closed in order.
    pub(super) fn refuse_all(&self) {
        self.control.lock().closed = true;
        self.progress.notify_all();
        self.wake.notify_all();
    }

    /// Makes everything fail from now on.
    pub(super) fn poison(&self, error: &StoreError) {
        let mut control = self.control.lock();
        control.failure.get_or_insert_with(|| error.to_string());
        self.progress.notify_all();
        self.wake.notify_all();
    }

    /// Leaves processor and disk to writes for a while, as long as nobody waits for this work and the next overlay is not full. All servers come to
    /// the same overlay at the same moment, so that no majority would be free of it.
    #[allow(clippy::disallowed_methods, reason = "it waits for nothing; it only goes slower")]
    fn make_way(&self, took: Duration) {
        let control = self.control.lock();
        let has_time = control.active_bytes < self.options.flush_bytes
            && control.bytes <= self.options.overlay_bytes / 2
            && control.wanted <= control.flushed;
        drop(control);
        if has_time && self.home.is_some() {
            std::thread::sleep((took * PAUSE).min(LONGEST_PAUSE));
        }
    }

    /// False if the disk is full. All of it is written again later: the overlay is what is read until then.
    fn write_overlay(&self, overlay: &Overlay) -> Result<bool, StoreError> {
        let slot = self.engine.read();
        let engine = Self::opened(slot.as_deref())?;
        for chunk in engine_writes(engine, overlay)?.chunks(CHUNK) {
            let exports = self.exports.lock().clone();
            for export in exports {
                export.before_write(engine, overlay.epoch, chunk)?;
            }
            let begun = Instant::now();
            engine.apply(chunk)?;
            self.make_way(begun.elapsed());
        }
        Ok(engine.flush()?)
    }
}

/// What brings an overlay to the engine: sorted, then the records about the state itself, then the sums.
pub(super) fn engine_writes(
    engine: &dyn Engine,
    overlay: &Overlay,
) -> Result<Vec<EngineWrite>, StoreError> {
    let mut writes = Vec::new();
    for (table, changes) in overlay.tables() {
        if table.is_sequential() {
            pack_changes(engine, *table, changes, &mut writes)?;
        } else if *table != Table::Meta {
            writes.extend(changes.iter().map(|(key, value)| plain(*table, key, value.as_ref())));
        }
    }
    if let Some(changes) = overlay.tables().get(&Table::Meta) {
        writes.extend(changes.iter().map(|(key, value)| plain(Table::Meta, key, value.as_ref())));
    }
    if overlay.sums.get().is_none() {
        let mut sums = Sums::of(engine)?;
        for (key, new) in &writes {
            sums.change(key, engine.get(key)?.as_ref(), new.as_ref());
        }
        overlay.sums.get_or_init(|| sums.write());
    }
    writes.extend(overlay.sums.get().cloned());
    Ok(writes)
}

/// The engine write of an unpacked record.
pub(super) fn plain(table: Table, key: &[u8], value: Option<&Bytes>) -> EngineWrite {
    let key = engine_key(table, key);
    let value = value.map(|value| seal(&key, value));
    (key, value)
}

/// The engine write of a block; one without records is removed.
pub(super) fn packed(
    table: Table,
    start: u64,
    block: &pack::Block,
) -> Result<EngineWrite, StoreError> {
    let key = pack::block_key(table, start);
    let value = if block.is_empty() { None } else { Some(seal(&key, &pack::encode(block)?)) };
    Ok((key, value))
}

fn pack_changes(
    engine: &dyn Engine,
    table: Table,
    changes: &Changes,
    writes: &mut Vec<EngineWrite>,
) -> Result<(), StoreError> {
    let mut open: Option<(u64, pack::Block)> = None;
    for (key, value) in changes {
        let number = sequential(table, key)?;
        let start = pack::block_start(number);
        if open.as_ref().is_none_or(|(opened, _)| *opened != start) {
            if let Some((start, block)) = open.take() {
                writes.push(packed(table, start, &block)?);
            }
            open = Some((start, stored_block(engine, table, start)?));
        }
        if let Some((_, block)) = &mut open {
            match value {
                Some(value) => block.insert(number, value.clone()),
                None => block.remove(&number),
            };
        }
    }
    if let Some((start, block)) = open {
        writes.push(packed(table, start, &block)?);
    }
    Ok(())
}

/// The number that a key of a sequential table stands for.
pub(super) fn sequential(table: Table, key: &[u8]) -> Result<u64, StoreError> {
    pack::sequence(key).ok_or_else(|| StoreError::Corrupt {
        table,
        what: "a sequential table's key must have eight bytes".to_owned(),
    })
}

/// The block that holds `number`, as the engine has it.
pub(super) fn stored_block(
    engine: &dyn Engine,
    table: Table,
    number: u64,
) -> Result<pack::Block, StoreError> {
    let key = pack::block_key(table, number);
    match engine.get(&key).map_err(|EngineError(what)| StoreError::Engine(what))? {
        Some(stored) => pack::decode(table, pack::block_start(number), &unseal(&key, &stored)?),
        None => Ok(pack::Block::new()),
    }
}
