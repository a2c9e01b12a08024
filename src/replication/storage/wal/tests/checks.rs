//! Shows that every check which distinguishes the WAL's own bytes from foreign bytes is necessary:
//! each test fails without its check.

use holdfast_core::fs::OpenMode;

use super::super::format::{
    BATCH_HEADER_BYTES, BatchBuilder, SEGMENT_HEADER_BYTES, SegmentHeader, records,
};
use super::super::index::WalIndex;
use super::super::recover::TornTail;
use super::super::segment::{EntryLocation, Segment};
use super::*;

fn voted(term: u64) -> Vote {
    Vote { term, voted_for: Some(1), committed: false }
}

fn file(fs: &SimFs) -> holdfast_core::fs::File {
    fs.open(&segments(fs)[0], OpenMode::ReadWrite).unwrap()
}

/// Reads `length` bytes at `offset` from the only segment.
fn bytes_at(fs: &SimFs, offset: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    file(fs).read_at(&mut bytes, offset).unwrap();
    bytes
}

fn end(wal: &Wal) -> u64 {
    SEGMENT_HEADER_BYTES as u64 + wal.disk_bytes()
}

/// Each record has its own checksum in addition to the batch's checksum, because entries are read
/// back individually.
#[test]
fn record_checksum_detects_a_changed_byte() {
    let mut builder = BatchBuilder::new();
    builder.push_entry(&entry(1, 0, 40));
    let payload = builder.finish(0, 7)[BATCH_HEADER_BYTES..].to_vec();
    assert!(records(&Bytes::from(payload.clone())).is_ok());

    for byte in [8, 16, 24, 32, 71] {
        let mut changed = payload.clone();
        changed[byte] ^= 1;
        assert!(records(&Bytes::from(changed)).is_err(), "byte {byte} is covered by no sum");
    }
}

#[test]
fn entry_corrupted_while_the_log_is_open_is_rejected_on_read() {
    let fs = SimFs::new();
    let wal = open(&fs).unwrap();
    (0..12).for_each(|index| wal.append(vec![entry(1, index, 500)], ignore()).unwrap());
    assert!(wal.read(0, 1, usize::MAX).is_ok());

    let data = (SEGMENT_HEADER_BYTES + BATCH_HEADER_BYTES + 32 + 100) as u64;
    fs.flip_bit(&segments(&fs)[0], data, 0).unwrap();
    assert!(matches!(wal.read(0, 1, usize::MAX), Err(WalError::Damaged { .. })));
}

#[test]
fn stale_batch_from_another_segment_is_ignored() {
    let fs = SimFs::new();
    let other = SimFs::new();
    let [wal, old] = [&fs, &other].map(|fs| open(fs).unwrap());
    wal.save_vote(voted(1), ignore()).unwrap();
    old.save_vote(voted(1), ignore()).unwrap();
    let offset = end(&old);
    assert_eq!(offset, end(&wal));

    // This batch is intact and has the expected number and offset. Only its salt differs.
    old.save_vote(voted(9), ignore()).unwrap();
    let left = bytes_at(&other, offset, usize::try_from(end(&old) - offset).unwrap());
    file(&fs).write_at(&left, offset).unwrap();

    assert_eq!(open(&fs.restart()).unwrap().vote(), Some(voted(1)));
}

#[test]
fn duplicated_batch_is_rejected_by_its_number() {
    let fs = SimFs::new();
    let wal = open(&fs).unwrap();
    wal.save_vote(voted(1), ignore()).unwrap();
    let first =
        bytes_at(&fs, SEGMENT_HEADER_BYTES as u64, usize::try_from(wal.disk_bytes()).unwrap());
    wal.save_vote(voted(2), ignore()).unwrap();

    file(&fs).write_at(&first, end(&wal)).unwrap();
    let Err(error) = open(&fs.restart()) else { panic!("the vote went back") };
    assert!(error.to_string().contains("found batch 0 instead of batch 2"), "{error}");
}

/// Simulates a misdirected write. Entries acknowledged ahead of the misplaced batch would later be
/// rejected together with it.
#[test]
fn i6_older_batch_after_the_end_is_rejected_at_open() {
    // Place the batch where the next batch would end, inside that batch, and far beyond it; also
    // after a torn last batch.
    for (gap, torn) in [(64, false), (8, false), (4096, false), (64, true), (4096, true)] {
        let fs = SimFs::new();
        let wal = open(&fs).unwrap();
        wal.save_vote(voted(1), ignore()).unwrap();
        let first = usize::try_from(wal.disk_bytes()).unwrap();
        let first = bytes_at(&fs, SEGMENT_HEADER_BYTES as u64, first);
        wal.save_vote(voted(2), ignore()).unwrap();
        let last = end(&wal);
        wal.save_vote(voted(3), ignore()).unwrap();

        if torn {
            fs.flip_bit(&segments(&fs)[0], last + 40, 0).unwrap();
        }
        file(&fs).write_at(&first, end(&wal) + gap).unwrap();

        let Err(error) = open(&fs.restart()) else { panic!("gap {gap}, torn {torn}: it opened") };
        assert!(matches!(error, WalError::Damaged { .. }), "{error}");
        assert!(error.to_string().contains("batch 0 appears a second time"), "{error}");
    }
}

#[test]
fn torn_tail_is_reported_once_and_then_zeroed() {
    let fs = SimFs::new();
    let wal = open(&fs).unwrap();
    wal.save_vote(voted(1), ignore()).unwrap();
    let at = end(&wal);

    fs.tear_write(1, 900);
    wal.append(vec![entry(1, 0, 1500)], ignore()).unwrap();
    let fs = fs.crash(Survivors::All);

    let torn = |fs: &SimFs| {
        super::super::recover::recover(&fs.clone().into(), Path::new(DIR), &options()).unwrap().torn
    };
    assert_eq!(torn(&fs), Some(TornTail { file: segments(&fs)[0].clone(), offset: at }));

    // If the open did not zero the tail, and little or nothing were written, the next start would
    // find its remains.
    drop(open(&fs).unwrap());
    assert_eq!(torn(&fs.crash(Survivors::None)), None);
    assert_eq!(bytes_at(&fs, at, 2000), vec![0; 2000]);
}

#[test]
fn i2_write_of_a_replaced_entry_does_not_make_its_replacement_durable() {
    let fs = SimFs::new();
    fs.create_dir_all(Path::new(DIR)).unwrap();
    let header = SegmentHeader { number: 0, salt: 7, length: 8192 };
    let segment =
        Arc::new(Segment::create(&fs.clone().into(), Path::new(DIR), header, 8192).unwrap());
    let stored = || EntryLocation { segment: segment.clone(), offset: 512, length: 10 };

    let mut index: WalIndex = WalIndex::new(4096);
    let first = index.append(&[entry(1, 0, 10)]).unwrap();
    index.truncate_after(None).unwrap();
    let second = index.append(&[entry(2, 0, 10)]).unwrap();

    // The write of the first entry completes only now.
    index.mark_written(0, first, stored());
    assert_eq!(index.durable(), None);

    index.mark_written(0, second, stored());
    assert_eq!(index.durable(), Some(0));
}

#[test]
fn log_with_overflowing_batch_or_segment_numbers_is_rejected() {
    let header = SegmentHeader { number: 0, salt: 7, length: 0 };
    for (number, opens) in [(3, true), (u64::MAX - 1, false), (u64::MAX, false)] {
        let mut builder = BatchBuilder::new();
        builder.push_vote(&voted(1));
        let bytes = [header.encode(), builder.finish(number, 7).to_vec()].concat();

        let fs = SimFs::new();
        fs.create_dir_all(Path::new(DIR)).unwrap();
        let path = Path::new(DIR).join("0000000000000000.log");
        fs.open(&path, OpenMode::CreateNew).unwrap().write_at(&bytes, 0).unwrap();

        assert_eq!(open(&fs).is_ok(), opens, "batch {number}");
    }

    let fs = SimFs::new();
    fs.create_dir_all(Path::new(DIR)).unwrap();
    let path = Path::new(DIR).join("fffffffffffffffe.log");
    drop(fs.open(&path, OpenMode::CreateNew).unwrap());
    assert!(matches!(open(&fs), Err(WalError::Damaged { .. })));
}
