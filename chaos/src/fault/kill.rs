//! Kills, clean restarts and leadership transfers.

use std::time::Duration;

use rand::rngs::StdRng;
use rustix::process::Signal;

use super::{
    Fault, Injection, LEADER_TIMEOUT, Step, TargetSelector, mark_at_risk, restart_stopped, targets,
};
use crate::env::World;

/// Kills servers with SIGKILL.
pub(crate) struct Kill(pub(crate) TargetSelector);

impl Fault for Kill {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let (hit, target) = targets(world, self.0, rng).await?;
            mark_at_risk(&hit);

            // Signal all servers before waiting for any.
            for server in &hit {
                server.signal(Signal::KILL);
            }

            let mut seen = Vec::new();
            for server in &hit {
                let ended = server.wait_ended(Duration::from_secs(30)).await?;
                seen.push(ended.map_or_else(|| "was gone".to_owned(), |status| status.to_string()));
            }

            Ok(Injection::observed(&hit, target, format!("ended: {}", seen.join(", "))))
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
            let (hit, _) = targets(world, TargetSelector::Follower, rng).await?;
            let old = world.leader(LEADER_TIMEOUT).await?.id();
            let to = hit.first().map_or(0, |server| server.id());

            let id = to.to_string();
            world.holdfast(&["cluster", "transfer", &id]).await?;

            let leader = world.leader(LEADER_TIMEOUT).await?.id();
            let target = format!("from node {old} to node {to}");
            Ok(if leader == to {
                Injection::observed(&hit, target, format!("node {leader} leads"))
            } else {
                Injection::unobserved(&hit, target, format!("node {leader} leads"))
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(restart_stopped(world))
    }
}
