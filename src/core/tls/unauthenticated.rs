//! The connections whose clients have not authenticated, and their eviction when a limit is
//! reached.
//!
//! If a full port only refused new connections, idle connections could lock out every device. A new
//! connection therefore replaces the oldest connection of the address that has the most
//! connections. A recent connection is replaced only if the new connection's address has fewer
//! connections. Otherwise, a burst of genuine clients could evict each other before any of them is
//! served.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::slots::{Slot, SlotLimit, Slots};

/// Age from which any new connection may replace an unauthenticated one.
pub(super) const EVICTION_AGE: Duration = Duration::from_secs(2);

/// A connection limiter whose slots can be taken away from their holders. Clones share the slots.
#[derive(Debug, Clone)]
pub struct EvictableSlots {
    slots: Slots<IpAddr>,
    holders: Arc<Mutex<Holders>>,
}

#[derive(Debug, Default)]
struct Holders {
    next_number: u64,
    /// The holders from each address, oldest first. No inner map is empty.
    by_address: BTreeMap<IpAddr, BTreeMap<u64, Holder>>,
}

#[derive(Debug)]
struct Holder {
    since: Instant,
    slot: Slot<IpAddr>,
    evict: oneshot::Sender<()>,
}

/// A connection's claim on an evictable slot. Dropping the lease releases the slot.
#[derive(Debug)]
pub struct Lease {
    address: IpAddr,
    number: u64,
    holders: Arc<Mutex<Holders>>,
}

/// A receiver that gets a value if the connection is evicted, and closes if its lease is redeemed.
pub type Eviction = oneshot::Receiver<()>;

impl EvictableSlots {
    /// Creates a limiter with `total` slots, of which one address may hold at most `per_address`.
    pub fn new(total: usize, per_address: usize) -> Self {
        Self { slots: Slots::new(total, per_address), holders: Arc::default() }
    }

    /// Takes a slot for a connection from `address`, and evicts another connection if necessary.
    /// The limit per address does not apply to a proxy.
    ///
    /// # Errors
    /// Fails if a limit is reached and no connection may be evicted.
    pub fn take(&self, address: IpAddr, is_proxy: bool) -> Result<(Lease, Eviction), SlotLimit> {
        let take_slot = || {
            if is_proxy {
                self.slots.take_up_to(address, usize::MAX)
            } else {
                self.slots.take(address)
            }
        };

        let mut holders = self.holders.lock();
        let slot = match take_slot() {
            Ok(slot) => slot,
            Err(limit) => {
                holders.evict_for(address, limit);
                take_slot()?
            }
        };

        let number = holders.next_number;
        let (evict, eviction) = oneshot::channel();
        holders.next_number = number.wrapping_add(1);
        let holder = Holder { since: Instant::now(), slot, evict };
        holders.by_address.entry(address).or_default().insert(number, holder);

        Ok((Lease { address, number, holders: Arc::clone(&self.holders) }, eviction))
    }
}

impl Holders {
    /// Evicts a connection in favour of a new one from `newcomer`, if any may be evicted.
    fn evict_for(&mut self, newcomer: IpAddr, limit: SlotLimit) {
        let newcomer_count = self.by_address.get(&newcomer).map_or(0, BTreeMap::len);
        let mut best_candidate = None;
        for (address, holders) in &self.by_address {
            let Some((number, oldest)) = holders.first_key_value() else { continue };

            // If the limit per address was reached, only evicting a connection of the newcomer's
            // own address makes room.
            let frees_a_slot = limit == SlotLimit::Total || *address == newcomer;
            // A recent connection is evicted only if its address has more connections than the newcomer's
            // address would have with the new connection (hence the `+ 1`).
            let may_be_evicted = holders.len() > newcomer_count.saturating_add(1)
                || oldest.since.elapsed() >= EVICTION_AGE;
            if frees_a_slot && may_be_evicted {
                // The greatest candidate is evicted: the address with the most connections, and on
                // a tie the oldest connection, which has the lowest number.
                let candidate = (holders.len(), std::cmp::Reverse(*number), *address);
                best_candidate = Some(candidate).max(best_candidate);
            }
        }

        let Some((_, number, address)) = best_candidate else { return };
        if let Some(Holder { evict, .. }) = self.remove(address, number.0) {
            // Sending fails if the connection is already closing, which is harmless.
            evict.send(()).unwrap_or_default();
        }
    }

    fn remove(&mut self, address: IpAddr, number: u64) -> Option<Holder> {
        let holders = self.by_address.get_mut(&address)?;
        let holder = holders.remove(&number);
        if holders.is_empty() {
            self.by_address.remove(&address);
        }
        holder
    }
}

impl Lease {
    /// Protects the connection from eviction, and returns its slot. Returns `None` if it has been
    /// evicted, or the lease was redeemed before.
    pub(super) fn redeem(&self) -> Option<Slot<IpAddr>> {
        self.holders.lock().remove(self.address, self.number).map(|holder| holder.slot)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        drop(self.redeem());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(slots: &EvictableSlots, host: u8) -> Result<(Lease, Eviction), SlotLimit> {
        slots.take(IpAddr::from([192, 0, 2, host]), false)
    }

    fn evicted(leases: &mut [(Lease, Eviction)]) -> Vec<bool> {
        leases.iter_mut().map(|(_, eviction)| eviction.try_recv().is_ok()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn newcomer_evicts_the_oldest_connection_of_the_address_with_the_most() {
        let slots = EvictableSlots::new(3, 3);
        let mut leases = [1, 2, 2].map(|host| take(&slots, host).unwrap());

        let _newcomer = take(&slots, 3).unwrap();
        assert_eq!(evicted(&mut leases), [false, true, false]);
        assert_eq!(take(&slots, 4).unwrap_err(), SlotLimit::Total, "all are recent and equal");

        tokio::time::advance(EVICTION_AGE).await;
        let _later = take(&slots, 4).unwrap();
        assert_eq!(evicted(&mut leases), [true, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn address_at_its_limit_evicts_only_its_own_old_connections() {
        let slots = EvictableSlots::new(9, 2);
        let mut leases = [1, 1, 2, 2].map(|host| take(&slots, host).unwrap());
        assert_eq!(take(&slots, 2).unwrap_err(), SlotLimit::PerKey);

        tokio::time::advance(EVICTION_AGE).await;
        let newcomer = take(&slots, 2).unwrap();
        assert_eq!(evicted(&mut leases), [false, false, true, false]);

        drop((leases, newcomer));
        assert!(slots.holders.lock().by_address.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn redeemed_slot_is_never_evicted() {
        let slots = EvictableSlots::new(1, 1);
        let slot = take(&slots, 1).unwrap().0.redeem().unwrap();

        tokio::time::advance(EVICTION_AGE).await;
        assert_eq!(take(&slots, 2).unwrap_err(), SlotLimit::Total);

        drop(slot);
        take(&slots, 2).unwrap();
    }
}
