//! Rolling upgrades of the members, with some rollbacks along the way.

use std::sync::Arc;

use holdfast_state::StateVersion;
use turmoil::Sim;

use super::nemesis::{FaultProfile, Nemesis, start, stop};
use super::world::World;

impl Nemesis {
    /// Returns the sequence of binary versions for a node. Nodes that join later start with the new
    /// version.
    pub(super) fn programs(&self, id: u64) -> Vec<StateVersion> {
        let (old, new) = (StateVersion::NEWEST, StateVersion::NEWEST.next());
        match self.kinds {
            FaultProfile::Upgrades if id <= 3 => vec![old, new, old, new],
            FaultProfile::Upgrades => vec![new],
            _ => vec![old],
        }
    }

    /// Completes the upgrade on all machines.
    pub(super) fn upgrade(sim: &mut Sim<'_>, world: &Arc<World>) {
        let mut old = Vec::new();
        for (id, machine) in world.machines.lock().iter_mut() {
            machine.programs.drain(..machine.programs.len() - 1);
            if machine.knows != machine.programs[0] {
                old.push(*id);
            }
        }
        for id in old {
            world.note(format!("n{id} is upgraded"));
            stop(sim, world, id, None);
            start(sim, world, id);
        }
    }
}
