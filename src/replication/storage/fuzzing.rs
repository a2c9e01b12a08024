//! Fuzz targets for the files of the data directory, as read from a disk or received from another
//! node.
//!
//! Each input is tried as is, and again with its checksums recomputed. Checksums catch random
//! corruption, so the code behind them is reached only by data from a faulty or hostile writer.

use std::path::Path;

use holdfast_core::domain::NodeId;
use holdfast_core::fs::sim::SimFs;
use holdfast_core::fs::{FileSystem as _, OpenMode};
use holdfast_core::fuzzing::{CLUSTER, parts};

use super::layout::{DataDir, ExpectedIdentity};
use super::{layout, snapshot, state_store, wal};

/// Creates a simulated disk that contains only this file.
pub(super) fn disk(path: &Path, bytes: &[u8]) -> std::io::Result<SimFs> {
    let fs = SimFs::new();
    fs.create_dir_all(holdfast_core::fs::parent(path))?;

    let file = fs.open(path, OpenMode::CreateNew)?;
    file.write_at(bytes, 0)?;
    file.sync_all()?;
    Ok(fs)
}

/// Fuzzes a WAL that consists of a single segment.
pub fn wal(bytes: &[u8]) -> bool {
    let unmodified = wal::fuzzing::opens(bytes);
    wal::fuzzing::opens(&wal::fuzzing::with_fixed_checksums(bytes)) || unmodified
}

/// Fuzzes a snapshot received from another node.
pub fn snapshot(bytes: &[u8]) -> bool {
    let unmodified = snapshot::fuzzing::is_accepted(bytes);
    snapshot::fuzzing::is_accepted(&snapshot::fuzzing::with_fixed_checksums(bytes)) || unmodified
}

/// Fuzzes the state store's formats: an engine key with its value, a value log batch, and the
/// structures that locate records.
pub fn state_store(bytes: &[u8]) -> bool {
    state_store::fuzzing::reads(bytes)
}

/// Fuzzes the `FORMAT` and `IDENTITY` files, which are the first two parts of the input.
pub(crate) fn data_directory(bytes: &[u8]) -> bool {
    let parts = parts(bytes);
    let [format, identity, ..] = parts.as_slice() else { return false };

    let unmodified = opens(format, identity);
    opens(&layout::with_fixed_checksum(format), &layout::with_fixed_checksum(identity))
        || unmodified
}

fn opens(format: &[u8], identity: &[u8]) -> bool {
    let dir = Path::new("/data");
    let fs = disk(&dir.join("FORMAT"), format).and_then(|fs| {
        let file = fs.open(&dir.join("IDENTITY"), OpenMode::CreateNew)?;
        file.write_at(identity, 0)?;
        Ok(fs)
    });
    let Ok(fs) = fs else { return false };

    let expected = ExpectedIdentity { cluster: CLUSTER, node: NodeId::new(3) };
    DataDir::open_or_create(fs, dir, expected).is_ok_and(|data_dir| {
        // A directory that has an identity keeps it: no new identity is generated.
        assert!(!identity.is_empty());
        data_dir.identity().node == expected.node
    })
}

#[cfg(test)]
pub(crate) fn seeds() -> Vec<holdfast_core::fuzzing::Seed> {
    use holdfast_core::domain::Incarnation;
    use holdfast_core::fs::FileSystem as _;
    use holdfast_core::fuzzing::join;

    let fs = SimFs::new();
    let dir = Path::new("/data");
    let expected = ExpectedIdentity { cluster: CLUSTER, node: NodeId::new(3) };
    let mint_incarnation = || Incarnation::from_bytes([7; 16]);
    drop(DataDir::open_or_create_with(fs.clone(), dir, expected, mint_incarnation).unwrap());
    let files = ["FORMAT", "IDENTITY"].map(|name| fs.read_file(&dir.join(name)).unwrap());

    let mut seeds = vec![("data_directory", "node-3".to_owned(), join(files))];
    seeds.extend(wal::fuzzing::seeds());
    seeds.extend(snapshot::fuzzing::seeds());
    seeds.extend(state_store::fuzzing::seeds());
    seeds
}

holdfast_core::fuzz_targets! {
    wal => wal,
    snapshot => snapshot,
    state_store => state_store,
    data_directory => data_directory,
}
