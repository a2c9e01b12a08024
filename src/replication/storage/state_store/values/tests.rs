//! I3, I8: the value log behaves like the in-memory engine across flushes, garbage collection, torn
//! writes and damage.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use super::*;
use crate::storage::state_store::engine::MemoryEngine;

/// Opens a value log with small files.
fn open(dir: &Path) -> ValueLog {
    let log = ValueLog::open(dir, 1 << 20).unwrap();
    log.writer.lock().file_bytes = 64 << 10;
    log
}

fn reopen(log: ValueLog, dir: &Path) -> ValueLog {
    Box::new(log).close().unwrap();
    open(dir)
}

fn file(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("values/{number:08}"))
}

fn key(number: u16) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

/// Returns writes of 200-byte values filled with `byte`, or deletions if it is `None`.
fn writes(numbers: impl Iterator<Item = u16>, byte: Option<u8>) -> Vec<EngineWrite> {
    numbers.map(|number| (key(number), byte.map(|byte| vec![byte; 200].into()))).collect()
}

fn flushed(engine: &impl Engine, writes: &[EngineWrite]) {
    engine.apply(writes).unwrap();
    assert!(engine.flush().unwrap());
}

fn all_pairs(engine: &impl Engine) -> Vec<(Bytes, Bytes)> {
    engine.range(&[], None, usize::MAX).unwrap()
}

#[test]
fn i3_unflushed_writes_shadow_flushed_ones_and_are_lost_in_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    let model = MemoryEngine::default();
    let first = writes((0..40).step_by(2), Some(1));
    flushed(&log, &first);
    flushed(&model, &first);
    let before = all_pairs(&model);

    // Values cached by these reads must not be returned after they have changed.
    before.iter().for_each(|(key, value)| assert_eq!(log.get(key).unwrap().as_ref(), Some(value)));
    for later in [writes((0..50).step_by(3), Some(2)), writes(7..21, None)] {
        log.apply(&later).unwrap();
        model.apply(&later).unwrap();
    }

    for (from, limit) in (0..52).flat_map(|from| [1, 2, 5, 99].map(|limit| (key(from), limit))) {
        assert_eq!(log.get(&from).unwrap(), model.get(&from).unwrap());
        for end in [None, Some(&key(24)[..])] {
            assert_eq!(
                log.range(&from, end, limit).unwrap(),
                model.range(&from, end, limit).unwrap()
            );
        }
    }

    let log = reopen(log, dir.path());
    assert_eq!(all_pairs(&log), before);

    for byte in [1, 5] {
        flushed(&log, &writes(0..1, Some(byte)));
        assert_eq!(log.get(&key(0)).unwrap(), Some(vec![byte; 200].into()), "from the cache");
    }
}

#[test]
fn i3_interrupted_flush_is_atomic() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    let model = MemoryEngine::default();
    let [first, second] =
        [writes(0..9, Some(1)), [writes(0..3, None), writes(5..12, Some(2))].concat()];
    flushed(&log, &first);

    // The second batch is complete in the log and partly in the index. The third is incomplete even
    // in the log.
    let (pointers, end) = log.files.append(log.writer.lock().end, &second).unwrap();
    log.index.write(&pointers[..5]).unwrap();
    let (_, torn) = log.files.append(end, &writes(0..20, Some(3))).unwrap();
    let written = File::options().write(true).open(file(dir.path(), 0)).unwrap();
    written.set_len(u64::from(torn.offset) - 1).unwrap();

    flushed(&model, &[first, second].concat());
    let log = reopen(log, dir.path());
    assert_eq!(all_pairs(&log), all_pairs(&model));

    let next = writes(8..9, Some(4));
    flushed(&log, &next);
    flushed(&model, &next);
    let log = reopen(log, dir.path());
    assert!(log.recent.read().pending.is_empty());
    assert_eq!(all_pairs(&log), all_pairs(&model));
}

#[test]
fn garbage_is_collected_and_files_without_any_are_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path());
    let model = MemoryEngine::default();
    let mut read_before = None;
    let in_use = 3000 * 200;

    flushed(&log, &writes(0..2400, Some(0)));
    flushed(&model, &writes(0..2400, Some(0)));

    for round in 1..100 {
        // A few values of each batch stay live, so that no file becomes empty without garbage
        // collection.
        let stay = (0..5).map(|n| 2500 + u16::from(round) * 5 + n);
        let batch = writes((2400..2500).chain(stay), Some(round));
        flushed(&log, &batch);
        flushed(&model, &batch);
        read_before = read_before.or_else(|| log.index.get(&key(2505)).unwrap());

        let files = log.files.numbers().into_iter();
        let bytes: u64 = files.map(|number| log.files.length(number).unwrap()).sum();
        assert!(bytes < in_use * 2, "{bytes} in round {round}");
        if round % 40 == 0 {
            log = reopen(log, dir.path());
        }
    }

    assert_eq!(all_pairs(&log), all_pairs(&model));
    assert!(file(dir.path(), 0).exists() && !file(dir.path(), 1).exists());

    // Simulate a reader whose pointer refers to a file that has since been deleted.
    let stale = read_before.unwrap();
    assert_eq!(log.read_pointer(&key(2505), stale.clone()).unwrap(), Some(vec![1; 200].into()));

    flushed(&log, &writes(2505..2506, None));
    assert_eq!(log.read_pointer(&key(2505), stale).unwrap(), None);
}

#[test]
fn gc_pauses_on_low_space_and_moves_a_quarter_of_a_file_per_flush() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    flushed(&log, &writes(0..400, Some(1)));
    flushed(&log, &writes(100..400, None));

    // The first flush counts the live bytes. A value takes 211 bytes, so it takes 78 values to
    // reach 16 KiB.
    let left = [u64::MAX, u64::MAX, 0, 0].map(|spare_bytes| {
        log.writer.lock().spare_bytes = spare_bytes;
        flushed(&log, &writes(999..1000, None));
        let pointers = log.index.range(&[], &END_KEY, 999).unwrap();
        let is_left = |(_, stored): &&(_, Bytes)| Pointer::decode(stored).unwrap().at.file == 0;
        (pointers.iter().filter(is_left).count(), file(dir.path(), 0).exists())
    });

    assert_eq!(left, [(100, true), (100, true), (22, true), (0, false)]);
    assert_eq!(all_pairs(&log).len(), 100);
}

#[test]
fn i8_corrupt_truncated_or_missing_file_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    for numbers in [0..400, 400..800, 800..810] {
        flushed(&log, &writes(numbers, Some(1)));
    }
    let written = |number| File::options().write(true).open(file(dir.path(), number)).unwrap();

    written(0).write_all_at(&[2], 100).unwrap();
    let fault = log.get(&key(0)).unwrap_err().to_string();
    assert!(fault.ends_with("values/00000000 is damaged at 27"), "{fault}");

    written(1).set_len(100).unwrap();
    let fault = log.get(&key(400)).unwrap_err().to_string();
    assert!(fault.contains("values/00000001 can't be read"), "{fault}");

    std::fs::remove_file(file(dir.path(), 1)).unwrap();
    let log = reopen(log, dir.path());
    let fault = log.range(&key(399), None, 2).unwrap_err().to_string();
    assert!(fault.ends_with("file 1 is missing"), "{fault}");

    Box::new(log).close().unwrap();
    let refusal = || ValueLog::open(dir.path(), 1 << 20).unwrap_err().to_string();
    written(2).set_len(100).unwrap();
    assert!(refusal().ends_with("values/00000002 is truncated"));
    File::create(file(dir.path(), 3)).unwrap();
    assert!(refusal().ends_with("its index is older than its files"));
}

#[test]
fn a_replaced_value_leaves_the_disk_after_the_purge_marker_even_across_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let is_on_disk = || {
        let files = std::fs::read_dir(dir.path().join("values")).unwrap();
        let mut files = files.map(|file| std::fs::read(file.unwrap().path()).unwrap());
        files.any(|bytes| bytes.windows(200).any(|window| window == [7; 200]))
    };

    let log = open(dir.path());
    flushed(&log, &[writes(0..1, Some(7)), writes(1..400, Some(1))].concat());
    flushed(&log, &writes(0..1, Some(2)));
    let write_a_little = |log: &ValueLog| {
        (0..12).for_each(|_| flushed(log, &writes(500..501, Some(3))));
    };

    write_a_little(&log);
    assert!(is_on_disk(), "a file with little garbage is not collected");

    let (table, marker) = Table::PURGE_MARKER;
    flushed(&log, &[(engine_key(table, marker), Some(key(1)))]);
    let before = all_pairs(&log);
    let log = reopen(log, dir.path());
    write_a_little(&log);
    assert!(!is_on_disk());
    assert_eq!(all_pairs(&log), before);
    assert_eq!(log.files.numbers().first(), Some(&next_generation(0)), "it is rewritten once");
}

#[test]
fn writes_during_a_flush_stay_pending() {
    let write =
        |key: &'static str, value: Option<&'static str>| (Bytes::from(key), value.map(Bytes::from));
    let flushed = Arc::new(Changes::from(["a", "b", "c"].map(|key| write(key, Some("old")))));
    let mut recent = Recent { pending: Arc::clone(&flushed), ..Recent::default() };

    let newer = [write("a", Some("new")), write("b", None), write("d", Some("new"))];
    Arc::make_mut(&mut recent.pending).extend(newer.clone());
    recent.remove_flushed(&flushed);

    assert_eq!(*recent.pending, Changes::from(newer));
}
