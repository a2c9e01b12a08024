//! Kills, clean restarts and leadership transfers.

use std::time::Duration;

use rand::rngs::StdRng;
use rustix::process::Signal;

use super::{
    Fault, Injection, LEADER_TIMEOUT, Step, TargetSelector, Targets, mark_at_risk, restart_stopped,
    select_targets,
};
use crate::env::World;

/// Kills servers with SIGKILL.
pub(crate) struct Kill(pub(crate) TargetSelector);

impl Fault for Kill {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers, name: target } = select_targets(world, self.0, rng).await?;
            mark_at_risk(&servers);

            // Signal all servers before waiting for any, so that they die at nearly the same time.
            for server in &servers {
                server.signal(Signal::KILL);
            }

            let mut exits = Vec::new();
            for server in &servers {
                let exit_status = server.wait_ended(Duration::from_secs(30)).await?;
                exits.push(
                    exit_status.map_or_else(|| "was gone".to_owned(), |status| status.to_string()),
                );
            }

            Ok(Injection::observed(&servers, target, format!("ended: {}", exits.join(", "))))
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(restart_stopped(world))
    }
}

/// Stops each server cleanly and restarts it, one after the other.
pub(crate) struct RollingRestart;

impl Fault for RollingRestart {
    fn install<'a>(&'a mut self, world: &'a World, _: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let servers: Vec<_> = world.servers().iter().collect();
            for server in &servers {
                server.set_at_risk(true);
                server.stop().await?;
                world.start(server).await?;
                world.wait_healthy().await?;
                server.set_at_risk(false);
            }

            Ok(Injection::observed(
                &servers,
                "all, one after the other",
                "each ended with code 0 and came back",
            ))
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(restart_stopped(world))
    }
}

/// Transfers leadership, as before maintenance.
pub(crate) struct Transfer;

impl Fault for Transfer {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers, .. } =
                select_targets(world, TargetSelector::Follower, rng).await?;
            let old_leader = world.leader(LEADER_TIMEOUT).await?.id();
            let successor = servers.first().map_or(0, |server| server.id());

            let id = successor.to_string();
            world.holdfast(&["cluster", "transfer", &id]).await?;

            let leader = world.leader(LEADER_TIMEOUT).await?.id();
            let target = format!("from node {old_leader} to node {successor}");
            Ok(if leader == successor {
                Injection::observed(&servers, target, format!("node {leader} leads"))
            } else {
                Injection::unobserved(&servers, target, format!("node {leader} leads"))
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(restart_stopped(world))
    }
}
