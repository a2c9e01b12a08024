//! Reads the records of a snapshot from a stream, which is a file or the content of a backup.

use std::io::Read;
use std::path::{Path, PathBuf};

use bytes::{Buf as _, Bytes};
use holdfast_state::{Digest, StateMeta, Table};

use super::SnapshotError;
use super::format::{
    self, CHECKSUM_BYTES, HEADER_BYTES, MAX_BLOCK_BYTES, MAX_STATE_META_BYTES, TRAILER_BYTES,
};
use crate::storage::state_store::{StagedState, StateStore, StateStoreError, TableRecord};

/// Size in bytes of the tag and the length with which a block begins.
const BLOCK_HEADER_BYTES: usize = 5;
const DIGEST_MISMATCH: &str = "its records do not match its state metadata";

/// A reader of a snapshot. It verifies the checksums and the order of the records. Their digest is
/// computed once, by [`SnapshotReader::verify`] or by the state store that they are loaded into.
pub(crate) struct SnapshotReader<'a> {
    input: Box<dyn Read + 'a>,
    /// The name of the snapshot in errors.
    path: PathBuf,
    size_bytes: u64,
    offset: u64,
    /// The state metadata in the header.
    declared: StateMeta,
    /// The state metadata among the records that have been read.
    recorded: StateMeta,
    last_key: Option<(Table, Bytes)>,
}

impl<'a> SnapshotReader<'a> {
    /// Reads and verifies the header of a snapshot of `size_bytes`.
    pub(crate) fn new(
        input: Box<dyn Read + 'a>,
        size_bytes: u64,
        path: &Path,
    ) -> Result<Self, SnapshotError> {
        let path = path.to_owned();
        let declared = StateMeta::default();
        let recorded = StateMeta::default();
        let mut reader =
            Self { input, path, size_bytes, offset: 0, declared, recorded, last_key: None };

        reader.declared = reader.read_header()?;
        Ok(reader)
    }

    /// Returns the state metadata that the header declares.
    pub(crate) const fn state_meta(&self) -> &StateMeta {
        &self.declared
    }

    pub(super) const fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Verifies the rest of the snapshot in full (I4, I5).
    pub(super) fn verify(mut self) -> Result<(), SnapshotError> {
        let mut sum = Digest::ZERO;
        let mut count = 0;
        while let Some(records) = self.next_records()? {
            let block = Digest::recount(records);
            sum.add(block.sum);
            count += block.records;
        }

        if (sum, count) != (self.declared.sum, self.declared.records) {
            return Err(self.damaged(DIGEST_MISMATCH));
        }
        Ok(())
    }

    /// Verifies a file whose records were already checked against their digest while they were
    /// written. `written` is the CRC32C of the state metadata and the bodies of all blocks. Unlike
    /// the checksums of single blocks, it also detects an intact block in the wrong place.
    pub(super) fn verify_written(mut self, written: u32) -> Result<(), SnapshotError> {
        let mut checksum = crc32c::crc32c(&self.declared.encode());
        while let Some(body) = self.next_block()? {
            checksum = crc32c::crc32c_append(checksum, &body);
        }

        if checksum != written {
            return Err(self.damaged("it is not the file that was written"));
        }
        Ok(())
    }

    /// Stages the records in `store`, and verifies the snapshot in full while doing so. `observe`
    /// receives the records of each block, and the number of bytes that have been read.
    pub(crate) fn stage_in(
        mut self,
        store: &StateStore,
        observe: &mut dyn FnMut(&[TableRecord], u64),
    ) -> Result<StagedState, SnapshotError> {
        let mut block = Vec::new().into_iter();
        let records = std::iter::from_fn(|| self.next_record(&mut block, observe).transpose());

        match store.stage(records) {
            Err(SnapshotError::StateStore(StateStoreError::Digest { .. })) => {
                Err(self.damaged(DIGEST_MISMATCH))
            }
            result => result,
        }
    }

    /// Returns the next record of `block`, which is refilled when it is empty.
    fn next_record(
        &mut self,
        block: &mut std::vec::IntoIter<TableRecord>,
        observe: &mut dyn FnMut(&[TableRecord], u64),
    ) -> Result<Option<TableRecord>, SnapshotError> {
        while block.as_slice().is_empty() {
            let Some(records) = self.next_records()? else { return Ok(None) };
            observe(&records, self.offset);
            *block = records.into_iter();
        }
        Ok(block.next())
    }

    /// Returns the records of the next block, or `None` after the trailer.
    pub(super) fn next_records(&mut self) -> Result<Option<Vec<TableRecord>>, SnapshotError> {
        let Some(body) = self.next_block()? else {
            if self.recorded != self.declared {
                let problem = "the state metadata in its header differs from that in its records";
                return Err(self.damaged(problem));
            }
            return Ok(None);
        };

        let records =
            format::records(body).ok_or_else(|| self.damaged("a block can't be decoded"))?;

        // Check the order of the keys explicitly. The digest does not depend on the order, so it
        // would not reveal that two blocks were swapped.
        let mut last = self.last_key.as_ref().map(|(table, key)| (*table, key));
        for (table, (key, value)) in &records {
            if last >= Some((*table, key)) {
                return Err(self.damaged("its records are out of order"));
            }
            last = Some((*table, key));

            if (*table, key.as_ref()) == StateMeta::record_key() {
                self.recorded = self.decode_state_meta(value)?;
            }
        }

        self.last_key = last.map(|(table, key)| (table, key.clone()));
        Ok(Some(records))
    }

    /// Returns the body of the next block, or `None` after the trailer.
    pub(super) fn next_block(&mut self) -> Result<Option<Bytes>, SnapshotError> {
        if self.bytes_before_trailer() == 0 {
            let expected = format::trailer(self.declared.records, self.declared.sum);
            let trailer = self.read(&[], TRAILER_BYTES)?;
            if trailer != expected {
                return Err(self.damaged("its trailer is corrupt"));
            }
            return Ok(None);
        }

        let start = self.read(&[], BLOCK_HEADER_BYTES)?;
        let mut fields = &start[..];
        let kind = fields.get_u8();
        let length = fields.get_u32_le() as usize;
        if kind != format::BLOCK || length > MAX_BLOCK_BYTES {
            return Err(self.damaged("a block header is corrupt"));
        }

        self.read_body(&start, length, "a block is corrupt").map(Some)
    }

    fn read_header(&mut self) -> Result<StateMeta, SnapshotError> {
        if self.bytes_before_trailer() < HEADER_BYTES as u64 {
            return Err(self.damaged("it is too short"));
        }

        let start = self.read(&[], HEADER_BYTES)?;
        let mut fields = start
            .strip_prefix(format::MAGIC)
            .ok_or_else(|| self.damaged("it is not a snapshot"))?;
        if fields.get_u32_le() != format::VERSION {
            return Err(self.damaged("its format version is unknown, or its header is corrupt"));
        }

        let length = fields.get_u32_le() as usize;
        if length > MAX_STATE_META_BYTES {
            return Err(self.damaged("the length of its state metadata is invalid"));
        }

        let encoded = self.read_body(&start, length, "its header is corrupt")?;
        self.decode_state_meta(&encoded)
    }

    /// Reads the `length` bytes that follow `start`, and verifies the checksum after them.
    fn read_body(
        &mut self,
        start: &[u8],
        length: usize,
        damage: &'static str,
    ) -> Result<Bytes, SnapshotError> {
        if (length + CHECKSUM_BYTES) as u64 > self.bytes_before_trailer() {
            return Err(self.damaged(damage));
        }

        let piece = self.read(start, length + CHECKSUM_BYTES)?;
        let content = format::strip_checksum(piece).ok_or_else(|| self.damaged(damage))?;
        Ok(content.slice(start.len()..))
    }

    /// Returns `start`, followed by the next `length` bytes.
    fn read(&mut self, start: &[u8], length: usize) -> Result<Bytes, SnapshotError> {
        let mut bytes = vec![0; start.len() + length];
        Read::chain(start, &mut self.input).read_exact(&mut bytes).map_err(SnapshotError::Io)?;
        self.offset += length as u64;
        Ok(bytes.into())
    }

    const fn bytes_before_trailer(&self) -> u64 {
        self.size_bytes.saturating_sub(self.offset + TRAILER_BYTES as u64)
    }

    fn decode_state_meta(&self, encoded: &[u8]) -> Result<StateMeta, SnapshotError> {
        StateMeta::decode(encoded).map_err(|_| self.damaged("its state metadata can't be decoded"))
    }

    fn damaged(&self, problem: &'static str) -> SnapshotError {
        SnapshotError::damaged(&self.path, problem)
    }
}
