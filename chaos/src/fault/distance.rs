//! Another fault, while the servers are in two or three sites at the greatest supported distance.

use anyhow::Context as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::process::Child;

use super::link::{delay_incoming, run_in_namespace};
use super::partition::{load_rules, network};
use super::{EFFECT_TIMEOUT, Fault, Injection, Step, TargetSelector, poll_until, targets};
use crate::env::{Server, World};
use crate::history::Effect;

/// The least delay of a packet, in milliseconds. With [`JITTER_MS`], a round trip takes 300 ms on
/// average.
const DELAY_MS: u64 = 140;
const JITTER_MS: u64 = 20;
const CLEAR: &str = "table inet distance\ndelete table inet distance\n";

/// Delays the packets between the sites, drops 1 % of them, and then injects a base fault. The
/// servers get no time to adapt to the distance. Clients stay close to all servers.
pub(crate) struct AcrossSites {
    base: Box<dyn Fault>,
    delayers: Vec<Child>,
}

impl AcrossSites {
    pub(crate) fn new(base: impl Fault + 'static) -> Self {
        Self { base: Box::new(base), delayers: Vec::new() }
    }

    /// Moves the host `remote` to a second site, or without one, each host to its own site.
    async fn separate(&mut self, world: &World, remote: Option<u64>) -> anyhow::Result<()> {
        let site = |server: &Server| {
            Some(server.host).filter(|host| remote.is_none_or(|remote| remote == *host))
        };

        for server in world.all() {
            let others = world.all().filter(|other| site(other) != site(server));
            let sources = others.map(|other| Ok(network(other)?.address.as_str()));
            let sources = sources.collect::<anyhow::Result<Vec<_>>>()?.join(",");
            self.delayers.push(delay_incoming(world, server, &sources, DELAY_MS, JITTER_MS).await?);

            let loss = format!(
                "table inet distance {{\nchain in {{\ntype filter hook input priority -1;\n\
                 ip saddr {{ {sources} }} numgen random mod 100 < 1 drop\n}}\n}}\n"
            );
            load_rules(server, &loss).await?;
        }

        Ok(())
    }
}

/// Returns the number of packets that the kernel currently holds for a host's delayer.
async fn held_packets(server: &Server) -> Option<u64> {
    let queues = run_in_namespace(server, &["cat", "/proc/net/netfilter/nfnetlink_queue"]).await;
    queues.ok()?.split_whitespace().nth(2)?.parse().ok()
}

impl Fault for AcrossSites {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let (followers, name) = targets(world, TargetSelector::Follower, rng).await?;
            let follower = *followers.first().context("no target server")?;
            let remote = rng.random_bool(0.5).then_some(follower.host);
            self.separate(world, remote).await?;

            let held = || async { held_packets(follower).await.filter(|count| *count > 0) };
            if poll_until(EFFECT_TIMEOUT, held).await.is_none() {
                return Ok(Injection::unobserved(&followers, name, "no packet was delayed"));
            }

            let mut injection = self.base.install(world, rng).await?;
            if let Effect::Installed { seen } = &mut injection.effect {
                let distant = if remote.is_some() { &name } else { "each server" };
                *seen = format!("{seen}; {distant} is in its own site");
            }
            Ok(injection)
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            let healed = self.base.heal(world).await;

            for server in world.all() {
                load_rules(server, CLEAR).await?;
                run_in_namespace(server, &["iptables-legacy", "-F", "INPUT"]).await?;
            }

            for mut delayer in self.delayers.drain(..) {
                delayer.kill().await.context("ending a delayer")?;
            }

            healed
        })
    }
}
