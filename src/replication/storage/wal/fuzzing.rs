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
    // The append may fail only if the log has reached the maximum index.
    let append_result =
        wal.append(vec![entry.clone()], Box::new(|done| assert!(done.is_ok(), "{done:?}")));
    assert!(append_result.is_ok() || next == u64::MAX, "{append_result:?}");

    wal.close();
    drop(wal);
    let reopened = open(&fs.restart()).and_then(|wal| contents(&wal));
    assert!(reopened.is_ok(), "what was opened can't be opened again: {reopened:?}");

    let (Ok(first), Ok(mut reopened)) = (first, reopened) else { return false };
    if append_result.is_ok() {
        assert_eq!(reopened.entries.pop(), Some(entry), "what was acknowledged is gone");
        reopened.last = first.last;
    }
    assert_eq!(reopened, first);

    first.last.is_some() || first.vote.is_some()
}

/// Returns the input with every checksum field recomputed.
pub(crate) fn with_fixed_checksums(bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();

    // The numeric offsets in this function are those of the headers' fields; see `super::format`.
    set_checksum(&mut bytes, 0, 32);

    let mut offset = SEGMENT_HEADER_BYTES;
    while let Some(length) = read_length(&bytes, offset.saturating_add(4)) {
        let start = offset.saturating_add(BATCH_HEADER_BYTES);
        let end = start.saturating_add(length);
        if end > bytes.len() {
            break;
        }

        // The range is always valid, because `end` was checked above.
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
    while let Some(length) = read_length(payload, offset + 4) {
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

fn read_length(bytes: &[u8], offset: usize) -> Option<usize> {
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

    use super::format::{BatchBuilder, SegmentHeader};

    let position_at = |index| Position { term: 1, index };
    let entry_at = |index, payload| LogEntry { id: position_at(index), payload };
    let vote = Vote { term: 3, voted_for: Some(2), committed: true };

    // Every kind of record, in the order in which a WAL writes them.
    let mut builder = BatchBuilder::new();
    builder.push_last(Some(position_at(4)), 4);
    builder.push_vote(&vote);
    builder.push_committed(position_at(4));
    builder.push_purge(position_at(4));
    builder.push_entry(&entry_at(5, Payload::Blank));
    builder.push_entry(&entry_at(6, Payload::Command(Bytes::from_static(b"a command"))));
    let first = builder.finish(0, 7).to_vec();

    builder.clear();
    builder.push_truncate_after(Some(position_at(5)));
    builder.push_entry(&entry_at(6, Payload::Membership(Bytes::from_static(b"a membership"))));
    builder.push_closed();
    let second = builder.finish(1, 7).to_vec();

    let header = SegmentHeader { number: 0, salt: 7, length: 0 }.encode();
    let whole = [&header[..], &first[..], &second[..]].concat();
    let torn = [&header[..], &first[..], &second[..40]].concat();

    let mut written = std::thread::spawn(move || write_segment(vote)).join().unwrap();
    written.truncate(1536);

    // Clear the header's length field. Otherwise the shortened segment would be rejected as
    // truncated.
    put(&mut written, 12, 0);
    let written = with_fixed_checksums(&written);

    [("every-record", whole), ("torn", torn), ("made", written)]
        .into_iter()
        .map(|(name, bytes)| ("wal", name.to_owned(), bytes))
        .collect()
}

/// Returns a segment that the WAL itself has written. The salt is deterministic, because this turns
/// the calling thread into a simulation.
#[cfg(test)]
fn write_segment(vote: Vote) -> Vec<u8> {
    fn expect_success() -> super::DurableCallback {
        Box::new(|done| done.unwrap())
    }

    holdfast_core::runtime::simulate(1);
    let fs = SimFs::new();
    let wal = open(&fs).unwrap();
    let id = Position { term: 1, index: 0 };

    wal.save_vote(vote, expect_success()).unwrap();
    wal.append(vec![LogEntry { id, payload: Payload::Blank }], expect_success()).unwrap();
    wal.truncate_after(None, expect_success()).unwrap();
    let payload = Payload::Command(bytes::Bytes::from_static(b"again"));
    wal.append(vec![LogEntry { id, payload }], expect_success()).unwrap();
    wal.close();

    holdfast_core::fs::Fs::from(fs).read_file(Path::new(FILE)).unwrap()
}
