//! Targeted faults: the nemesis attacks nodes that have just voted, and the current leader.

use std::sync::Arc;

use holdfast_core::fs::sim::Survivors;
use rand::RngExt as _;
use turmoil::Sim;

use super::credentials::host;
use super::nemesis::{Nemesis, Repair, stop};
use super::oracle::Check;
use super::world::World;

/// Maximum time in milliseconds for two connected nodes to elect a leader.
const ELECTION_TIMEOUT_MS: u64 = 3_000;

/// A leader that was partitioned from the other nodes.
pub(super) struct IsolatedLeader {
    pub(super) leader: u64,
    term: u64,
    since: u64,
}

impl Nemesis {
    /// Cuts a node's power as soon as it enters a new term, before it has written anything but its
    /// vote.
    pub(super) fn crash_voters(&mut self, sim: &mut Sim<'_>, world: &Arc<World>) {
        let mut voted = Vec::new();
        for (id, machine) in world.machines.lock().iter_mut() {
            if std::mem::take(&mut machine.voted) && machine.node.is_some() {
                voted.push(*id);
            }
        }
        // Only one node at a time, or no leader would ever be elected.
        let Some(&victim) = voted.first().filter(|_| self.rng.random_ratio(1, 2)) else { return };
        if World::is_set(&world.ready) {
            world.note(format!("power cut of n{victim}, which has just voted"));
            stop(sim, world, victim, Some(Survivors::None));
            self.schedule(world, 50..500, Repair::Start(victim));
        }
    }

    /// Isolates the leader until a new one is elected, which must happen promptly.
    pub(super) fn isolate_leaders(&mut self, sim: &mut Sim<'_>, world: &Arc<World>) {
        let now = world.millis();
        let leader = {
            let machines = world.machines.lock();
            let led = machines.iter().filter(|(_, machine)| machine.is_leader);
            led.map(|(id, machine)| (*id, machine.term)).max_by_key(|(_, term)| *term)
        };
        if let Some(silenced) = &self.isolated {
            if leader.is_some_and(|(_, term)| term > silenced.term) {
                let links = Self::links_of(world, silenced.leader);
                Self::repair(sim, world, Repair::Links(links));
                self.isolated = None;
                self.next = now + self.rng.random_range(600..1200);
            } else if now > silenced.since + ELECTION_TIMEOUT_MS {
                let what =
                    format!("n{} was isolated, and no new leader was elected", silenced.leader);
                world.violation(Check::Elected, what);
            }
            return;
        }
        let Some((leader, term)) = leader.filter(|_| now >= self.next) else { return };
        if World::is_set(&world.ready) {
            world.note(format!("n{leader} is isolated"));
            for (a, b) in Self::links_of(world, leader) {
                sim.partition(host(a), host(b));
            }
            self.isolated = Some(IsolatedLeader { leader, term, since: now });
        }
    }
}
