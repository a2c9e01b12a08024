//! Servers in different sites: delay, jitter and packet loss, and the failure of one server there.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use turmoil::Sim;

use super::credentials::host;
use super::nemesis::{Nemesis, Repair, stop};
use super::oracle::Check;
use super::world::World;

/// Time in milliseconds within which escrow and disclosure must work again after a server's failure.
const RESUME_TIMEOUT_MS: u64 = 10_000;
/// Time in milliseconds for which the two remaining servers must then keep their leader.
const STABLE_MS: u64 = 5_000;
/// Time in milliseconds that a server gets to catch up before the next one fails.
const CATCH_UP_MS: u64 = 8_000;
/// Linux's minimum for the part of TCP's retransmission timeout that exceeds the round trip.
const MIN_RETRANSMISSION_MS: u64 = 200;

/// The placement of the servers, which the seed selects.
pub(super) struct Sites {
    rng: StdRng,
    round_trip_ms: u64,
    /// The id, modulo three, of the servers in the second site, or `None` for three sites.
    remote: Option<u64>,
    /// Whether the distance appears only after the servers have measured a local network.
    appears_late: bool,
}

impl Sites {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let round_trip_ms = [300, 300, 120, rng.random_range(20..300)][(seed / 4 % 4) as usize];
        let remote = Some(seed % 4).filter(|id| *id < 3);
        let appears_late = rng.random_ratio(1, 4);
        Self { rng, round_trip_ms, remote, appears_late }
    }

    /// Sets the delay of the packets that are sent in the next step, with a jitter of 10 %. One
    /// packet in a hundred is lost. TCP turns that loss into a delay of the packet and of all later
    /// packets of its connection.
    pub(super) fn step(&mut self, sim: &mut Sim<'_>, world: &World) {
        if self.appears_late && world.millis() < 6_000 {
            return;
        }
        let site = |id: u64| self.remote.map_or(id % 3, |remote| u64::from(id % 3 == remote));
        let ids: Vec<u64> = world.machines.lock().keys().copied().collect();
        for &a in &ids {
            for &b in ids.iter().filter(|b| a < **b && site(a) != site(**b)) {
                let mut delay = self.round_trip_ms * self.rng.random_range(90..=110) / 200;
                if self.rng.random_ratio(1, 100) {
                    delay += self.round_trip_ms + MIN_RETRANSMISSION_MS;
                }
                sim.set_link_latency(host(a), host(b), Duration::from_millis(delay));
            }
        }
    }
}

/// The failure of one server.
pub(super) struct Outage {
    pub(super) repair: Repair,
    since: u64,
    /// The last index in any log at the time of the failure.
    last_index: u64,
    /// The time at which the service resumed, and the term at that time.
    resumed: Option<(u64, u64)>,
}

impl Nemesis {
    /// Lets one server after another fail, and checks that the other two take over.
    pub(super) fn fail_one_server(&mut self, sim: &mut Sim<'_>, world: &Arc<World>) {
        let now = world.millis();
        let Some(outage) = &mut self.outage else {
            if now >= self.next.max(CATCH_UP_MS) && World::is_set(&world.ready) {
                self.outage = Some(self.start_outage(sim, world));
            }
            return;
        };
        let term = world.machines.lock().values().map(|machine| machine.term).max().unwrap();
        let oracle = world.oracle.lock();
        let escrowed = oracle.escrows.last().map(|escrow| escrow.index);
        let served = escrowed.min(oracle.disclosures.last().map(|disclosure| disclosure.index));
        drop(oracle);
        match outage.resumed {
            None if served > Some(outage.last_index) => {
                world.note(format!("the service resumed after {} ms", now - outage.since));
                outage.resumed = Some((now, term));
            }
            None if now > outage.since + RESUME_TIMEOUT_MS => {
                world.violation(Check::Live, "two servers do not both escrow and disclose");
            }
            Some((_, before)) if term > before + 1 => {
                world.violation(Check::Elected, "two servers keep electing leaders");
            }
            Some((at, _)) if now > at + STABLE_MS => {
                Self::repair(sim, world, self.outage.take().unwrap().repair);
                self.next = now + CATCH_UP_MS;
            }
            None | Some(_) => {}
        }
    }

    fn start_outage(&mut self, sim: &mut Sim<'_>, world: &Arc<World>) -> Outage {
        let machines = world.machines.lock();
        let leader = machines.iter().find(|(_, machine)| machine.is_leader).map(|(id, _)| *id);
        let logs = machines.values().filter_map(|machine| machine.seen);
        let last_index = logs.map(|(last, _)| last).max().unwrap_or(0);
        drop(machines);
        let any = self.rng.random_range(1..=3);
        let victim = leader.filter(|_| self.rng.random_ratio(1, 2)).unwrap_or(any);
        let repair = if self.rng.random_ratio(1, 2) {
            world.note(format!("n{victim} killed; the leader was {leader:?}"));
            stop(sim, world, victim, None);
            Repair::Start(victim)
        } else {
            world.note(format!("n{victim} is isolated; the leader was {leader:?}"));
            let links = Self::links_of(world, victim);
            links.iter().for_each(|(a, b)| sim.partition(host(*a), host(*b)));
            Repair::Links(links)
        };
        Outage { repair, since: world.millis(), last_index, resumed: None }
    }
}
