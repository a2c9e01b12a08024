//! Offline checks and corruption of simulated disks.

use std::path::Path;

use holdfast_core::fs::FileSystem as _;
use holdfast_core::fs::sim::{SimFs, Survivors};
use holdfast_replication::storage::wal::{Payload, Wal, WalOptions};
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::cluster::{DATA_DIR, wal_dir};
use super::coverage::Sight;
use super::oracle::{Check, HASH_OFFSET_BASIS, hash};
use super::world::World;

/// Compares the committed entries on a disk with all entries seen before. Works on a copy of the
/// disk.
pub(crate) fn check_log(world: &World, id: u64, disk: &SimFs) {
    let copy = disk.restart();
    if !copy.exists(&wal_dir()).unwrap_or(false) {
        return;
    }
    let options = WalOptions { inline: true, segment_bytes: 16 * 1024, ..WalOptions::default() };
    // If the WAL cannot be opened, it is the node's job to refuse it.
    let snapshot = newest_snapshot(disk);
    let Ok(wal) = Wal::open(copy, &wal_dir(), options) else { return };
    check_durability(world, id, &wal, snapshot);
    if wal.purged().is_some() {
        world.count(Sight::Purged);
    }
    let Some(committed) = wal.committed() else { return };
    let from = wal.purged().map_or(0, |purged| purged.index + 1);
    let Ok(entries) = wal.read(from, committed.index + 1, usize::MAX) else { return };
    let at = world.millis();
    let mut oracle = world.oracle.lock();
    for entry in entries {
        let kind = match entry.payload {
            Payload::Blank => 0,
            Payload::Command(_) => 1,
            Payload::Membership(_) => 2,
        };
        let bytes = hash(hash(HASH_OFFSET_BASIS, &[kind]), entry.payload.bytes());
        oracle.check_committed(at, id, entry.id.index, (entry.id.term, bytes));
    }
}

/// Checks the disk that one running machine, selected by `turn`, would have after a power cut now.
/// The machine itself is not affected.
pub(crate) fn check_power_cut(world: &World, turn: u64) {
    let disk = {
        let machines = world.machines.lock();
        let up: Vec<_> = machines.iter().filter(|(_, machine)| machine.node.is_some()).collect();
        let at = usize::try_from(turn).unwrap() % up.len().max(1);
        up.get(at).map(|(id, machine)| (**id, machine.disk.crash(Survivors::None)))
    };
    if let Some((id, disk)) = disk {
        check_log(world, id, &disk);
    }
}

/// Checks that the applied index and the term that a node reported are durable on its disk.
fn check_durability(world: &World, id: u64, wal: &Wal, snapshot: u64) {
    let last = wal.last().map_or(0, |last| last.index).max(snapshot);
    let voted = wal.vote().map_or(0, |vote| vote.term);
    let (applied, term, may_end) = {
        let machines = world.machines.lock();
        let Some(machine) = machines.get(&id) else { return };
        (machine.applied, machine.term, machine.may_end)
    };
    if last < applied {
        let what = format!("n{id} had applied {applied}, and its disk ends at {last}");
        world.violation(Check::Durable, what);
    }
    // A node whose disk has just failed may hold a vote in memory that it never sent.
    if voted < term && !may_end {
        let what = format!("n{id} took part in term {term}, and its disk knows {voted}");
        world.violation(Check::Durable, what);
    }
}

/// Returns the index of the newest published snapshot, whose file is named by term and index.
fn newest_snapshot(disk: &SimFs) -> u64 {
    let names = disk.read_dir(&Path::new(DATA_DIR).join("snapshots")).unwrap_or_default();
    let indexes = names.iter().filter(|name| name.ends_with(".snap"));
    indexes.filter_map(|name| name.split('-').nth(1)?.parse().ok()).max().unwrap_or(0)
}

/// Flips a bit in a published snapshot. Returns false if there is none.
pub(crate) fn corrupt_snapshot(disk: &SimFs, rng: &mut StdRng) -> bool {
    let directory = Path::new(DATA_DIR).join("snapshots");
    let names = disk.read_dir(&directory).unwrap_or_default();
    let Some(name) = names.last() else { return false };
    let path = directory.join(name);
    let Ok(length) = disk.file_len(&path) else { return false };
    length > 0 && disk.flip_bit(&path, rng.random_range(0..length), rng.random_range(0..8)).is_ok()
}

/// Flips a bit in the oldest WAL segment, provided that it is no longer appended to. Returns false
/// if there is no such segment.
pub(crate) fn corrupt_log(disk: &SimFs, rng: &mut StdRng) -> bool {
    let names = disk.read_dir(&wal_dir()).unwrap_or_default();
    let segments: Vec<_> = names.iter().filter(|name| name.ends_with(".log")).collect();
    // The last segment is the spare, and the one before it is being written.
    if segments.len() < 3 {
        return false;
    }
    let path = wal_dir().join(segments[0]);
    let Ok(length) = disk.file_len(&path) else { return false };
    disk.flip_bit(&path, rng.random_range(0..length), rng.random_range(0..8)).is_ok()
}
