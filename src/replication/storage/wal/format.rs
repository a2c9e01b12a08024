//! The on-disk format of WAL segments and batches.
//!
//! Segment header, 512 bytes: magic `HFWALSEG`, format (4), file length at creation (4), segment
//! number (8), salt (8), CRC32C of the preceding 32 bytes (4), zeros. A used segment that is
//! shorter than its length at creation has been truncated.
//!
//! Batch header, 32 bytes: magic `HFB1` (4), payload length (4), batch number (8), salt of the
//! segment (8), CRC32C of the payload (4), CRC32C of the preceding 28 bytes (4). The payload
//! follows, padded with zeros to a multiple of 8.
//!
//! Record, within a payload: kind (1), zeros (3), data length (4), term (8), index (8), CRC32C of
//! the whole record with this field set to zero (4), zeros (4), data. The kinds are:
//!
//! - 1: blank entry
//! - 2: command
//! - 3: membership
//! - 4: vote (index: the node; data: 1 if committed)
//! - 5: committed position
//! - 6: truncate after the position
//! - 7: purge up to the position
//! - 8: truncate all
//! - 9: the last entry so far, at the start of a segment (data: the highest index written before
//!   (8), then 1 if there is a last entry)
//! - 10: log closed

use bytes::BufMut as _;
use bytes::Bytes;
use holdfast_state::Position;

use super::types::{LogEntry, Payload, Vote};

pub(super) const FORMAT: u32 = 1;
pub(super) const SEGMENT_HEADER_BYTES: usize = 512;
pub(super) const BATCH_HEADER_BYTES: usize = 32;
pub(super) const RECORD_HEADER_BYTES: usize = 32;
const SEGMENT_MAGIC: &[u8; 8] = b"HFWALSEG";
const BATCH_MAGIC: &[u8; 4] = b"HFB1";
const ALIGN: usize = 8;
/// The node id that is stored for a vote without a candidate. Real node ids start at 1.
const NO_CANDIDATE: u64 = 0;

/// The header of a WAL segment file: its number, random salt and length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) number: u64,
    pub(super) salt: u64,
    /// The segment file's length at creation, in bytes, or 0 if it was not recorded.
    pub(super) length: u64,
}

/// A segment header as it was read, with the format version of its segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct VersionedHeader {
    pub(super) header: SegmentHeader,
    pub(super) format: u32,
}

/// A reader of consecutive fixed-size, little-endian fields in WAL data. Its methods return `None`
/// if the input is too short.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(SEGMENT_HEADER_BYTES);
        bytes.extend_from_slice(SEGMENT_MAGIC);
        bytes.extend_from_slice(&FORMAT.to_le_bytes());
        // A length that does not fit the field is not recorded.
        bytes.extend_from_slice(&u32::try_from(self.length).unwrap_or(0).to_le_bytes());
        for number in [self.number, self.salt] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }

        let sum = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&sum.to_le_bytes());
        bytes.resize(SEGMENT_HEADER_BYTES, 0);
        bytes
    }

    /// Decodes a WAL segment's header and its format version, or returns a description of the
    /// damage.
    pub(super) fn decode(bytes: &[u8]) -> Result<VersionedHeader, &'static str> {
        let short = "the segment header is truncated";
        let mut fields = Fields(bytes);
        let magic: [u8; 8] = fields.take().ok_or(short)?;
        let format = fields.u32().ok_or(short)?;
        let length = fields.u32().ok_or(short)?.into();
        let number = fields.u64().ok_or(short)?;
        let salt = fields.u64().ok_or(short)?;
        let sum = fields.u32().ok_or(short)?;

        let covered_bytes = bytes.get(..32).ok_or(short)?;
        if magic != *SEGMENT_MAGIC || crc32c::crc32c(covered_bytes) != sum {
            return Err("the segment header is damaged");
        }

        Ok(VersionedHeader { header: Self { number, salt, length }, format })
    }
}

/// One record in a WAL batch: a log entry, a vote, or a change to the log's bounds or status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Record {
    Entry(LogEntry),
    Vote(Vote),
    Committed(Position),
    TruncateAfter(Position),
    TruncateAll,
    Purge(Position),
    /// The last entry when the segment began, and the highest index ever written to the earlier
    /// segments.
    Last(Option<Position>, u64),
    Closed,
}

/// A builder that encodes one WAL batch at a time, in a reusable buffer.
pub(super) struct BatchBuilder {
    bytes: Vec<u8>,
}

impl BatchBuilder {
    pub(super) fn new() -> Self {
        Self { bytes: vec![0; BATCH_HEADER_BYTES] }
    }

    pub(super) fn clear(&mut self) {
        self.bytes.truncate(BATCH_HEADER_BYTES);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes.len() == BATCH_HEADER_BYTES
    }

    /// Returns the size that the batch will have on disk.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.len().next_multiple_of(ALIGN) as u64
    }

    /// Adds an entry and returns the offset of its record from the start of the batch.
    pub(super) fn push_entry(&mut self, entry: &LogEntry) -> usize {
        let kind = match entry.payload {
            Payload::Blank => 1,
            Payload::Command(_) => 2,
            Payload::Membership(_) => 3,
        };
        self.push(kind, entry.id, entry.payload.bytes())
    }

    pub(super) fn push_vote(&mut self, vote: &Vote) {
        let position = Position { term: vote.term, index: vote.voted_for.unwrap_or(NO_CANDIDATE) };
        self.push(4, position, &[u8::from(vote.committed)]);
    }

    pub(super) fn push_committed(&mut self, position: Position) {
        self.push(5, position, &[]);
    }

    pub(super) fn push_truncate_after(&mut self, last: Option<Position>) {
        match last {
            Some(position) => self.push(6, position, &[]),
            None => self.push(8, Position::default(), &[]),
        };
    }

    pub(super) fn push_purge(&mut self, upto: Position) {
        self.push(7, upto, &[]);
    }

    pub(super) fn push_last(&mut self, last: Option<Position>, highest: u64) {
        let mut data = highest.to_le_bytes().to_vec();
        data.push(u8::from(last.is_some()));
        self.push(9, last.unwrap_or_default(), &data);
    }

    pub(super) fn push_closed(&mut self) {
        self.push(10, Position::default(), &[]);
    }

    fn push(&mut self, kind: u8, position: Position, data: &[u8]) -> usize {
        let start = self.bytes.len();
        let length = u32::try_from(data.len()).unwrap_or(u32::MAX);
        let mut header = [0u8; RECORD_HEADER_BYTES];
        let mut fields = &mut header[..];
        fields.put_slice(&[kind, 0, 0, 0]);
        fields.put_u32_le(length);
        fields.put_u64_le(position.term);
        fields.put_u64_le(position.index);

        let sum = record_checksum(&header, data);
        if let Some(field) = header.get_mut(24..28) {
            field.copy_from_slice(&sum.to_le_bytes());
        }

        self.bytes.extend_from_slice(&header);
        self.bytes.extend_from_slice(data);
        start
    }

    /// Completes the WAL batch with its header and padding, and returns its bytes, ready to be
    /// written.
    pub(super) fn finish(&mut self, number: u64, salt: u64) -> &[u8] {
        // The buffer is never too short, because it always starts with room for the header.
        let payload = self.bytes.get(BATCH_HEADER_BYTES..).unwrap_or_default();
        let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);

        let mut header = Vec::with_capacity(BATCH_HEADER_BYTES);
        header.extend_from_slice(BATCH_MAGIC);
        header.extend_from_slice(&length.to_le_bytes());
        header.extend_from_slice(&number.to_le_bytes());
        header.extend_from_slice(&salt.to_le_bytes());
        header.extend_from_slice(&crc32c::crc32c(payload).to_le_bytes());
        let sum = crc32c::crc32c(&header);
        header.extend_from_slice(&sum.to_le_bytes());

        if let Some(head) = self.bytes.get_mut(..BATCH_HEADER_BYTES) {
            head.copy_from_slice(&header);
        }
        self.bytes.resize(self.bytes.len().next_multiple_of(ALIGN), 0);
        &self.bytes
    }
}

/// Returns the checksum of a record's header (with the checksum field set to zero) and data.
fn record_checksum(header: &[u8; RECORD_HEADER_BYTES], data: &[u8]) -> u32 {
    let mut clean = *header;
    if let Some(field) = clean.get_mut(24..28) {
        field.fill(0);
    }
    crc32c::crc32c_append(crc32c::crc32c(&clean), data)
}

/// The number and size of an intact batch that was found in a WAL segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FoundBatch {
    pub(super) number: u64,
    /// Size of the batch's payload in bytes.
    pub(super) payload: usize,
    /// Size of the batch on disk in bytes, including header and padding.
    pub(super) total: usize,
}

/// Returns the batch at `offset`, if a complete and undamaged batch of this segment starts there.
pub(super) fn batch_at(segment: &[u8], offset: usize, salt: u64) -> Option<FoundBatch> {
    let header = segment.get(offset..offset.checked_add(BATCH_HEADER_BYTES)?)?;
    let mut fields = Fields(header);
    let magic: [u8; 4] = fields.take()?;
    let payload = usize::try_from(fields.u32()?).ok()?;
    let number = fields.u64()?;
    let found_salt = fields.u64()?;
    let payload_sum = fields.u32()?;
    let header_sum = fields.u32()?;

    if magic != *BATCH_MAGIC
        || found_salt != salt
        || crc32c::crc32c(header.get(..28)?) != header_sum
    {
        return None;
    }

    let start = offset.checked_add(BATCH_HEADER_BYTES)?;
    let bytes = segment.get(start..start.checked_add(payload)?)?;
    let total = BATCH_HEADER_BYTES.checked_add(payload)?.next_multiple_of(ALIGN);
    if crc32c::crc32c(bytes) != payload_sum {
        return None;
    }
    Some(FoundBatch { number, payload, total })
}

/// An intact batch and its offset in the segment.
pub(super) struct LocatedBatch {
    pub(super) offset: usize,
    pub(super) batch: FoundBatch,
}

/// Returns the offset and header of the first intact batch of this segment at or after `from`,
/// whatever its number.
pub(super) fn find_later_batch(segment: &[u8], from: usize, salt: u64) -> Option<LocatedBatch> {
    let from = from.next_multiple_of(ALIGN);
    (from..segment.len()).step_by(ALIGN).find_map(|offset| {
        let has_magic = segment.get(offset..).is_some_and(|rest| rest.starts_with(BATCH_MAGIC));
        if !has_magic {
            return None;
        }
        batch_at(segment, offset, salt).map(|batch| LocatedBatch { offset, batch })
    })
}

/// A record and its offset in the batch payload.
pub(super) struct LocatedRecord {
    pub(super) offset: usize,
    pub(super) record: Record,
}

/// Decodes all records in the payload of a WAL batch. Entries share the payload's buffer, so
/// nothing is copied.
pub(super) fn records(payload: &Bytes) -> Result<Vec<LocatedRecord>, &'static str> {
    let mut records = Vec::new();
    let mut offset = 0usize;
    while offset < payload.len() {
        let SizedRecord { record, length } = record_at(&payload.slice(offset..))?;
        records.push(LocatedRecord { offset, record });
        offset = offset.saturating_add(length);
    }
    Ok(records)
}

/// A record and its encoded length in bytes.
pub(super) struct SizedRecord {
    pub(super) record: Record,
    length: usize,
}

/// Decodes and verifies the WAL record at the start of `bytes`.
pub(super) fn record_at(bytes: &Bytes) -> Result<SizedRecord, &'static str> {
    let short = "a record is truncated";
    let header: &[u8; RECORD_HEADER_BYTES] = bytes.first_chunk().ok_or(short)?;
    let mut fields = Fields(header);
    let [kind, ..]: [u8; 4] = fields.take().ok_or(short)?;
    let length = usize::try_from(fields.u32().ok_or(short)?).map_err(|_| short)?;
    let id = Position { term: fields.u64().ok_or(short)?, index: fields.u64().ok_or(short)? };
    let sum = fields.u32().ok_or(short)?;

    let end =
        RECORD_HEADER_BYTES.checked_add(length).filter(|end| *end <= bytes.len()).ok_or(short)?;
    let data = bytes.slice(RECORD_HEADER_BYTES..end);
    if record_checksum(header, &data) != sum {
        return Err("a record is damaged");
    }

    let record = match kind {
        1 => Record::Entry(LogEntry { id, payload: Payload::Blank }),
        2 => Record::Entry(LogEntry { id, payload: Payload::Command(data) }),
        3 => Record::Entry(LogEntry { id, payload: Payload::Membership(data) }),
        4 => Record::Vote(Vote {
            term: id.term,
            voted_for: Some(id.index).filter(|node| *node != NO_CANDIDATE),
            committed: data.first() == Some(&1),
        }),
        5 => Record::Committed(id),
        6 => Record::TruncateAfter(id),
        7 => Record::Purge(id),
        8 => Record::TruncateAll,
        9 => {
            let mut data = Fields(&data);
            let highest = data.u64().ok_or(short)?;
            let [present]: [u8; 1] = data.take().ok_or(short)?;
            Record::Last((present == 1).then_some(id), highest)
        }
        10 => Record::Closed,
        _ => return Err("a record has an unknown kind"),
    };
    Ok(SizedRecord { record, length: end })
}
