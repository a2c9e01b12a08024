//! Limits the connections or calls of a port: in total, and for each address or caller.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;

/// A concurrency limiter with a total limit and a limit for each key `K`. Clones share the counts.
#[derive(Debug, Clone)]
pub struct Slots<K> {
    total: usize,
    per_key: usize,
    taken: Arc<Mutex<SlotCounts<K>>>,
}

#[derive(Debug)]
struct SlotCounts<K> {
    total: usize,
    by_key: BTreeMap<K, usize>,
}

/// An occupied slot of a concurrency limiter, which is released when dropped.
#[derive(Debug)]
pub struct Slot<K: Ord> {
    key: K,
    /// Number of slots that the same key held before this one was taken.
    pub others: usize,
    taken: Arc<Mutex<SlotCounts<K>>>,
}

/// The concurrency limit that prevented taking a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotLimit {
    /// All slots of the concurrency limiter are taken.
    Total,
    /// This address or caller already holds its maximum number of slots.
    PerKey,
}

impl<K: Ord + Clone> Slots<K> {
    /// Creates a limiter with `total` slots, of which one key may hold at most `per_key`.
    pub fn new(total: usize, per_key: usize) -> Self {
        let counts = SlotCounts { total: 0, by_key: BTreeMap::new() };
        Self { total, per_key, taken: Arc::new(Mutex::new(counts)) }
    }

    /// Takes a slot for `key`.
    ///
    /// # Errors
    /// Fails if the key's limit or the total limit is reached.
    pub fn take(&self, key: K) -> Result<Slot<K>, SlotLimit> {
        self.take_up_to(key, self.per_key)
    }

    /// Takes a slot like [`Self::take`], with `per_key` as the limit for this key.
    ///
    /// # Errors
    /// Fails if that limit or the total limit is reached.
    pub(crate) fn take_up_to(&self, key: K, per_key: usize) -> Result<Slot<K>, SlotLimit> {
        let mut counts = self.taken.lock();
        let others = counts.by_key.get(&key).copied().unwrap_or_default();
        if others >= per_key {
            return Err(SlotLimit::PerKey);
        }
        if counts.total >= self.total {
            return Err(SlotLimit::Total);
        }

        counts.total = counts.total.saturating_add(1);
        counts.by_key.insert(key.clone(), others.saturating_add(1));
        drop(counts);

        Ok(Slot { key, others, taken: Arc::clone(&self.taken) })
    }
}

impl<K: Ord> Drop for Slot<K> {
    fn drop(&mut self) {
        let mut counts = self.taken.lock();
        counts.total = counts.total.saturating_sub(1);

        let Some(held_slots) = counts.by_key.get_mut(&self.key) else { return };
        *held_slots = held_slots.saturating_sub(1);
        if *held_slots == 0 {
            counts.by_key.remove(&self.key);
        }
    }
}

/// Returns the address that limits are counted against. IPv6 addresses are reduced to their /64
/// prefix, because a single host can use any number of addresses in it.
pub fn origin(remote: SocketAddr) -> IpAddr {
    match remote.ip().to_canonical() {
        IpAddr::V6(v6) => {
            let [a, b, c, d, ..] = v6.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
        v4 @ IpAddr::V4(_) => v4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(slots: &Slots<IpAddr>, from: &str) -> Result<Slot<IpAddr>, SlotLimit> {
        slots.take(origin(SocketAddr::new(from.parse().unwrap(), 1)))
    }

    #[test]
    fn per_address_limit_leaves_slots_for_other_addresses() {
        let slots = Slots::new(3, 2);
        let first = take(&slots, "10.0.0.1").unwrap();
        let second = take(&slots, "::ffff:10.0.0.1").unwrap();
        let same = take(&slots, "10.0.0.1");
        assert_eq!(same.unwrap_err(), SlotLimit::PerKey, "the same address, however it is written");

        let third = take(&slots, "10.0.0.2").unwrap();
        assert_eq!(take(&slots, "10.0.0.3").unwrap_err(), SlotLimit::Total, "all places are taken");

        drop(second);
        assert!(take(&slots, "10.0.0.1").is_ok());

        drop((first, third));
        assert!(slots.taken.lock().by_key.is_empty(), "who is gone takes no memory");
    }

    #[test]
    fn ipv6_64_prefix_counts_as_one_address() {
        let slots = Slots::new(9, 1);
        let first = take(&slots, "2001:db8:1:2::1").unwrap();
        assert!(take(&slots, "2001:db8:1:2:ffff::9").is_err());
        assert!(take(&slots, "2001:db8:1:3::1").is_ok());
        drop(first);
    }
}
