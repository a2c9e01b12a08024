//! Fuzzing of the WAL with arbitrary segment contents.

use std::path::Path;

use holdfast_core::fs::sim::SimFs;
use holdfast_state::Position;

use super::format::{BATCH_HEADER_BYTES, RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES};
use super::{LogEntry, Payload, Vote, Wal, WalError, WalOptions};

const DIR: &str = "/wal";
const FILE: &str = "/wal/0000000000000000.log";

const fn options() -> WalOptions {
    // Disable the cache, so that every entry is read back from disk.
    WalOptions {
        segment_bytes: 2048,
        cache_bytes: 0,
        must_exist: false,
        cut_at_damage: false,
        inline: true,
    }
}

fn open(fs: &SimFs) -> Result<Wal, WalError> {
    Wal::open(fs.clone(), Path::new(DIR), options())
}

/// The observable contents of a WAL.
#[derive(Debug, PartialEq, Eq)]
struct WalContents {
    purged: Option<Position>,
    last: Option<Position>,
    vote: Option<Vote>,
    entries: Vec<LogEntry>,
}

fn contents(wal: &Wal) -> Result<WalContents, WalError> {
    let entries = wal.read(0, u64::MAX, usize::MAX)?;
    Ok(WalContents { purged: wal.purged(), last: wal.last(), vote: wal.vote(), entries })
}

/// Opens a WAL of one segment. A WAL that opens must be readable to its end, accept appends, and
/// have the same contents when it is reopened.
pub(crate) fn opens(bytes: &[u8]) -> bool {
    let Ok(fs) = crate::storage::fuzzing::disk(Path::new(FILE), bytes) else { return false };
    let wal = match open(&fs) {
        Ok(wal) => wal,
        Err(error) => {
            assert!(!error.to_string().is_empty());
            return false;
        }
    };
    let first = contents(&wal);
    assert!(first.is_ok(), "what was opened can't be read: {first:?}");

    let next = wal.last().map_or(0, |last| last.index.saturating_add(1));
    let term = wal.last().map_or(1, |last| last.term);
    let entry = LogEntry { id: Position { term, index: next }, payload: Payload::Blank };
    // Only the maximum index cannot be appended.
    let appended =
        wal.append(vec![entry.clone()], Box::new(|done| assert!(done.is_ok(), "{done:?}")));
    assert!(appended.is_ok() || next == u64::MAX, "{appended:?}");

    wal.close();
    drop(wal);
    let reopened = open(&fs.restart()).and_then(|wal| contents(&wal));
    assert!(reopened.is_ok(), "what was opened can't be opened again: {reopened:?}");

    let (Ok(first), Ok(mut reopened)) = (first, reopened) else { return false };
    if appended.is_ok() {
        assert_eq!(reopened.entries.pop(), Some(entry), "what was acknowledged is gone");
        reopened.last = first.last;
    }
    assert_eq!(reopened, first);

    first.last.is_some() || first.vote.is_some()
}

/// Returns the input with every checksum field recomputed.
pub(crate) fn with_fixed_checksums(bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    set_checksum(&mut bytes, 0, 32);

    let mut offset = SEGMENT_HEADER_BYTES;
    while let Some(length) = number(&bytes, offset.saturating_add(4)) {
        let start = offset.saturating_add(BATCH_HEADER_BYTES);
        let end = start.saturating_add(length);
        if end > bytes.len() {
            break;
        }

        fix_record_checksums(bytes.get_mut(start..end).unwrap_or_default());
        let sum = crc32c::crc32c(bytes.get(start..end).unwrap_or_default());
        put(&mut bytes, offset.saturating_add(24), sum);
        set_checksum(&mut bytes, offset, 28);
        offset = end.next_multiple_of(8);
    }
    bytes
}

fn fix_record_checksums(payload: &mut [u8]) {
    let mut offset = 0;
    while let Some(length) = number(payload, offset + 4) {
        let end = offset.saturating_add(RECORD_HEADER_BYTES).saturating_add(length);
        let Some(record) = payload.get_mut(offset..end) else { break };
        put(record, 24, 0);
        let sum = crc32c::crc32c(record);
        put(record, 24, sum);
        offset = end;
    }
}

/// Writes the checksum of the `length` bytes at `start` directly after them.
fn set_checksum(bytes: &mut [u8], start: usize, length: usize) {
    let end = start.saturating_add(length);
    let Some(covered) = bytes.get(start..end) else { return };
    let sum = crc32c::crc32c(covered);
    put(bytes, end, sum);
}

fn number(bytes: &[u8], offset: usize) -> Option<usize> {
    let bytes = bytes.get(offset..)?.first_chunk::<4>()?;
    usize::try_from(u32::from_le_bytes(*bytes)).ok()
}

fn put(bytes: &mut [u8], offset: usize, number: u32) {
    if let Some(field) = bytes.get_mut(offset..).and_then(|rest| rest.first_chunk_mut::<4>()) {
        *field = number.to_le_bytes();
    }
}

#[cfg(test)]
pub(crate) fn seeds() -> Vec<holdfast_core::fuzzing::Seed> {
    use bytes::Bytes;

    use super::DurableCallback;
    use super::format::{BatchBuilder, SegmentHeader};

    fn ignore() -> DurableCallback {
        Box::new(|done| done.unwrap())
    }

    let at = |index| Position { term: 1, index };
    let entry = move |index, payload| LogEntry { id: at(index), payload };
    let salted = |length, batches: &mut dyn FnMut(&mut Vec<u8>)| {
        let mut bytes = SegmentHeader { number: 0, salt: 7, length }.encode();
        batches(&mut bytes);
        bytes
    };
    let vote = Vote { term: 3, voted_for: Some(2), committed: true };

    // Every kind of record, in the order in which a WAL writes them.
    let mut builder = BatchBuilder::new();
    builder.last(Some(at(4)), 4);
    builder.vote(&vote);
    builder.committed(at(4));
    builder.purge(at(4));
    builder.entry(&entry(5, Payload::Blank));
    builder.entry(&entry(6, Payload::Command(Bytes::from_static(b"a command"))));
    let first = builder.finish(0, 7).to_vec();

    builder.clear();
    builder.truncate_after(Some(at(5)));
    builder.entry(&entry(6, Payload::Membership(Bytes::from_static(b"a membership"))));
    builder.closed();
    let second = builder.finish(1, 7).to_vec();

    let whole = salted(0, &mut |bytes| {
        bytes.extend_from_slice(&first);
        bytes.extend_from_slice(&second);
    });
    let torn = salted(0, &mut |bytes| {
        bytes.extend_from_slice(&first);
        bytes.extend_from_slice(&second[..40]);
    });

    // One more seed is written by the WAL itself. The simulation makes its salt deterministic.
    let log = move || {
        holdfast_core::runtime::simulate(1);
        let fs = SimFs::new();
        let wal = open(&fs).unwrap();
        wal.save_vote(vote, ignore()).unwrap();
        wal.append(vec![entry(0, Payload::Blank)], ignore()).unwrap();
        wal.truncate_after(None, ignore()).unwrap();
        let again = Payload::Command(Bytes::from_static(b"again"));
        wal.append(vec![entry(0, again)], ignore()).unwrap();
        wal.close();
        holdfast_core::fs::Fs::from(fs).read_file(Path::new(FILE)).unwrap()
    };

    let mut written = std::thread::spawn(log).join().unwrap();
    written.truncate(1536);
    put(&mut written, 12, 0);
    let written = with_fixed_checksums(&written);

    [("every-record", whole), ("torn", torn), ("made", written)]
        .into_iter()
        .map(|(name, bytes)| ("wal", name.to_owned(), bytes))
        .collect()
}
