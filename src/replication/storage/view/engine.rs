//! What the view needs of an ordered key-value engine, and the one in memory.
//!
//! An engine is never trusted: values carry their own checksums, and the whole can be thrown away.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;

use bytes::Bytes;
use holdfast_state::StoreError;
use parking_lot::RwLock;

/// A change of the engine: put, or with `None` removal.
pub(super) type EngineWrite = (Bytes, Option<Bytes>);

/// Is shown pairs of the engine, some at a time.
pub(super) type Visitor<'a> = dyn FnMut(&[(Bytes, Bytes)]) -> Result<(), StoreError> + 'a;

/// Pairs that are read at once where all are wanted.
const PAGE: usize = 128;

/// A failed engine, in its own words.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct EngineError(pub(super) String);

impl From<EngineError> for StoreError {
    fn from(error: EngineError) -> Self {
        Self::Engine(error.0)
    }
}

/// Where a key stands among those of its section, in the order in which they came.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arrival {
    /// `None` only if it is not there. One that is not there may get the number of another.
    pub(super) number: Option<u32>,
    /// The number of the next new key.
    pub(super) next: u32,
}

/// An ordered map of bytes. One writer, many readers.
pub(super) trait Engine: fmt::Debug + Send + Sync {
    /// The value of `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// The first `limit` pairs at or after `from` and before `end`, ascending. Writes meanwhile may or may not be seen.
    fn range(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, EngineError>;

    /// Shows all pairs at or after `from` and before `end` in the order that costs least. Neither is within a section, and nobody writes meanwhile.
    fn visit(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), StoreError> {
        let mut from = from.to_vec();
        loop {
            let pairs = self.range(&from, end, PAGE)?;
            let Some((last, _)) = pairs.last() else { return Ok(()) };
            from = [last, &[0][..]].concat();
            visitor(&pairs)?;
        }
    }

    /// Makes the changes in order. Reads see them at once; they outlast the process only after a flush.
    fn apply(&self, writes: &[EngineWrite]) -> Result<(), EngineError>;

    /// Brings all changes since the last flush to disk: a crash leaves all of them, or none. False if there is too little room; they wait in memory then.
    fn flush(&self) -> Result<bool, EngineError>;

    /// [`super::sums::Sum::keys`] of the section of an engine key, if that can be had without reading its values.
    fn sum_of_keys(&self, _key: &[u8]) -> Result<Option<u32>, EngineError> {
        Ok(None)
    }

    /// When a key came, if that is known of its table.
    fn arrival(&self, _key: &[u8]) -> Result<Option<Arrival>, EngineError> {
        Ok(None)
    }

    /// Lets go of all files: none is written any more after return.
    fn close(self: Box<Self>) -> Result<(), EngineError>;
}

/// An engine in memory, for simulations and tests.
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
        let range = records.range::<[u8], _>((Bound::Included(from), end)).take(limit);
        Ok(range.map(|(key, value)| (key.clone(), value.clone())).collect())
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

/// The least key above every key that begins with `prefix`; `None` if there is none.
pub(super) fn successor(prefix: &[u8]) -> Option<Bytes> {
    let (at, last) = prefix.iter().enumerate().rfind(|(_, byte)| **byte < u8::MAX)?;
    let mut end = prefix.get(..at)?.to_vec();
    end.push(last.wrapping_add(1));
    Some(end.into())
}

#[cfg(test)]
mod tests {
    use super::successor;

    #[test]
    fn the_end_of_a_prefix_is_the_least_key_above_all_that_begin_with_it() {
        assert_eq!(successor(&[1, 2]).as_deref(), Some(&[1, 3][..]));
        assert_eq!(successor(&[1, 0xff, 0xff]).as_deref(), Some(&[2][..]));
        assert_eq!(successor(&[0xff, 0xff]), None);
        assert_eq!(successor(&[]), None);
    }
}
