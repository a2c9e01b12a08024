//! The applied state on disk, behind an overlay in memory: a view that can always be rebuilt (I3, I4, I8).
//!
//! A commit goes to the overlay and is visible at once. A background thread freezes the overlay (5 s old, or a size) and
//! brings it to the engine, the applied position with it, all or nothing. Reads look into the overlays first. When the
//! overlays outgrow their cap, commits wait. Nothing durable depends on this room: log and snapshots can rebuild it, so
//! whatever looks damaged is refused here and thrown away by [`super::recovery`]. It never repairs, never guesses, and
//! never reads the log.

mod check;
mod directory;
mod doubted;
mod engine;
mod error;
mod feed;
mod frozen;
#[cfg(any(test, feature = "testing"))]
pub(super) mod fuzzing;
mod home;
mod inner;
mod overlay;
mod pack;
mod read;
mod record;
mod replace;
mod resident;
mod shelves;
mod sums;
#[cfg(test)]
mod tests;
mod values;

use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

pub use error::ViewError;
pub use feed::Changes;
pub use frozen::{Frozen, Part};

use holdfast_state::{Heads, Position, Record, StateVersion, Store, StoreError, Table, WriteSet};

use super::patience::Pulse;
use engine::{Engine, MemoryEngine};
use feed::Feed;
use frozen::Export;
use home::{CHANCES, CleanMark, Home, LAST_CHANCES};
use inner::{Control, Inner};
use shelves::Shelves;
use values::ValueLog;

/// Key of the heads in [`Table::Meta`].
const HEADS_KEY: &[u8] = Heads::record_key().1;

/// A record with its table.
pub type ViewRecord = (Table, Record);

/// Sizes and times of a view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ViewOptions {
    /// Memory of what is not yet in the engine, in bytes; above it commits wait.
    pub overlay_bytes: usize,
    /// Size of the active overlay, in bytes, at which it is written to the engine.
    pub flush_bytes: usize,
    /// Age at which it is written whatever its size.
    pub overlay_age: Duration,
    /// Memory of the engine's cache, in bytes.
    pub cache_bytes: u64,
    /// Most records of a view that is checked after a crash before it is used. A larger one is checked meanwhile.
    pub checked_first: u64,
    /// Newest version of the state that the program knows.
    pub knows: StateVersion,
}

impl Default for ViewOptions {
    fn default() -> Self {
        Self {
            overlay_bytes: 64 * 1024 * 1024,
            flush_bytes: 4 * 1024 * 1024,
            overlay_age: Duration::from_secs(5),
            cache_bytes: 128 * 1024 * 1024,
            checked_first: u64::MAX,
            knows: StateVersion::NEWEST,
        }
    }
}

/// The applied state. Shared by its readers behind an `Arc`; one writer.
#[derive(Debug)]
pub struct View {
    inner: Arc<Inner>,
    writer: Mutex<Option<JoinHandle<()>>>,
    opened_clean: bool,
    opened_empty: bool,
}

impl View {
    /// Opens the view in `dir`, or makes an empty one. Does not check its records: see [`View::opened_clean`] and
    /// [`View::verify`].
    ///
    /// # Errors
    /// If it is damaged or of another format, or a file operation fails. A view that was written by a killed process is no
    /// error.
    pub fn open(dir: &Path, options: ViewOptions) -> Result<Self, ViewError> {
        Self::open_watched(dir, options, &Pulse::default())
    }

    /// Like [`View::open`]; the pulse beats from where the engine reads what may be damaged.
    pub(super) fn open_watched(
        dir: &Path,
        options: ViewOptions,
        pulse: &Pulse,
    ) -> Result<Self, ViewError> {
        let home = Home::open(dir)?;
        let mark = home.take_clean()?;
        let engine =
            Box::new(Shelves::new(ValueLog::open(&home.engine_dir(), options.cache_bytes)?));
        pulse.beat();
        let empty = mark.is_none() && engine.range(&[], None, 1)?.is_empty();
        let mut view = Self::start(options, Some(home), engine)?;
        let heads = view.engine_heads()?;
        heads.as_ref().map_or(Ok(()), |heads| heads.version.check(options.knows))?;
        view.opened_empty = empty;
        view.opened_clean = mark.is_some_and(|mark| {
            mark.state_digest == heads.as_ref().map(Heads::state_digest).unwrap_or_default()
        });
        Ok(view)
    }

    /// An empty view in memory, for simulations: without a thread, it does the writer's work within commits.
    #[must_use]
    pub fn in_memory() -> Self {
        Self::in_memory_with(ViewOptions::default())
    }

    /// Like [`View::in_memory`], with other sizes.
    #[must_use]
    pub fn in_memory_with(options: ViewOptions) -> Self {
        let engine = Box::new(MemoryEngine::default());
        let inner = Self::parts(options, None, engine);
        Self { inner, writer: Mutex::new(None), opened_clean: true, opened_empty: true }
    }

    /// Notes that the view in `dir` is about to be opened and checked. False if it was not closed in order, and starts before this one
    /// did not come to an end with it: throw it away. One that nothing can be made of anew gets more of them.
    pub(super) fn may_be_tried(dir: &Path, can_be_rebuilt: impl FnOnce() -> bool) -> bool {
        Home::enter_doubt(dir, CHANCES)
            || (!can_be_rebuilt() && Home::enter_doubt(dir, LAST_CHANCES))
    }

    /// Notes that the engine came to an end with the view in `dir`.
    pub(super) fn was_read(dir: &Path) -> Result<(), ViewError> {
        Home::leave_doubt(dir)
    }

    /// Notes that the engine does not come to an end with the view in `dir`, so that the next start throws it away.
    pub(super) fn is_endless(dir: &Path) {
        Home::despair(dir);
    }

    /// Whether this process has given up on a view that it had opened. Only a new program can throw it away and rebuild it.
    pub fn was_given_up() -> bool {
        home::GIVEN_UP.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Removes the view in `dir`, if there is one.
    ///
    /// # Errors
    /// If a file can't be removed.
    pub fn throw_away(dir: &Path) -> Result<(), ViewError> {
        Home::throw_away(dir)
    }

    /// Whether an orderly stop left the view, its files are those that the stop left, and so its records need no check.
    pub const fn opened_clean(&self) -> bool {
        self.opened_clean
    }

    /// Whether there was nothing in it: it is new, or its files were deleted.
    pub const fn opened_empty(&self) -> bool {
        self.opened_empty
    }

    /// Waits until all commits so far are in the engine, and the engine has flushed.
    ///
    /// # Errors
    /// If the view has failed, or the disk has no room.
    pub fn flush(&self) -> Result<(), StoreError> {
        if self.writer.lock().is_none() {
            return self.inner.write_out();
        }
        let mut control = self.inner.control.lock();
        let target = control.commits;
        control.wanted = control.wanted.max(target);
        self.inner.wake.notify_all();
        while control.flushed < target {
            control.check()?;
            if control.starved {
                return Err(StoreError::NoRoom);
            }
            self.inner.progress.wait(&mut control);
        }
        control.check()
    }

    /// Keeps everything in memory that is committed, until the guard is dropped: nothing is written to the view's files.
    pub fn hold(&self) -> impl Drop + '_ {
        self.inner.drain.lock()
    }

    /// Whether the disk has too little room for what waits to be written. It waits in memory meanwhile.
    pub fn starved(&self) -> bool {
        self.inner.control.lock().starved
    }

    /// The applied position that the engine holds, flushed or about to be: what a restart finds at least after
    /// [`View::flush`].
    ///
    /// # Errors
    /// If the engine fails or the record is damaged.
    pub fn durable_position(&self) -> Result<Option<Position>, StoreError> {
        Ok(self.engine_heads()?.and_then(|heads| heads.position))
    }

    /// All records as of now, while commits go on and are brought to the engine. No commit waits for it; should more than
    /// 256 MiB of what it still has to read be overwritten meanwhile, it ends with an error instead.
    ///
    /// # Errors
    /// If the engine fails or a record is damaged.
    pub fn freeze(&self) -> Result<Frozen, StoreError> {
        let [all] = self.freeze_parts([(Table::Meta, None)])?;
        Ok(all)
    }

    /// The same in parts, all as of the same moment: for who has to know a later table before an earlier one.
    ///
    /// # Errors
    /// As [`View::freeze`].
    pub fn freeze_parts<const N: usize>(
        &self,
        parts: [Part; N],
    ) -> Result<[Frozen; N], StoreError> {
        let mut overlays = self.inner.overlays.write();
        self.inner.freeze_locked(&mut overlays);
        let exports = parts.map(|part| (Arc::new(Export::new(overlays.epoch, part)), part));
        self.inner.exports.lock().extend(exports.iter().map(|(export, _)| Arc::clone(export)));
        let captured: Vec<_> = overlays.frozen.iter().cloned().collect();
        drop(overlays);
        self.inner.wake.notify_all();
        let frozen = exports.map(|one| Frozen::new(Arc::clone(&self.inner), captured.clone(), one));
        // All of them are made first: one that is dropped goes from the list.
        let frozen: Vec<_> = frozen.into_iter().collect::<Result<_, _>>()?;
        frozen.try_into().map_err(|_| StoreError::Engine("an export is missing".to_owned()))
    }

    /// Notes from now on what reports are made of: see [`View::take_changes`].
    pub fn follow(&self) {
        self.inner.feed.follow();
    }

    /// What was committed to the tables that reports are made of since this was last called, the oldest first.
    pub fn take_changes(&self) -> Changes {
        self.inner.feed.take()
    }

    /// Memory that commits which are not yet in the engine take, in bytes.
    pub fn overlay_bytes(&self) -> u64 {
        self.inner.control.lock().bytes as u64
    }

    /// Whether a commit would go on without waiting.
    pub fn has_room(&self) -> bool {
        let control = self.inner.control.lock();
        control.bytes <= self.inner.options.overlay_bytes
    }

    /// Waits until a commit would go on without waiting.
    ///
    /// # Errors
    /// If the view has failed.
    pub fn wait_for_room(&self) -> Result<(), StoreError> {
        let inline = self.writer.lock().is_none();
        if inline && !self.has_room() {
            return self.inner.write_out();
        }
        let mut control = self.inner.control.lock();
        control.check()?;
        while control.bytes > self.inner.options.overlay_bytes {
            self.inner.wake.notify_all();
            self.inner.progress.wait(&mut control);
            control.check()?;
        }
        Ok(())
    }

    /// Brings everything to the engine, closes it and leaves the marker of an orderly stop. The view refuses everything
    /// afterwards. Without it, the next open has to check all records.
    ///
    /// # Errors
    /// If the view has failed or is still being checked, or a file operation fails; there is no marker then.
    pub fn close_clean(&self) -> Result<(), ViewError> {
        // The check may take minutes, and a service manager waits for seconds. What was committed meanwhile is in the log.
        if self.is_in_doubt() {
            self.inner.refuse_all();
            drop(self.hold());
            self.stop_writer();
            return Err(match self.inner.control.lock().check() {
                Ok(()) | Err(StoreError::Closed) => ViewError::Unchecked,
                Err(damage) => damage.into(),
            });
        }
        self.flush()?;
        let heads = self.engine_heads()?;
        let drain = self.inner.drain.lock();
        self.inner.control.lock().check()?;
        let engine = self.inner.engine.write().take();
        self.inner.refuse_all();
        drop(drain);
        self.stop_writer();
        let Some(engine) = engine else { return Ok(()) };
        let home = self.inner.home.as_ref().map(|home| home.lock().clone());
        engine.close()?;
        if let Some(home) = home {
            let state_digest = heads.as_ref().map(Heads::state_digest).unwrap_or_default();
            home.mark_clean(&CleanMark { state_digest })?;
        }
        Ok(())
    }

    /// The heads that the engine holds.
    pub(super) fn engine_heads(&self) -> Result<Option<Heads>, StoreError> {
        let slot = self.inner.engine.read();
        let engine = Inner::opened(slot.as_deref())?;
        heads_in(engine)
    }

    fn parts(options: ViewOptions, home: Option<Home>, engine: Box<dyn Engine>) -> Arc<Inner> {
        Arc::new(Inner {
            options,
            home: home.map(Mutex::new),
            engine: RwLock::new(Some(engine)),
            overlays: RwLock::default(),
            control: Mutex::new(Control::default()),
            wake: parking_lot::Condvar::new(),
            progress: parking_lot::Condvar::new(),
            exports: Mutex::default(),
            feed: Feed::default(),
            drain: Mutex::new(()),
            in_doubt: Arc::default(),
        })
    }

    fn start(
        options: ViewOptions,
        home: Option<Home>,
        engine: Box<dyn Engine>,
    ) -> Result<Self, ViewError> {
        let inner = Self::parts(options, home, engine);
        let shared = Arc::clone(&inner);
        let writer = std::thread::Builder::new()
            .name("view-writer".to_owned())
            .spawn(move || shared.run_writer())
            .map_err(ViewError::io("start the writer of", Path::new("the view")))?;
        Ok(Self {
            inner,
            writer: Mutex::new(Some(writer)),
            opened_clean: false,
            opened_empty: false,
        })
    }

    fn stop_writer(&self) {
        self.inner.control.lock().stopping = true;
        self.inner.wake.notify_all();
        let writer = self.writer.lock().take();
        if writer.is_some_and(|writer| writer.join().is_err()) {
            tracing::error!("the view's writer panicked");
        }
    }
}

impl Store for View {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.inner.get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        self.inner.scan(table, prefix, from, limit)
    }

    fn commit(&self, changes: WriteSet) -> Result<(), StoreError> {
        for (table, key) in changes.0.keys().filter(|(table, _)| table.is_sequential()) {
            inner::sequential(*table, key)?;
        }
        self.wait_for_room()?;
        self.inner.read_resident()?;
        let mut overlays = self.inner.overlays.write();
        self.inner.feed.note(&changes);
        overlays.resident.note(&changes);
        let before = overlays.active.bytes();
        overlays.active.merge(changes);
        let after = overlays.active.bytes();
        let mut control = self.inner.control.lock();
        control.check()?;
        control.commits += 1;
        control.active_bytes = after;
        control.bytes = (control.bytes + after).saturating_sub(before);
        if control.active_since.is_none() {
            control.active_since = Some(Instant::now());
            self.inner.wake.notify_all();
        }
        let full = after >= self.inner.options.flush_bytes;
        if full {
            self.inner.wake.notify_all();
        }
        drop((control, overlays));
        if full && self.writer.lock().is_none() { self.inner.write_out() } else { Ok(()) }
    }
}

impl Drop for View {
    /// Stops the writer. What is not in the engine yet is left to the log.
    fn drop(&mut self) {
        self.stop_writer();
    }
}

/// The heads that an engine holds.
fn heads_in(engine: &dyn Engine) -> Result<Option<Heads>, StoreError> {
    let (table, key) = Heads::record_key();
    let key = record::engine_key(table, key);
    let Some(stored) = engine.get(&key)? else { return Ok(None) };
    decode_heads(&record::unseal(&key, &stored)?).map(Some)
}

/// The heads from their record.
fn decode_heads(value: &[u8]) -> Result<Heads, StoreError> {
    Heads::decode(value).map_err(|error| StoreError::Corrupt {
        table: Table::Meta,
        what: format!("heads: {error}"),
    })
}
