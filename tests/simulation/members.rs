//! Membership changes that the nemesis makes while it also injects other faults.

use std::sync::Arc;

use rand::RngExt as _;
use turmoil::Sim;

use super::credentials::MAX_NODES;
use super::nemesis::Nemesis;
use super::world::{MembershipChange, World};

/// The highest node id for voluntary changes. One id is reserved for replacing a node with a
/// corrupt disk.
const MAX_VOLUNTARY_ID: u64 = MAX_NODES - 1;
/// Maximum cluster size. With more members, a membership change takes up much of a run.
const MAX_MEMBERS: usize = 5;

impl Nemesis {
    /// Has the operator add, replace or remove a member. At least three members always remain: with
    /// two, a later disk corruption would affect half of the cluster.
    pub(super) fn change_members(&mut self, sim: &mut Sim<'_>, world: &Arc<World>) {
        let (members, corrupt): (Vec<u64>, bool) = {
            let machines = world.machines.lock();
            let removed = world.removed.lock();
            let members = machines.keys().copied().filter(|id| !removed.contains(id)).collect();
            (members, machines.values().any(|machine| machine.corrupt))
        };
        // Disk corruption may only show at the next start, in the middle of the change.
        if corrupt || world.change.lock().is_some() {
            return;
        }
        let leader = world.oracle.lock().last_leader().filter(|leader| members.contains(leader));
        let any = members[self.rng.random_range(0..members.len())];
        let chosen = leader.filter(|_| self.rng.random_ratio(1, 2)).unwrap_or(any);
        let new_one = self.last_machine < MAX_VOLUNTARY_ID;
        let change = match self.rng.random_range(0..3) {
            0 if new_one && members.len() < MAX_MEMBERS => {
                MembershipChange::Grow(self.add_machine(sim, world))
            }
            1 if new_one => {
                MembershipChange::Replace { old: chosen, new: self.add_machine(sim, world) }
            }
            _ if members.len() > 3 => MembershipChange::Shrink(chosen),
            _ => return,
        };
        world.note(format!("members are to change: {change:?}"));
        *world.change.lock() = Some(change);
    }
}
