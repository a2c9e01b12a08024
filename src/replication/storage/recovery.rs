//! Opens the view at a node's start, or rebuilds it (I2, I4, I5).
//!
//! A view that can't be opened, that ends before the log begins, or that after an unclean stop is not what its heads
//! describe, is thrown away, and this is said loudly. One that is ahead of the log proves that the log lost
//! entries: the node is refused (I7). One that the engine does not come to an end with costs the process: a thread that goes round in
//! circles can't be ended. The next start throws it away unseen. Then the newest whole snapshot takes its
//! place, or nothing if the log begins at its beginning; the consensus applies the rest of the log. Nothing is repaired,
//! and a node that lacks too much is refused.
//!
//! A large view is checked while the node serves from the sections that are checked. Damage that shows then costs the process too.

use std::path::{Path, PathBuf};

use holdfast_state::{Position, StoreError};

use super::caught::caught;
use super::patience::{Pulse, STALL, watched};
use super::snapshot::{SnapshotError, Snapshots};
use super::view::{View, ViewError, ViewOptions};

/// What the log holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogBounds {
    /// Last entry that was purged from its front.
    pub purged: Option<Position>,
    /// Last entry, or the last one purged.
    pub last: Option<Position>,
    /// Last entry known to be committed.
    pub committed: Option<Position>,
}

/// Why the state can't be had.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// Not even a new view can be made.
    #[error("the view in {path} can't be rebuilt")]
    View {
        /// Its directory.
        path: PathBuf,
        /// Why.
        #[source]
        source: ViewError,
    },
    /// I7: the view holds entries that the log does not have. Nothing is applied before the log holds it (I2), so the log
    /// has lost them.
    #[error(
        "the log lost entries: it ends at index {log}, and this node has applied entries up to {view}. It may have \
         acknowledged entries that it no longer has, so it must not come back under this id: remove the node from the \
         cluster, and add it with an empty data directory under a new id (docs/operations.md, \"Replace a node\")"
    )]
    LogShortened {
        /// Where the log ends.
        log: u64,
        /// Where the view ends.
        view: u64,
    },
    /// The state has a version that this program does not know.
    #[error(transparent)]
    Newer(StoreError),
    /// The engine goes round in circles on damaged files. The process must end; its next start throws the view away.
    #[error(
        "the view in {0} is damaged, and its engine hangs when it reads it: restart the server, and the view is \
         thrown away and rebuilt"
    )]
    Endless(PathBuf),
    /// Neither view nor snapshots reach to where the log begins.
    #[error(
        "the state can't be rebuilt: the log begins after index {purged}, and there is no whole view and no whole snapshot \
         that reaches it ({tried} looked at). This node's disk lost data. Do not empty its directory and start it again \
         under this id: remove the node from the cluster, and add it with an empty data directory under a new id \
         (docs/operations.md, \"Replace a node\")"
    )]
    Unrecoverable {
        /// Last index that was purged.
        purged: u64,
        /// Snapshots that were tried, or too old.
        tried: usize,
    },
}

/// Why a view is thrown away.
#[derive(Debug, thiserror::Error)]
enum Unfit {
    #[error("it can't be opened or checked: {0}")]
    Damaged(#[from] ViewError),
    #[error("its engine panicked")]
    Panicked,
    #[error("earlier starts found it damaged, or did not finish its check")]
    Endless,
    #[error("it can't be read: {0}")]
    Thread(#[from] std::io::Error),
    #[error("it ends at {view:?}, which is ahead of the log's end at {log:?}")]
    AheadOfLog { view: Option<Position>, log: Option<Position> },
    #[error("it ends at {view:?}, before the log begins, after {purged:?}")]
    BehindLog { view: Option<Position>, purged: Option<Position> },
}

/// Opens the view in `dir`, or rebuilds it. Blocks; after an unclean stop it reads all records, or has them read meanwhile if there are more than
/// [`ViewOptions::checked_first`].
///
/// # Errors
/// [`RecoveryError::Unrecoverable`] if neither view nor snapshots with the log give the state; a failed disk.
pub fn open_view(
    dir: &Path,
    options: ViewOptions,
    bounds: LogBounds,
    snapshots: &Snapshots,
) -> Result<View, RecoveryError> {
    let fails = |source| RecoveryError::View { path: dir.to_owned(), source };
    let tried = match View::may_be_tried(dir, || can_be_rebuilt(bounds, snapshots)) {
        true => open_fit(dir, options, bounds, snapshots),
        false => Err(Unfit::Endless),
    };
    match tried {
        Ok(Some(view)) => return Ok(view),
        Ok(None) => {
            View::is_endless(dir);
            return Err(RecoveryError::Endless(dir.to_owned()));
        }
        Err(Unfit::AheadOfLog { view, log }) => {
            // It is proof, for every start to come.
            View::was_read(dir).map_err(fails)?;
            let last = |at: Option<Position>| at.map_or(0, |at| at.index);
            return Err(RecoveryError::LogShortened { log: last(log), view: last(view) });
        }
        // It is whole, and of use to the program that it needs.
        Err(Unfit::Damaged(ViewError::Store(newer @ StoreError::NewerState { .. }))) => {
            View::was_read(dir).map_err(fails)?;
            return Err(RecoveryError::Newer(newer));
        }
        Err(why) => {
            tracing::error!(%why, path = %dir.display(), "the view is thrown away and rebuilt")
        }
    }
    View::throw_away(dir).map_err(fails)?;
    let view = View::open(dir, options).map_err(fails)?;
    rebuild(view, bounds, snapshots)
}

/// Whether log and snapshots give the state without the view. Snapshots are read for that: one that has rotted gives nothing.
fn can_be_rebuilt(bounds: LogBounds, snapshots: &Snapshots) -> bool {
    let reaches = |last: Option<Position>| index(last) >= index(bounds.purged);
    bounds.purged.is_none()
        || snapshots.all().iter().any(|file| reaches(file.meta().last) && file.verify().is_ok())
}

/// A view in memory, for simulations: always rebuilt.
///
/// # Errors
/// As [`open_view`].
pub fn open_view_in_memory(
    options: ViewOptions,
    bounds: LogBounds,
    snapshots: &Snapshots,
) -> Result<View, RecoveryError> {
    rebuild(View::in_memory_with(options), bounds, snapshots)
}

/// Work with the view's engine, which may panic on damaged files, or never come to an end: `None`.
fn read<T: Send + 'static>(
    work: impl FnOnce(&Pulse) -> Result<T, ViewError> + Send + 'static,
) -> Result<Option<T>, Unfit> {
    let done = watched(STALL, |pulse| caught(|| work(pulse)).map_err(drop))?;
    match done {
        None => Ok(None),
        Some(Ok(done)) => Ok(Some(done?)),
        Some(Err(())) => Err(Unfit::Panicked),
    }
}

/// Opens the view if it may be used. `None` if the engine does not come to an end with it.
fn open_fit(
    dir: &Path,
    options: ViewOptions,
    bounds: LogBounds,
    snapshots: &Snapshots,
) -> Result<Option<View>, Unfit> {
    let path = dir.to_owned();
    let opened = read(move |pulse| {
        let view = View::open_watched(&path, options, pulse)?;
        let heads = view.engine_heads()?.unwrap_or_default();
        Ok((view, heads.position, heads.records))
    })?;
    let Some((mut view, position, records)) = opened else { return Ok(None) };
    if index(position) < index(bounds.purged) {
        return Err(Unfit::BehindLog { view: position, purged: bounds.purged });
    }
    // A snapshot from another node may reach further than the log did when the node stopped; it is durable by itself.
    let from_snapshot = snapshots.all().iter().any(|file| file.meta().last == position);
    let same_entry = index(position) != index(bounds.last) || position == bounds.last;
    if (index(position) > index(bounds.last) || !same_entry) && !from_snapshot {
        return Err(Unfit::AheadOfLog { view: position, log: bounds.last });
    }
    // Also one without a position is checked: it may hold records all the same, after damage.
    if !view.opened_clean() {
        if !view.opened_empty() {
            tracing::info!("the view was not closed cleanly: checking all its records");
        }
        if records > options.checked_first {
            view.verify_meanwhile(dir)?;
            return Ok(Some(view));
        }
        let checked = read(move |pulse| view.verify_watched(pulse).map(|()| view))?;
        let Some(whole) = checked else { return Ok(None) };
        view = whole;
    }
    View::was_read(dir)?;
    if position.is_none() && bounds.last.is_some() {
        tracing::warn!(path = %dir.display(), "the view is empty; replaying the log from its beginning");
    }
    Ok(Some(view))
}

/// Fills an empty view from the newest whole snapshot, or leaves it empty if the log has everything.
fn rebuild(view: View, bounds: LogBounds, snapshots: &Snapshots) -> Result<View, RecoveryError> {
    let candidates = snapshots.all();
    for file in &candidates {
        let last = file.meta().last;
        if index(last) < index(bounds.purged) {
            tracing::error!(path = %file.path().display(), "the snapshot ends before the log begins");
            continue;
        }
        match snapshots.install(file, &view) {
            Ok(()) => {
                tracing::warn!(path = %file.path().display(), "the view was rebuilt from a snapshot");
                return Ok(view);
            }
            Err(SnapshotError::View(source)) => {
                return Err(RecoveryError::View { path: file.path().to_owned(), source });
            }
            Err(error) => {
                tracing::error!(%error, "the snapshot can't be used; trying an older one")
            }
        }
    }
    match bounds.purged {
        None => {
            tracing::warn!("the view is empty; replaying the log from its beginning");
            Ok(view)
        }
        Some(purged) => {
            Err(RecoveryError::Unrecoverable { purged: purged.index, tried: candidates.len() })
        }
    }
}

/// Positions are compared by index: nothing comes before index 0.
fn index(position: Option<Position>) -> Option<u64> {
    position.map(|position| position.index)
}
