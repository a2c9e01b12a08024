//! The fault schedule. It is determined entirely by the seed; only the servers' reactions are not.

use std::collections::VecDeque;

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::fault::Kind;

/// The next fault to inject.
#[derive(Debug, Clone, Copy)]
pub struct ScheduledFault {
    pub kind: &'static Kind,
    /// Duration of the fault, in milliseconds.
    pub hold: u64,
    /// Fault-free time after the heal, in milliseconds.
    pub rest: u64,
    /// The seed of the fault's own random choices.
    pub seed: u64,
}

/// An endless sequence of faults in rounds. Each round has every kind once, in a new random order.
#[derive(Debug)]
pub struct Schedule {
    kinds: Vec<&'static Kind>,
    rng: StdRng,
    round: VecDeque<&'static Kind>,
    /// Maximum duration of a fault in milliseconds, so that every kind fits into the first round.
    max_hold: u64,
}

impl Schedule {
    /// Creates the schedule for a seed. `millis` is the length of the fault phase: with many kinds
    /// and little time, each fault is shorter.
    pub fn new(kinds: Vec<&'static Kind>, seed: u64, millis: u64) -> Self {
        let count = kinds.len().max(1) as u64;
        // Each kind gets an equal share of the time. Hold the fault for at most a third of that
        // share, which leaves the rest for injection, healing and recovery.
        let max_hold = (millis / count / 3).max(300);
        let rng = StdRng::seed_from_u64(seed ^ 0x6368_616f_735f_6e65);
        Self { kinds, rng, round: VecDeque::new(), max_hold }
    }
}

impl Iterator for Schedule {
    type Item = ScheduledFault;

    fn next(&mut self) -> Option<ScheduledFault> {
        if self.round.is_empty() {
            let mut round = self.kinds.clone();
            round.shuffle(&mut self.rng);
            self.round = round.into();
        }

        let kind = self.round.pop_front()?;
        let min_hold = kind.hold.min_ms;
        let random_hold = self.rng.random_range(min_hold..=kind.hold.max_ms.max(min_hold));
        let hold = random_hold.min(self.max_hold.max(min_hold));
        let rest = self.rng.random_range(500..1500).min(self.max_hold.max(500));
        Some(ScheduledFault { kind, hold, rest, seed: self.rng.random() })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::fault::CATALOGUE;

    fn names(seed: u64, count: usize) -> Vec<(&'static str, u64, u64)> {
        let schedule = Schedule::new(CATALOGUE.iter().collect(), seed, 120_000);
        schedule.take(count).map(|next| (next.kind.name, next.hold, next.seed)).collect()
    }

    #[test]
    fn schedule_is_determined_by_the_seed() {
        assert_eq!(names(7, 200), names(7, 200));
        assert_ne!(names(7, 200), names(8, 200));
    }

    #[test]
    fn each_kind_occurs_once_per_round() {
        let count = CATALOGUE.len();
        let faults = names(7, 2 * count);
        for round in faults.chunks(count) {
            let kinds: BTreeSet<_> = round.iter().map(|(name, ..)| name).collect();
            assert_eq!(kinds.len(), count);
        }
    }

    #[test]
    fn fault_duration_is_capped_by_its_share_or_its_minimum() {
        for (name, hold, _) in names(7, CATALOGUE.len()) {
            let kind = crate::fault::find_kind(name).unwrap();
            let share = 120_000 / u64::try_from(CATALOGUE.len()).unwrap() / 3;
            assert!(hold <= share.max(300).max(kind.hold.min_ms), "{name} stays {hold} ms");
        }
    }
}
