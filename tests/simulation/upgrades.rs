//! Rolling upgrades of the members, with some rollbacks along the way.

use std::sync::Arc;
use std::time::Duration;

use holdfast_proto::v1;
use holdfast_proto::v1::cluster_service_client::ClusterServiceClient;
use holdfast_state::StateVersion;
use tokio::time::{sleep, timeout};
use turmoil::Sim;

use super::nemesis::{FaultProfile, Nemesis, start, stop};
use super::workload::{CALL_TIMEOUT, Caller};
use super::world::World;

/// Tries to finish the upgrade until that succeeds, so that the attempts race with rollbacks,
/// membership changes and faults.
pub(crate) async fn finish(mut ops: Caller) {
    loop {
        sleep(Duration::from_millis(500)).await;
        let node = ops.any_node();
        let request = v1::FinishUpgradeRequest { request_id: ops.request_id() };
        let mut client = ClusterServiceClient::new(ops.channel(node));
        if let Ok(Ok(answer)) = timeout(CALL_TIMEOUT, client.finish_upgrade(request)).await
            && answer.get_ref().state_version > StateVersion::NEWEST.get()
        {
            return ops.world.note(format!("the upgrade is finished by n{node}"));
        }
    }
}

impl Nemesis {
    /// Returns the sequence of binary versions for a node. Nodes that join later start with the new
    /// version.
    pub(super) fn programs(&self, id: u64) -> Vec<StateVersion> {
        let old = StateVersion::NEWEST;
        let new = StateVersion::NEWEST.next();
        match self.kinds {
            FaultProfile::Upgrades if id <= 3 => vec![old, new, old, new],
            FaultProfile::Upgrades => vec![new],
            _ => vec![old],
        }
    }

    /// Installs the new binary on all machines.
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
