//! Values that were read since the last flush. Who reads a shelf in the order of its keys comes back to each block once for each record in it.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;

/// What a value costs beside its bytes.
const OVERHEAD: usize = 128;

/// Nobody waits for its lock: a thread of low priority may have it.
#[derive(Debug, Default)]
pub(super) struct Cache(Mutex<Cached>);

#[derive(Debug, Default)]
struct Cached {
    values: BTreeMap<Box<[u8]>, Bytes>,
    bytes: usize,
}

impl Cache {
    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.0.try_lock()?.values.get(key).cloned()
    }

    /// Keeps a value. All are forgotten once they take more than `most` bytes.
    pub(super) fn put(&self, key: &[u8], value: &Bytes, most: usize) {
        let Some(mut cached) = self.0.try_lock() else { return };
        cached.bytes += key.len() + value.len() + OVERHEAD;
        cached.values.insert(key.into(), value.clone());
        if cached.bytes > most {
            *cached = Cached::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_keeps_no_more_than_it_may() {
        let (cache, value) = (Cache::default(), Bytes::from("value"));
        let kept = [b"a", b"b", b"c"].map(|key| {
            cache.put(key, &value, 2 * (OVERHEAD + 6));
            cache.get(b"a").is_some()
        });
        assert_eq!(kept, [true, true, false]);
    }
}
