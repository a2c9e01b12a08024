//! Limits the connections or calls of a port: in total, and for each address or caller.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;

/// Places for whom `K` tells apart. Clones share them.
#[derive(Debug, Clone)]
pub struct Slots<K> {
    total: usize,
    each: usize,
    taken: Arc<Mutex<Taken<K>>>,
}

#[derive(Debug)]
struct Taken<K> {
    all: usize,
    by: BTreeMap<K, usize>,
}

/// A place that is taken until this is dropped.
#[derive(Debug)]
pub struct Slot<K: Ord> {
    by: K,
    /// How many the same one had before this.
    pub others: usize,
    taken: Arc<Mutex<Taken<K>>>,
}

/// Why there is no place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Full {
    /// All are taken.
    All,
    /// The same one has as many as may be.
    Each,
}

impl<K: Ord + Clone> Slots<K> {
    /// So many places in total, and so many of them for each.
    pub fn new(total: usize, each: usize) -> Self {
        let taken = Taken { all: 0, by: BTreeMap::new() };
        Self { total, each, taken: Arc::new(Mutex::new(taken)) }
    }

    /// A place for this one.
    ///
    /// # Errors
    /// If there is none.
    pub fn take(&self, by: K) -> Result<Slot<K>, Full> {
        self.take_up_to(by, self.each)
    }

    /// Takes a slot like [`Self::take`], with `each` as the limit for this key.
    ///
    /// # Errors
    /// If that limit or the total is reached.
    pub(crate) fn take_up_to(&self, by: K, each: usize) -> Result<Slot<K>, Full> {
        let mut taken = self.taken.lock();
        let others = taken.by.get(&by).copied().unwrap_or_default();
        if others >= each {
            return Err(Full::Each);
        }
        if taken.all >= self.total {
            return Err(Full::All);
        }
        taken.all = taken.all.saturating_add(1);
        taken.by.insert(by.clone(), others.saturating_add(1));
        drop(taken);
        Ok(Slot { by, others, taken: Arc::clone(&self.taken) })
    }
}

impl<K: Ord> Drop for Slot<K> {
    fn drop(&mut self) {
        let mut taken = self.taken.lock();
        taken.all = taken.all.saturating_sub(1);
        let Some(left) = taken.by.get_mut(&self.by) else { return };
        *left = left.saturating_sub(1);
        if *left == 0 {
            taken.by.remove(&self.by);
        }
    }
}

/// What counts as one address: of IPv6 the network of 64 bits, of which a single host can use as many addresses as it likes.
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

    fn take(slots: &Slots<IpAddr>, from: &str) -> Result<Slot<IpAddr>, Full> {
        slots.take(origin(SocketAddr::new(from.parse().unwrap(), 1)))
    }

    #[test]
    fn who_comes_from_one_address_leaves_places_for_others() {
        let slots = Slots::new(3, 2);
        let one = take(&slots, "10.0.0.1").unwrap();
        let two = take(&slots, "::ffff:10.0.0.1").unwrap();
        let same = take(&slots, "10.0.0.1");
        assert_eq!(same.unwrap_err(), Full::Each, "the same address, however it is written");
        let three = take(&slots, "10.0.0.2").unwrap();
        assert_eq!(take(&slots, "10.0.0.3").unwrap_err(), Full::All, "all places are taken");
        drop(two);
        assert!(take(&slots, "10.0.0.1").is_ok());
        drop((one, three));
        assert!(slots.taken.lock().by.is_empty(), "who is gone takes no memory");
    }

    #[test]
    fn a_network_of_ipv6_counts_as_one_address() {
        let slots = Slots::new(9, 1);
        let one = take(&slots, "2001:db8:1:2::1").unwrap();
        assert!(take(&slots, "2001:db8:1:2:ffff::9").is_err());
        assert!(take(&slots, "2001:db8:1:3::1").is_ok());
        drop(one);
    }
}
