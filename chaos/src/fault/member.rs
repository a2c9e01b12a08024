//! Replacement of a server, either after disk loss or while it is healthy.

use anyhow::Context as _;
use rand::rngs::StdRng;

use super::{
    Fault, Injection, Step, TargetSelector, Targets, mark_at_risk, restart_stopped, select_targets,
};
use crate::env::World;

/// Replaces a server with one that has a new node ID and an empty disk.
pub(crate) struct Replace {
    /// Whether the old server is lost abruptly. Otherwise it is stopped cleanly.
    pub(crate) lost: bool,
    pub(crate) selector: TargetSelector,
}

impl Fault for Replace {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers, name: target } =
                select_targets(world, self.selector, rng).await?;
            let server = *servers.first().context("no target server")?;
            mark_at_risk(&servers);
            let mut injection = Injection::observed(&servers, target, "");

            if !self.lost {
                server.stop().await?;
            }
            let replacement = world.replace(server).await?;

            let seen = format!("node {} replaced node {}", replacement.new, replacement.old);
            injection.effect = crate::history::Effect::Installed { seen };
            injection.nodes.push(replacement.new);
            Ok(injection)
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(restart_stopped(world))
    }
}
