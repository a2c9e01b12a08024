use std::path::Path;

use holdfast_core::crypto::testing::{CLUSTER, TestCa};
use holdfast_core::domain::ClusterId;

use super::spool::SpooledCheckpoint;
use super::*;
use crate::checkpoints::tests::checkpoint;

fn find(dir: &Path) -> (Spool, u64) {
    let (spool, newest) = Spool::open(dir, CLUSTER).unwrap();
    (spool, newest.map_or(0, |newest| newest.fields.head.sequence))
}

fn sequences(batch: &[SpooledCheckpoint]) -> Vec<u64> {
    batch.iter().map(|spooled| spooled.checkpoint.fields.head.sequence).collect()
}

fn numbers(batch: &[SpooledCheckpoint]) -> Vec<u64> {
    batch.iter().map(|spooled| spooled.number).collect()
}

#[test]
fn waiting_checkpoints_survive_a_restart_and_sent_ones_are_not_resent() {
    let ca = TestCa::new("node");
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("spool");
    let (spool, newest) = find(&dir);
    assert_eq!((newest, spool.waiting()), (0, 0));

    for sequence in [3, 7, 12, 15] {
        spool.append(&checkpoint(&ca, sequence)).unwrap();
    }
    assert_eq!(sequences(&spool.oldest(3).unwrap()), [3, 7, 12]);
    assert_eq!(sequences(&spool.oldest(3).unwrap()), [3, 7, 12], "until it is handed over");

    let batch = spool.oldest(2).unwrap();
    spool.mark_sent(&numbers(&batch)).unwrap();
    assert_eq!(spool.waiting(), 2);

    drop(spool);
    let (spool, newest) = find(&dir);
    assert_eq!((newest, spool.waiting()), (15, 2));
    assert_eq!(sequences(&spool.oldest(9).unwrap()), [12, 15]);

    let batch = spool.oldest(9).unwrap();
    spool.mark_sent(&numbers(&batch)).unwrap();
    drop(spool);

    // The newest sent checkpoint is kept, to record how far the syslog server has been updated.
    let (spool, newest) = find(&dir);
    assert_eq!((newest, spool.waiting(), spool.oldest_signed()), (15, 0, None));

    spool.append(&checkpoint(&ca, 16)).unwrap();
    assert_eq!(sequences(&spool.oldest(9).unwrap()), [16]);
    let files = std::fs::read_dir(&dir).unwrap().count();
    assert_eq!(files, 2, "one that was handed over and one that waits");
}

#[test]
fn full_spool_replaces_its_newest_checkpoint() {
    let ca = TestCa::new("node");
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("spool");
    let (mut spool, _) = find(&dir);
    spool.limit = 3;

    for sequence in 1..=6 {
        spool.append(&checkpoint(&ca, sequence)).unwrap();
    }

    assert_eq!(sequences(&spool.oldest(9).unwrap()), [1, 2, 6]);
    assert_eq!((spool.waiting(), spool.replaced()), (3, 3));

    drop(spool);
    assert_eq!(find(&dir).1, 6, "and so it is on disk");
}

#[test]
fn spool_counts_lost_checkpoints_and_rejects_foreign_files() {
    let ca = TestCa::new("node");
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("spool");
    let (spool, _) = find(&dir);
    for sequence in [3, 7, 12] {
        spool.append(&checkpoint(&ca, sequence)).unwrap();
    }

    let file = |number: u64| dir.join(format!("{number:020}.waiting"));
    std::fs::File::options().write(true).open(file(2)).unwrap().set_len(100).unwrap();
    std::fs::remove_file(file(1)).unwrap();

    assert_eq!(sequences(&spool.oldest(9).unwrap()), [12]);
    assert_eq!((spool.waiting(), spool.lost()), (1, 2), "and it is known that two are lost");
    assert!(dir.join("00000000000000000002.damaged").exists(), "it is kept for whoever looks");

    let second = Spool::open(&dir, CLUSTER).unwrap_err();
    assert!(
        second.to_string().contains("spool: operation would block"),
        "one server at a time: {second}"
    );

    drop(spool);
    let foreign = Spool::open(&dir, ClusterId::from_bytes([1; 16])).unwrap_err();
    assert!(matches!(foreign, CheckpointFileError::WrongCluster { .. }), "{foreign}");

    drop(std::fs::File::create(dir.join("notes.txt")).unwrap());
    let other = Spool::open(&dir, CLUSTER).unwrap_err();
    assert!(other.to_string().contains("a directory of its own"), "{other}");

    let nowhere = Spool::open(&root.path().join("none/spool"), CLUSTER).unwrap_err();
    assert!(nowhere.to_string().contains("none/spool: No such file"), "{nowhere}");
}

#[test]
fn partial_file_is_removed_and_its_number_is_reused() {
    let ca = TestCa::new("node");
    let dir = tempfile::tempdir().unwrap();
    let (spool, _) = find(dir.path());
    spool.append(&checkpoint(&ca, 3)).unwrap();
    drop(spool);

    let partial = dir.path().join("00000000000000000002.waiting.tmp");
    drop(std::fs::File::create(&partial).unwrap());

    let (spool, newest) = find(dir.path());
    assert!(newest == 3 && !partial.exists());

    spool.append(&checkpoint(&ca, 4)).unwrap();
    assert_eq!(sequences(&spool.oldest(9).unwrap()), [3, 4]);
}

#[test]
fn backoff_doubles_up_to_a_minute_with_jitter() {
    let mut shortest = DELIVERY_BACKOFF;
    let mut longest = DELIVERY_BACKOFF;
    let mut pauses = Vec::new();

    for _ in 0..9 {
        // The random value is taken modulo `half + 1`.
        let half = u64::try_from(longest.clone().next_delay().as_millis()).unwrap() / 2;
        pauses.push((
            shortest.next_with_equal_jitter(0).as_millis(),
            longest.next_with_equal_jitter(half).as_millis(),
        ));
    }

    let doubled = [(500, 1000), (1000, 2000), (2000, 4000), (4000, 8000), (8000, 16_000)];
    assert_eq!(pauses[..5], doubled);
    assert_eq!(pauses[7..], [(30_000, 60_000), (30_000, 60_000)]);
}
