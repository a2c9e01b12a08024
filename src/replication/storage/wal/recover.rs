//! WAL recovery at startup: drops a torn tail and rejects corruption (I6). Changes nothing on disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use holdfast_core::bug_injection::{self, InjectedBug};
use holdfast_core::fs::{Fs, OpenMode};
use holdfast_state::Position;

use super::format::{
    BATCH_HEADER_BYTES, FORMAT, FoundBatch, LocatedBatch, Record, SEGMENT_HEADER_BYTES,
    VersionedHeader, batch_at, find_later_batch, records,
};
use super::index::WalIndex;
use super::segment::{EntryLocation, Segment, number_of, path_of, read_header};
use super::types::{WalError, WalOptions};

/// Upper bound on batch and segment numbers. A damaged log may contain any number, and incrementing
/// it must never overflow.
const MAX_SEQUENCE_NUMBER: u64 = u64::MAX / 2;

/// A WAL segment in use, and the highest entry index ever written to it.
pub(super) struct UsedSegment {
    pub(super) segment: Arc<Segment>,
    pub(super) highest: Option<u64>,
    /// The byte offset in the segment file at which the last batch ends.
    pub(super) end: u64,
    /// Length of the remains of a torn tail as found by recovery: the bytes from `end` to the last
    /// non-zero byte.
    pub(super) torn_bytes: usize,
}

impl UsedSegment {
    /// Wraps a segment that has no batches.
    pub(super) fn empty(segment: Arc<Segment>) -> Self {
        Self { segment, highest: None, end: SEGMENT_HEADER_BYTES as u64, torn_bytes: 0 }
    }
}

/// The last batch of the log, as read from its segment.
pub(super) struct LastBatch {
    /// The byte offset in the segment file at which the batch starts.
    pub(super) offset: u64,
    pub(super) bytes: Bytes,
}

/// The location of invalid bytes after the last batch, which are dropped.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TornTail {
    pub(super) file: PathBuf,
    pub(super) offset: u64,
}

/// The result of reading the WAL at startup: the rebuilt index, the segments in use, and where
/// writing resumes.
pub(super) struct Recovered {
    pub(super) index: WalIndex,
    /// The segments in use, in ascending order. New batches are appended to the last segment.
    pub(super) segments: Vec<UsedSegment>,
    /// The sequence number that the next written batch will get.
    pub(super) next_batch: u64,
    /// One more than the highest segment number on disk, including unused files; 0 if there is no
    /// segment.
    pub(super) next_segment: u64,
    /// Files without data: a reserve, or a segment whose creation was interrupted.
    pub(super) unused: Vec<PathBuf>,
    /// The last batch in the last segment.
    pub(super) last_batch: Option<LastBatch>,
    pub(super) torn: Option<TornTail>,
}

/// The contents of one segment file during recovery.
struct LoadedSegment {
    segment: Arc<Segment>,
    bytes: Bytes,
}

pub(super) fn recover(fs: &Fs, dir: &Path, options: &WalOptions) -> Result<Recovered, WalError> {
    let names = fs.read_dir(dir).map_err(|source| WalError::Io { source })?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| number_of(name)).collect();
    numbers.sort_unstable();

    for pair in numbers.windows(2) {
        if let [before, after] = pair
            && before + 1 != *after
        {
            let problem = format!("segment {:016x} is missing", before + 1);
            return Err(WalError::Damaged { file: path_of(dir, before + 1), offset: 0, problem });
        }
    }

    let stop_at_damage = options.cut_at_damage || bug_injection::is(InjectedBug::CorruptionCutOff);
    let mut replay = Replay::new(options.cache_bytes, stop_at_damage);

    let next_segment = match numbers.last() {
        None => 0,
        Some(last) => next_number(*last).ok_or_else(|| WalError::Damaged {
            file: path_of(dir, *last),
            offset: 0,
            problem: "no segment can have this number".to_owned(),
        })?,
    };

    let mut unused = Vec::new();
    let mut buffer = BytesMut::new();
    for number in numbers {
        if replay.stopped {
            unused.push(path_of(dir, number));
            continue;
        }

        match load_segment(fs, dir, number, &mut buffer)? {
            Some(loaded) => replay.replay_segment(loaded)?,
            None => unused.push(path_of(dir, number)),
        }

        // Unused files may only follow the segments in use. If this segment is in use although an
        // earlier file looked unused, the earlier file is damaged.
        if let Some(file) = unused.first()
            && replay.segments.last().is_some_and(|used| used.segment.header.number == number)
        {
            let problem = "its header is damaged, and later segments are in use";
            let file = file.clone();
            return Err(WalError::Damaged { file, offset: 0, problem: problem.to_owned() });
        }
    }

    unused.append(&mut replay.empty);
    replay.finish(dir, next_segment, unused)
}

fn next_number(number: u64) -> Option<u64> {
    number.checked_add(1).filter(|next| *next <= MAX_SEQUENCE_NUMBER)
}

/// Reads a segment's contents, or returns `None` if the file was never used. All segments share one
/// buffer, because allocating fresh memory costs more than the read.
fn load_segment(
    fs: &Fs,
    dir: &Path,
    number: u64,
    buffer: &mut BytesMut,
) -> Result<Option<LoadedSegment>, WalError> {
    let io_error = |source| WalError::Io { source };
    let path = path_of(dir, number);
    let file = fs.open(&path, OpenMode::ReadWrite).map_err(io_error)?;
    let damaged_error = |problem: &str| WalError::Damaged {
        file: path.clone(),
        offset: 0,
        problem: problem.to_owned(),
    };

    let length = u32::try_from(file.len().map_err(io_error)?)
        .ok()
        .and_then(|length| usize::try_from(length).ok())
        .ok_or_else(|| damaged_error("it is longer than any segment"))?;

    buffer.resize(length, 0);
    file.read_at(buffer, 0).map_err(io_error)?;
    let bytes = buffer.split().freeze();

    match read_header(&bytes) {
        Ok(VersionedHeader { format, .. }) if format > FORMAT => {
            Err(WalError::NewerFormat { file: path, version: format, known: FORMAT })
        }
        Ok(VersionedHeader { header, .. }) if header.number == number => {
            let segment = Arc::new(Segment { header, file, path });
            Ok(Some(LoadedSegment { segment, bytes }))
        }
        Ok(_) => Err(damaged_error("its header is another segment's")),
        // The header is durable before the first batch is written. So a file without a valid header
        // was either never used or, if it contains data, has a damaged header.
        Err(problem) => {
            let has_data =
                bytes.get(SEGMENT_HEADER_BYTES..).unwrap_or_default().iter().any(|byte| *byte != 0);
            if has_data { Err(damaged_error(problem)) } else { Ok(None) }
        }
    }
}

/// Describes the damage when batch `found` is at `offset`, after the position at which batch
/// `expected` is missing.
///
/// Batches are written in order, each where the previous one ended, and a segment is never reused.
/// A torn tail therefore cannot explain an older batch at a later offset. The only explanation is
/// that the disk has written or read the wrong location. It may have done the same with other data,
/// so the log must not be used further.
fn describe_misplaced_batch(expected: u64, found: u64, offset: usize) -> String {
    if found >= expected {
        format!("batch {expected} is damaged: a later batch is at offset {offset}")
    } else {
        format!("batch {found} appears a second time at offset {offset}, after the end of the log")
    }
}

/// Returns the length of `bytes` without trailing zeros. A new segment is almost entirely zeros, so
/// they are compared in blocks.
fn len_without_trailing_zeros(mut bytes: &[u8]) -> usize {
    while let Some((before, last)) = bytes.split_last_chunk()
        && *last == [0; 4096]
    {
        bytes = before;
    }
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last.saturating_add(1))
}

/// The state of WAL recovery while it replays the segments in order.
struct Replay {
    index: WalIndex,
    segments: Vec<UsedSegment>,
    empty: Vec<PathBuf>,
    next_batch: Option<u64>,
    /// The highest entry index written before the oldest segment, if that segment starts in the
    /// middle of the log.
    removed_highest: Option<u64>,
    last_batch: Option<LastBatch>,
    /// True if damage ends the log instead of causing an error: when salvaging a copy of a data
    /// directory, and with [`InjectedBug::CorruptionCutOff`].
    stop_at_damage: bool,
    /// True once damage has ended the log. Everything after it is discarded.
    stopped: bool,
    torn: Option<TornTail>,
}

impl Replay {
    fn new(cache_bytes: usize, stop_at_damage: bool) -> Self {
        Self {
            index: WalIndex::new(cache_bytes),
            segments: Vec::new(),
            empty: Vec::new(),
            next_batch: None,
            removed_highest: None,
            last_batch: None,
            stop_at_damage,
            stopped: false,
            torn: None,
        }
    }

    /// Replays one segment up to the last batch that follows without a gap.
    fn replay_segment(&mut self, loaded: LoadedSegment) -> Result<(), WalError> {
        let LoadedSegment { segment, bytes } = loaded;
        let salt = segment.header.salt;
        let mut used = UsedSegment::empty(segment.clone());
        let mut offset = SEGMENT_HEADER_BYTES;
        let mut last = None;

        while let Some(batch) = batch_at(&bytes, offset, salt) {
            let expected = *self.next_batch.get_or_insert(batch.number);
            if batch.number != expected {
                let problem = format!("found batch {} instead of batch {expected}", batch.number);
                return Err(self.damaged_before(&segment, offset, &problem));
            }

            self.replay_batch(&mut used, &bytes, offset, batch)?;
            let Some(next) = next_number(expected) else {
                return Err(segment.damaged(offset as u64, "no batch can have this number"));
            };
            self.next_batch = Some(next);
            last = Some(LocatedBatch { offset, batch });
            offset = offset.saturating_add(batch.total);
            used.end = offset as u64;
        }

        if let Some(LocatedBatch { offset: start, batch }) = last {
            let end = start.saturating_add(batch.total).min(bytes.len());

            // The range is always valid, because a batch was read at `start` and `end` is clamped.
            let bytes = Bytes::copy_from_slice(bytes.get(start..end).unwrap_or_default());
            self.last_batch = Some(LastBatch { offset: start as u64, bytes });
        }

        if let Some(later) = find_later_batch(&bytes, offset, salt) {
            if self.stop_at_damage {
                self.segments.push(used);
                self.stopped = true;
                return Ok(());
            }

            let problem = describe_misplaced_batch(
                self.next_batch.unwrap_or(0),
                later.batch.number,
                later.offset,
            );
            return Err(segment.damaged(offset as u64, problem));
        }

        if offset > SEGMENT_HEADER_BYTES && (bytes.len() as u64) < segment.header.length {
            let actual = bytes.len();
            let expected = segment.header.length;
            return Err(segment.damaged(
                actual as u64,
                format!("it was truncated: {actual} of {expected} bytes"),
            ));
        }

        used.torn_bytes = len_without_trailing_zeros(bytes.get(offset..).unwrap_or_default());
        let is_torn = used.torn_bytes > 0;
        // Report only the torn tail of the last segment that has contents. A torn tail in an
        // earlier segment was already reported when it occurred, so each later segment replaces
        // `self.torn`.
        if is_torn || offset > SEGMENT_HEADER_BYTES {
            self.torn =
                is_torn.then(|| TornTail { file: segment.path.clone(), offset: offset as u64 });
        }

        if offset == SEGMENT_HEADER_BYTES {
            self.empty.push(segment.path.clone());
        } else if self.empty.is_empty() {
            self.segments.push(used);
        } else {
            let problem = "the segment before it holds nothing".to_owned();
            return Err(segment.damaged(offset as u64, problem));
        }
        Ok(())
    }

    /// Builds the error for a gap in the batch numbers. The gap is detected at the later batch, but
    /// the damage is where the earlier batch ended.
    fn damaged_before(&self, segment: &Segment, offset: usize, problem: &str) -> WalError {
        if offset == SEGMENT_HEADER_BYTES
            && let Some(previous) = self.segments.last()
        {
            return previous
                .segment
                .damaged(previous.end, format!("{problem} in the next segment"));
        }
        segment.damaged(offset as u64, problem)
    }

    fn replay_batch(
        &mut self,
        used: &mut UsedSegment,
        bytes: &Bytes,
        offset: usize,
        batch: FoundBatch,
    ) -> Result<(), WalError> {
        let start = offset.saturating_add(BATCH_HEADER_BYTES);
        let payload = bytes.slice(start..start.saturating_add(batch.payload));
        let located_records =
            records(&payload).map_err(|problem| used.segment.damaged(offset as u64, problem))?;

        for located in located_records {
            let record_offset = start.saturating_add(located.offset);
            self.replay_record(used, record_offset, located.record)
                .map_err(|problem| used.segment.damaged(record_offset as u64, problem))?;
        }
        Ok(())
    }

    fn replay_record(
        &mut self,
        used: &mut UsedSegment,
        record_offset: usize,
        record: Record,
    ) -> Result<(), String> {
        match record {
            Record::Entry(mut entry) => {
                used.highest = used.highest.max(Some(entry.id.index));
                let offset = u32::try_from(record_offset)
                    .map_err(|_| "the segment is too long".to_owned())?;
                let length = u32::try_from(entry.payload.bytes().len())
                    .map_err(|_| "the entry is too long".to_owned())?;
                let location = EntryLocation { segment: used.segment.clone(), offset, length };
                // The payload is a slice of the whole segment. Copying it allows the segment's
                // buffer to be freed.
                entry.payload.detach();
                self.index.restore(entry, location)
            }
            Record::Vote(vote) => {
                self.index.vote = Some(vote);
                Ok(())
            }
            Record::Committed(position) => {
                self.index.committed = Some(position);
                Ok(())
            }
            Record::TruncateAfter(last) => self.truncate(Some(last)),
            Record::TruncateAll => self.truncate(None),
            Record::Purge(upto) => {
                self.index.purge(upto);
                Ok(())
            }
            Record::Last(last, highest) => {
                if self.segments.is_empty() {
                    // This is the oldest segment, so the entries up to `last` were in segments that
                    // have been deleted. `finish` checks that those entries were purged.
                    if let Some(last) = last
                        && self.index.last().is_none_or(|indexed| indexed.index < last.index)
                    {
                        self.index.begin_after(last);
                    }
                    self.removed_highest = Some(highest);
                }
                Ok(())
            }
            Record::Closed => Ok(()),
        }
    }

    fn truncate(&mut self, last: Option<Position>) -> Result<(), String> {
        self.index.truncate_after(last).map_err(|error| error.to_string())
    }

    fn finish(
        mut self,
        dir: &Path,
        next_segment: u64,
        unused: Vec<PathBuf>,
    ) -> Result<Recovered, WalError> {
        let purged = self.index.purged().map(|purged| purged.index);
        if let Some(missing) = self.removed_highest
            && purged.is_none_or(|purged| purged < missing)
        {
            let first = self.segments.first().map_or(0, |used| used.segment.header.number);
            let problem =
                format!("older segments are missing: entries up to {missing} are not purged");
            return Err(WalError::Damaged {
                file: path_of(dir, first.saturating_sub(1)),
                offset: 0,
                problem,
            });
        }

        // Keep the committed position only if the log contains exactly that entry. The position may
        // have been saved while the entry at its index was about to be replaced, and would then
        // make the old entry appear committed.
        self.index.committed =
            self.index.committed.filter(|position| self.index.contains(*position));

        Ok(Recovered {
            index: self.index,
            last_batch: self.last_batch,
            torn: self.torn,
            segments: self.segments,
            next_batch: self.next_batch.unwrap_or(0),
            next_segment,
            unused,
        })
    }
}
