//! I5: simulates a power cut at every file operation while snapshots are built and received.

use std::path::Path;

use holdfast_core::fs::sim::{SimFs, Survivors};
use holdfast_core::fs::{FileSystem as _, StdFs};
use holdfast_core::testing::sample;
use holdfast_state::MemoryStore;

use super::tests::{at, commit, difference};
use super::*;
use crate::storage::state_store::StateStoreOptions;

const DIR: &str = "/data/snapshots";

/// A snapshot published by another node. It is newer than the snapshots that the script builds
/// before receiving it.
struct PeerSnapshot {
    _dir: tempfile::TempDir,
    file: SnapshotFile,
}

impl PeerSnapshot {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store =
            StateStore::open(&dir.path().join("state"), StateStoreOptions::default()).unwrap();
        let model = MemoryStore::default();
        (0..30).for_each(|index| commit(&store, &model, index));

        let snapshots = Snapshots::open(StdFs, &dir.path().join("snapshots")).unwrap();
        let file = snapshots.build(&store).unwrap();
        Self { _dir: dir, file }
    }
}

/// Creates a simulated disk with a data directory.
fn create_disk() -> SimFs {
    let fs = SimFs::new();
    fs.create_dir_all(Path::new(DIR).parent().unwrap()).unwrap();
    fs.sync_dir(Path::new("/")).unwrap();
    fs
}

/// Builds a snapshot, derives a second one from it, receives one, and builds another, stopping at
/// the first failure. Returns the indexes of the published snapshots: once a snapshot is published,
/// the log may be purged up to its index.
fn run_script(fs: &SimFs, other: &PeerSnapshot) -> Vec<u64> {
    let mut published = Vec::new();
    match publish_snapshots(fs, other, &mut published) {
        Ok(()) => assert_eq!(published, [9, 19, 29, 39]),
        Err(error) => assert!(matches!(error, SnapshotError::Io(_)), "{error}"),
    }
    published
}

/// Performs the steps of [`run_script`], and adds the index of each snapshot to `published`.
fn publish_snapshots(
    fs: &SimFs,
    other: &PeerSnapshot,
    published: &mut Vec<u64>,
) -> Result<(), SnapshotError> {
    let dir = tempfile::tempdir().unwrap();
    let store = StateStore::open(&dir.path().join("state"), StateStoreOptions::default()).unwrap();
    let model = MemoryStore::default();
    let snapshots = Snapshots::open(fs.clone(), Path::new(DIR))?;

    let mut next = 0;
    for last in [9, 19, 39] {
        let before = model.records();
        (next..=last).for_each(|index| commit(&store, &model, index));
        next = last + 1;

        if last == 19
            && let Some(base) = snapshots.current()
        {
            let changes = difference(&before, &model);
            snapshots.build_from(&store, base.reader()?, changes, &mut drop)?;
        } else {
            snapshots.build(&store)?;
        }
        published.push(last);

        if last == 19 {
            receive(&snapshots, &other.file)?;
            published.push(29);
        }
    }
    Ok(())
}

fn receive(snapshots: &Snapshots, file: &SnapshotFile) -> Result<(), SnapshotError> {
    let mut receiver = snapshots.receiver(file.bytes(), StateStore::in_memory().into())?;

    let mut offset = 0;
    while offset < file.bytes() {
        let chunk = file.read_chunk(offset, 20_000).unwrap();
        receiver.write_chunk(offset, &chunk)?;
        offset += chunk.len() as u64;
    }

    receiver.finish()?;
    Ok(())
}

/// Checks the invariants of the disk after a power cut, given the snapshots that had been
/// published.
fn check_invariants(fs: &SimFs, published: &[u64]) -> Result<(), String> {
    let snapshots =
        Snapshots::open(fs.clone(), Path::new(DIR)).map_err(|error| error.to_string())?;
    for file in snapshots.all() {
        file.verify().map_err(|error| format!("a published file is not whole: {error}"))?;
    }

    let newest = snapshots.current().and_then(|file| file.meta().last);
    if newest < published.last().and_then(|index| at(*index)) {
        return Err(format!("{newest:?} is the newest, and {published:?} were published"));
    }

    let names = fs.read_dir(Path::new(DIR)).unwrap();
    match names.iter().find(|name| name.ends_with(TEMPORARY_SUFFIX)) {
        Some(leftover) => Err(format!("{leftover} is left")),
        None => Ok(()),
    }
}

#[test]
fn i5_published_snapshots_survive_a_power_cut_at_any_operation() {
    let other = PeerSnapshot::new();
    let whole = create_disk();
    run_script(&whole, &other);
    let points = whole.operations();
    assert!(points > 20, "{points}");

    for point in sample(0..points) {
        let fs = create_disk();
        fs.power_cut_at(point);
        let published = run_script(&fs, &other);

        for survivors in
            [Survivors::None, Survivors::All, Survivors::Random(point), Survivors::Random(!point)]
        {
            let result = check_invariants(&fs.crash(survivors), &published);
            assert_eq!(result, Ok(()), "cut at operation {point} of {points}, {survivors:?}");
        }
    }
}

#[test]
fn i5_crash_check_detects_a_disk_that_ignores_fsync() {
    let other = PeerSnapshot::new();
    let fs = create_disk();
    fs.set_lying_sync(true);
    let published = run_script(&fs, &other);

    assert!(check_invariants(&fs.crash(Survivors::None), &published).is_err());
}

#[test]
fn i5_a_snapshot_whose_sync_or_write_fails_is_not_published() {
    let other = PeerSnapshot::new();
    let whole = create_disk();
    run_script(&whole, &other);

    for n in sample(1..whole.syncs()) {
        let fs = create_disk();
        fs.fail_sync(n);
        let published = run_script(&fs, &other);
        assert!(published.len() < 4, "sync {n} failed and nobody noticed");
        assert_eq!(check_invariants(&fs.crash(Survivors::None), &published), Ok(()), "sync {n}");
        assert_eq!(check_invariants(&fs.restart(), &published), Ok(()), "sync {n}");
    }

    for n in sample(1..=whole.operations()) {
        let fs = create_disk();
        fs.fail_write(n);
        let published = run_script(&fs, &other);
        assert_eq!(check_invariants(&fs.crash(Survivors::None), &published), Ok(()), "write {n}");
    }
}
