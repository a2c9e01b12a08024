//! Encoded records in memory. Each record is a frame: a header with the lengths of the sort key and
//! the value, then the sort key, then the value.

use std::io;
use std::iter::successors;
use std::ops::{Deref, DerefMut, Range};

use postcard::ser_flavors::Flavor;
use serde::Serialize;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

const HEADER_BYTES: usize = 2 * size_of::<u32>();

/// Bytes that may contain keys. They are wiped when the buffer is dropped or reallocated.
#[derive(Default)]
pub(super) struct Buffer(Zeroizing<Vec<u8>>);

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

impl Buffer {
    /// Ensures that the buffer has the capacity for `len` bytes in total.
    pub(super) fn reserve(&mut self, len: usize) {
        if len > self.0.capacity() {
            // Grow by hand, so that the old allocation is wiped when it is dropped. The vector's
            // own growth would leave a copy of the keys in freed memory.
            let mut larger = Vec::with_capacity(len + len / 2);
            larger.extend_from_slice(self);
            self.0 = Zeroizing::new(larger);
        }
    }

    pub(super) fn append(&mut self, bytes: &[u8]) {
        self.reserve(self.0.len() + bytes.len());
        self.0.extend_from_slice(bytes);
    }

    pub(super) fn resize(&mut self, len: usize) {
        self.reserve(len);
        self.0.resize(len, 0);
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    /// Appends the frame of a record, whose sort key is appended by `write_key`.
    pub(super) fn push_frame(
        &mut self,
        write_key: impl FnOnce(&mut Self),
        record: &impl Serialize,
    ) -> io::Result<()> {
        let start = self.len();

        // Reserve the header, and fill it in below when both lengths are known.
        self.append(&[0; HEADER_BYTES]);
        write_key(self);
        let value_start = self.len();
        postcard::serialize_with_flavor(record, &mut *self).map_err(io::Error::other)?;

        let encode_length =
            |bytes| u32::try_from(bytes).map(u32::to_le_bytes).map_err(io::Error::other);
        let header = [
            encode_length(value_start - start - HEADER_BYTES)?,
            encode_length(self.len() - value_start)?,
        ];
        let slot = self.get_mut(start..start + HEADER_BYTES).ok_or(io::ErrorKind::InvalidData)?;
        slot.copy_from_slice(header.as_flattened());
        Ok(())
    }

    /// Returns the frame that begins at `start`; `None` at the end of the buffer.
    pub(super) fn frame(&self, start: usize) -> Option<Frame> {
        let key_start = start + HEADER_BYTES;
        let key_end = key_start + self.length_at(start)?;
        let end = key_end + self.length_at(start + size_of::<u32>())?;
        Some(Frame { key: key_start..key_end, end })
    }

    /// Returns the length that a frame's header stores at `offset`.
    fn length_at(&self, offset: usize) -> Option<usize> {
        let bytes = self.get(offset..)?.first_chunk()?;
        usize::try_from(u32::from_le_bytes(*bytes)).ok()
    }

    /// Returns the bytes of all frames in the order of their sort keys. The sort is stable.
    pub(super) fn sorted_frames(&self) -> impl Iterator<Item = &[u8]> {
        let mut frames: Vec<_> = successors(self.frame(0), |frame| self.frame(frame.end))
            .map(|frame| (frame.key(self), frame.bytes(self)))
            .collect();
        frames.sort_by_key(|(key, _)| *key);
        frames.into_iter().map(|(_, bytes)| bytes)
    }
}

impl Flavor for &mut Buffer {
    type Output = ();

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.append(bytes);
        Ok(())
    }

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// The position of a record in a [`Buffer`].
///
/// The methods expect the buffer that the frame came from. Their slices are then never too short,
/// because `push_frame` writes the actual lengths into the header.
#[derive(Default)]
pub(super) struct Frame {
    key: Range<usize>,
    pub(super) end: usize,
}

impl Frame {
    pub(super) fn key<'a>(&self, buffer: &'a [u8]) -> &'a [u8] {
        buffer.get(self.key.clone()).unwrap_or_default()
    }

    /// Returns the whole frame, including its header.
    pub(super) fn bytes<'a>(&self, buffer: &'a [u8]) -> &'a [u8] {
        buffer.get(self.key.start - HEADER_BYTES..self.end).unwrap_or_default()
    }

    pub(super) fn decode_record<T: DeserializeOwned>(&self, buffer: &[u8]) -> io::Result<T> {
        let value = buffer.get(self.key.end..self.end).unwrap_or_default();
        postcard::from_bytes(value).map_err(io::Error::other)
    }
}
