//! The ordered key-value engine interface that the state store needs, and an in-memory
//! implementation.
//!
//! An engine is never trusted: values carry their own checksums, and the whole engine can be
//! discarded.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;

use bytes::Bytes;
use holdfast_state::StoreError;
use parking_lot::RwLock;

/// One write to the engine: a put, or a delete if the value is `None`.
pub(super) type EngineWrite = (Bytes, Option<Bytes>);

/// A callback that receives the engine's key-value pairs in batches.
pub(super) type Visitor<'a> = dyn FnMut(&[(Bytes, Bytes)]) -> Result<(), StoreError> + 'a;

/// Number of key-value pairs per engine read when visiting a whole key range.
const PAGE_PAIRS: usize = 128;

/// A failure of the state store's key-value engine, with the engine's own error message.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct EngineError(pub(super) String);

impl From<EngineError> for StoreError {
    fn from(error: EngineError) -> Self {
        Self::Engine(error.0)
    }
}

/// The position of a key in the insertion order of its section.
#[derive(Debug, Clone, Copy)]
pub(super) struct InsertionOrder {
    /// The key's record number. `None` proves that the key is absent. `Some` does not prove that it
    /// is present, because the lookup of an absent key may return the number of another key.
    pub(super) number: Option<u32>,
    /// The number that the next new key will get.
    pub(super) next: u32,
}

/// The key-value engine under the state store: an ordered map from bytes to bytes, with one writer
/// and many readers.
pub(super) trait Engine: fmt::Debug + Send + Sync {
    /// Returns the value that the engine stores under `key`, or `None` if the key is absent.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Returns the first `limit` pairs at or after `from` and before `end`, in ascending order.
    /// Concurrent writes may or may not be visible.
    fn range(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, EngineError>;

    /// Passes all pairs at or after `from` and before `end` to `visitor`, in the cheapest order.
    /// Both bounds must be section boundaries, and there must be no concurrent writes.
    fn visit(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), StoreError> {
        let mut from = from.to_vec();
        loop {
            let pairs = self.range(&from, end, PAGE_PAIRS)?;
            let Some((last, _)) = pairs.last() else { return Ok(()) };

            // Appending a zero byte gives the smallest key after `last`.
            from = [last, &[0][..]].concat();
            visitor(&pairs)?;
        }
    }

    /// Applies the writes in order. They are visible to reads at once, but survive the process only
    /// after a flush.
    fn apply(&self, writes: &[EngineWrite]) -> Result<(), EngineError>;

    /// Makes all writes since the last flush durable, atomically: a crash leaves all of them or
    /// none. Returns false if there is too little disk space, in which case the writes stay in
    /// memory.
    fn flush(&self) -> Result<bool, EngineError>;

    /// Returns the sum of the key checksums (`SectionChecksum::keys`) for the section of an engine
    /// key, if it is available without reading the section's values.
    fn key_checksum(&self, _key: &[u8]) -> Result<Option<u32>, EngineError> {
        Ok(None)
    }

    /// Returns the key's position in insertion order, if the engine tracks that order for the key's
    /// table.
    fn insertion_order(&self, _key: &[u8]) -> Result<Option<InsertionOrder>, EngineError> {
        Ok(None)
    }

    /// Closes all of the engine's files. No file is written after this returns.
    fn close(self: Box<Self>) -> Result<(), EngineError>;
}

/// An in-memory engine for simulations and tests.
#[derive(Debug, Default)]
pub(super) struct MemoryEngine(RwLock<BTreeMap<Bytes, Bytes>>);

impl Engine for MemoryEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.0.read().get(key).cloned())
    }

    fn range(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        if end.is_some_and(|end| end <= from) {
            return Ok(Vec::new());
        }

        let records = self.0.read();
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        let pairs = records
            .range::<[u8], _>((Bound::Included(from), end))
            .take(limit)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        Ok(pairs)
    }

    fn apply(&self, writes: &[EngineWrite]) -> Result<(), EngineError> {
        let mut records = self.0.write();
        for (key, value) in writes {
            match value {
                Some(value) => records.insert(key.clone(), value.clone()),
                None => records.remove(key),
            };
        }
        Ok(())
    }

    fn flush(&self) -> Result<bool, EngineError> {
        Ok(true)
    }

    fn close(self: Box<Self>) -> Result<(), EngineError> {
        Ok(())
    }
}

/// Returns the smallest key greater than every key that starts with `prefix`, or `None` if there is
/// no such key.
pub(super) fn successor(prefix: &[u8]) -> Option<Bytes> {
    let (index, last) = prefix.iter().enumerate().rfind(|(_, byte)| **byte < u8::MAX)?;
    let mut end = prefix.get(..index)?.to_vec();
    end.push(last.wrapping_add(1));
    Some(end.into())
}

#[cfg(test)]
mod tests {
    use super::successor;

    #[test]
    fn successor_is_the_smallest_key_above_the_prefix_range() {
        assert_eq!(successor(&[1, 2]).as_deref(), Some(&[1, 3][..]));
        assert_eq!(successor(&[1, 0xff, 0xff]).as_deref(), Some(&[2][..]));
        assert_eq!(successor(&[0xff, 0xff]), None);
        assert_eq!(successor(&[]), None);
    }
}
