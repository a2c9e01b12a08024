//! Tests of the WAL after disk failures, badly timed crashes, and arbitrary file contents.

use holdfast_core::fs::OpenMode;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::super::format::{BatchBuilder, SegmentHeader};
use super::super::recover;
use super::*;

fn all_entries(wal: &Wal) -> Vec<LogEntry> {
    wal.read(0, u64::MAX, usize::MAX).unwrap()
}

/// Saves votes until a new segment has been created.
fn vote_into_the_next_segment(fs: &SimFs, wal: &Wal) {
    let newest = segments(fs).pop();
    let mut term = 2;
    while segments(fs).pop() == newest {
        wal.save_vote(Vote { term, voted_for: Some(1), committed: false }, ignore()).unwrap();
        term += 1;
    }
}

/// Opens a WAL whose writer never runs, so that all requests stay queued.
fn stalled(fs: &SimFs) -> Wal {
    let dir = Path::new(DIR);
    let recovered = recover::recover(&fs.clone().into(), dir, &options()).unwrap();
    let options = WalOptions { inline: false, ..options() };
    Wal(Shared::start(fs.clone().into(), dir, options, recovered).unwrap())
}

#[test]
fn i1_any_failed_sync_stops_the_log_and_loses_nothing_acknowledged() {
    let mut failed_syncs = 0;
    for n in 1..90 {
        let fs = SimFs::new();
        let wal = open(&fs).unwrap();
        let before = fs.syncs();
        fs.fail_sync(n);

        let mut model = Vec::new();
        for index in 0..60 {
            let (done_ack, done) = ack();
            let failed_before = wal.failure().is_some();
            let taken = wal.append(vec![entry(1, index, 500)], done).is_ok();
            if taken && acked(&done_ack) {
                assert!(!failed_before, "sync {n}: acknowledged after a failure");
                model.push(entry(1, index, 500));
            }
        }

        if fs.syncs() - before < n {
            continue;
        }
        failed_syncs += 1;
        assert!(wal.failure().is_some(), "sync {n} failed and the log went on");
        drop(wal);

        // Only the process restarts. The kernel still returns the bytes whose fsync failed, and
        // considers them written.
        let fs = fs.restart();
        let wal = open(&fs).unwrap();
        let next = wal.last().map_or(0, |last| last.index + 1);
        wal.append(vec![entry(2, next, 30)], ignore()).unwrap();
        let shown = all_entries(&wal);
        assert!(shown.starts_with(&model), "sync {n}: lost before the power cut");

        let after = open(&fs.crash(Survivors::None))
            .unwrap_or_else(|error| panic!("sync {n}: refused after the power cut: {error}"));
        assert_eq!(all_entries(&after), shown, "sync {n}: lost by the power cut");
    }

    assert!(failed_syncs > 50, "only {failed_syncs} syncs failed");
}

#[test]
fn i2_replacement_entries_are_not_durable_before_they_are_written() {
    let fs = SimFs::new();
    filled(&fs).close();
    let wal = stalled(&fs.restart());
    assert_eq!(wal.durable_index(), Some(59));

    wal.truncate_after(Some(at(1, 50)), ignore()).unwrap();
    wal.append((51..56).map(|index| entry(2, index, 10)).collect(), ignore()).unwrap();
    assert_eq!(wal.durable_index(), Some(50), "the old entries' durability was taken for theirs");
}

#[test]
fn i2_committed_position_that_mismatches_its_entry_is_dropped() {
    let fs = SimFs::new();
    let wal = open(&fs).unwrap();
    wal.append((0..6).map(|index| entry(1, index, 10)).collect(), ignore()).unwrap();

    // Simulate the term 2 entry still being queued behind the truncation that precedes it.
    wal.save_committed(Some(at(2, 5))).unwrap();
    wal.append(vec![entry(1, 6, 10)], ignore()).unwrap();
    assert_eq!(open(&fs.crash(Survivors::None)).unwrap().committed(), None);

    wal.save_committed(Some(at(1, 5))).unwrap();
    wal.append(vec![entry(1, 7, 10)], ignore()).unwrap();
    assert_eq!(open(&fs.crash(Survivors::None)).unwrap().committed(), Some(at(1, 5)));
}

#[test]
fn i6_log_truncated_to_its_purge_bound_opens_without_old_segments() {
    for bound in [Some(at(1, 50)), None] {
        let fs = SimFs::new();
        let wal = filled(&fs);
        if let Some(upto) = bound {
            wal.purge(upto, ignore()).unwrap();
        }
        vote_into_the_next_segment(&fs, &wal);

        wal.truncate_after(bound, ignore()).unwrap();
        let first = bound.map_or(0, |bound| bound.index + 1);
        for index in first..90 {
            wal.append(vec![entry(2, index, 1)], ignore()).unwrap();
        }
        wal.purge(at(2, 60), ignore()).unwrap();
        let before = all_entries(&wal);

        let after = open(&fs.crash(Survivors::None))
            .unwrap_or_else(|error| panic!("cut back to {bound:?}: {error}"));
        assert_eq!(all_entries(&after), before);
    }
}

/// Purges and then keeps writing, because one segment is deleted after each group. The writes fail
/// once the power is cut.
fn purge_and_keep_writing(wal: &Wal) {
    wal.purge(at(1, 58), ignore()).unwrap();
    for term in 2..10 {
        drop(wal.save_vote(Vote { term, voted_for: Some(1), committed: false }, ignore()));
    }
}

#[test]
fn i6_a_power_cut_while_segments_are_removed_leaves_a_log_that_opens() {
    let whole = SimFs::new();
    let wal = filled(&whole);
    let before = whole.operations();
    let files = segments(&whole).len();
    purge_and_keep_writing(&wal);
    let points = whole.operations() - before;
    assert!(segments(&whole).len() + 3 < files, "too few segments were removed");

    for point in 0..points {
        for seed in 0..16 {
            let fs = SimFs::new();
            let wal = filled(&fs);
            fs.power_cut_at(fs.operations() + point);
            purge_and_keep_writing(&wal);

            let wal = open(&fs.crash(seed))
                .unwrap_or_else(|error| panic!("point {point}, seed {seed}: {error}"));
            assert_eq!(wal.last(), Some(at(1, 59)));
        }
    }
}

#[test]
fn i6_an_entry_that_reads_back_as_another_one_is_refused() {
    let fs = SimFs::new();
    let wal = filled(&fs);
    let file = fs.open(&segments(&fs)[0], OpenMode::ReadWrite).unwrap();

    // The disk returns another entry's sectors, which are intact but not the requested ones.
    let mut bytes = vec![0; 8192];
    file.read_at(&mut bytes, 0).unwrap();
    let batches: Vec<usize> =
        (512..8192).step_by(8).filter(|at| bytes[*at..].starts_with(b"HFB1")).collect();
    let second = batches[1];
    let third = batches[2];
    let fourth = batches[3];
    file.write_at(&bytes[third..fourth], second as u64).unwrap();

    let error = wal.read(0, 1, usize::MAX).unwrap_err();
    assert!(matches!(error, WalError::Damaged { .. }), "{error}");
}

#[test]
fn request_racing_with_close_is_rejected() {
    let fs = SimFs::new();
    open(&fs).unwrap().close();
    let wal = stalled(&fs);
    wal.0.close();

    // Simulate a request that passed its check just before the log was closed.
    let vote = Vote { term: 1, voted_for: None, committed: false };
    let late = wal.0.submit(|_| Ok(queue::Job::Vote { vote, done: ignore() }));
    assert!(matches!(late, Err(WalError::Closed)));
}

#[test]
fn arbitrary_file_contents_never_panic_on_open() {
    let mut rng = StdRng::seed_from_u64(5);
    let mut opened = 0;
    for round in 0..600 {
        let fs = SimFs::new();
        fs.create_dir_all(Path::new(DIR)).unwrap();
        let number = if round % 50 == 0 { u64::MAX } else { 0 };
        let path = Path::new(DIR).join(format!("{number:016x}.log"));
        let file = fs.open(&path, OpenMode::CreateNew).unwrap();
        file.allocate(4096).unwrap();
        file.write_at(&SegmentHeader { number, salt: 7, length: 0 }.encode(), 0).unwrap();

        let mut end = 512;
        let mut batch_number = [0, 3, u64::MAX][rng.random_range(0..3)];
        for _ in 0..rng.random_range(1..6) {
            let mut builder = BatchBuilder::new();
            for _ in 0..rng.random_range(1..4) {
                any_record(&mut builder, &mut rng);
            }
            let bytes = builder.finish(batch_number, 7).to_vec();
            file.write_at(&bytes, end).unwrap();
            end += bytes.len() as u64;
            batch_number = batch_number.wrapping_add(1);
        }

        if rng.random() {
            let offset = rng.random_range(0..end);
            fs.flip_bit(&path, offset, rng.random_range(0..8)).unwrap();
        }

        if let Ok(wal) = open(&fs) {
            opened += 1;
            assert!(wal.read(0, u64::MAX, usize::MAX).is_ok());
            let next = wal.last().map_or(0, |last| last.index.saturating_add(1));
            if wal.append(vec![entry(9, next, 10)], ignore()).is_ok() {
                assert!(open(&fs.restart()).is_ok(), "round {round}: not open after going on");
            }
        }
    }

    assert!(opened > 20, "only {opened} of the files were taken");
}

/// Adds a record with valid checksums and arbitrary contents.
fn any_record(builder: &mut BatchBuilder, rng: &mut StdRng) {
    let numbers = [0, 1, 2, 5, u64::MAX - 1, u64::MAX];
    let mut number = || numbers[rng.random_range(0..numbers.len())];
    let position = at(number(), number());
    let highest = number();

    match rng.random_range(0..9) {
        0..=2 => {
            builder.push_entry(&entry(position.term % 1000, position.index % 1_000_000, 3));
        }
        3 => builder.push_vote(&Vote { term: position.term, voted_for: Some(1), committed: true }),
        4 => builder.push_committed(position),
        5 => builder.push_truncate_after(Some(position).filter(|at| at.index != 5)),
        6 => builder.push_purge(position),
        7 => builder.push_last(Some(position), highest),
        _ => builder.push_closed(),
    }
}
