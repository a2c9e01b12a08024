//! The network distance between the servers, and its effect on timeouts.
//!
//! Every timeout that detects a failed server is defined for a local network, and
//! [`RoundTrips::extend`] extends it by the measured distance. A cluster across sites therefore
//! needs no tuning, while a local cluster keeps its fast failover. Safety never depends on these
//! times.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use holdfast_core::domain::NodeId;
use parking_lot::Mutex;

/// Timeout for the response to a small request. At the supported round-trip time of 300 ms, it
/// leaves time for a new connection and a retransmission.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Round-trip times up to this one count as a local network, for which no timeout is extended.
const MAX_LOCAL_ROUND_TRIP: Duration = Duration::from_millis(25);
/// Round-trip times are capped at this value, so that a slow member cannot delay the detection of a
/// failure without limit.
const MAX_COUNTED_ROUND_TRIP: Duration = Duration::from_millis(500);
/// Number of round trips by which a timeout is extended. An acknowledgement is two round trips old
/// when the next one arrives, and the retransmission of a lost packet takes two more.
const EXTENSION_ROUND_TRIPS: u32 = 4;
/// Number of samples that are kept for each member.
const MAX_SAMPLES: usize = 3;

/// The recent round-trip times from this node to each other member.
#[derive(Debug, Default)]
pub(crate) struct RoundTrips(Mutex<BTreeMap<NodeId, VecDeque<Duration>>>);

impl RoundTrips {
    /// Records the duration of a successful call that did not wait for the member's disk.
    pub(crate) fn record(&self, member: NodeId, sample: Duration) {
        let mut by_member = self.0.lock();
        let samples = by_member.entry(member).or_default();
        samples.push_front(sample);
        samples.truncate(MAX_SAMPLES);
    }

    /// Discards the samples of the nodes that are no longer members.
    pub(crate) fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.0.lock().retain(|id, _| is_member(*id));
    }

    /// Returns the round-trip time to a member, or `None` if the member has never responded. The
    /// shortest recent sample counts, because handshakes, retransmissions and load only add time.
    pub(crate) fn to(&self, member: NodeId) -> Option<Duration> {
        self.0.lock().get(&member)?.iter().min().copied()
    }

    /// Returns the round-trip time to the most distant member, or zero on a local network.
    pub(crate) fn longest(&self) -> Duration {
        self.0
            .lock()
            .values()
            .filter_map(|samples| samples.iter().min())
            .max()
            .copied()
            .filter(|longest| *longest > MAX_LOCAL_ROUND_TRIP)
            .unwrap_or_default()
            .min(MAX_COUNTED_ROUND_TRIP)
    }

    /// Extends a timeout that suits a local network to the distance between the members.
    pub(crate) fn extend(&self, local_timeout: Duration) -> Duration {
        local_timeout + self.longest() * EXTENSION_ROUND_TRIPS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the extension in milliseconds, given the samples of one member beside a local one.
    fn extension(samples: &[u64]) -> u128 {
        let round_trips = RoundTrips::default();
        round_trips.record(NodeId::new(2), Duration::from_millis(1));
        for ms in samples {
            round_trips.record(NodeId::new(3), Duration::from_millis(*ms));
        }
        let extension = round_trips.extend(Duration::ZERO);

        round_trips.retain(|id| id.get() == 2);
        assert_eq!(round_trips.extend(Duration::ZERO), Duration::ZERO);

        extension.as_millis()
    }

    #[test]
    fn timeouts_grow_by_four_round_trips_between_25_and_500_ms() {
        assert_eq!([25, 26, 300, 500, 501].map(|ms| extension(&[ms])), [0, 104, 1200, 2000, 2000]);
    }

    #[test]
    fn shortest_of_the_last_three_samples_counts() {
        assert_eq!(extension(&[1, 900, 300]), 0);
        assert_eq!(extension(&[1, 900, 300, 310]), 1200);
    }
}
