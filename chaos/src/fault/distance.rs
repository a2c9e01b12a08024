//! Injects another fault while the servers are spread over two or three sites at the greatest
//! supported distance.

use anyhow::Context as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::process::Child;

use super::link::{delay_incoming, run_in_namespace};
use super::partition::{load_rules, network};
use super::{
    EFFECT_TIMEOUT, Fault, Injection, Step, TargetSelector, Targets, poll_until, select_targets,
};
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

    /// Moves the host `remote` to a second site. If `remote` is `None`, moves each host to its own
    /// site.
    async fn separate_into_sites(
        &mut self,
        world: &World,
        remote: Option<u64>,
    ) -> anyhow::Result<()> {
        let site_of = |server: &Server| {
            let has_own_site = remote.is_none_or(|remote| remote == server.host);
            has_own_site.then_some(server.host)
        };

        for server in world.all() {
            let sources = world
                .all()
                .filter(|other| site_of(other) != site_of(server))
                .map(|other| Ok(network(other)?.address.as_str()))
                .collect::<anyhow::Result<Vec<_>>>()?
                .join(",");
            let delayer = delay_incoming(world, server, &sources, DELAY_MS, JITTER_MS).await?;
            self.delayers.push(delayer);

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
    run_in_namespace(server, &["cat", "/proc/net/netfilter/nfnetlink_queue"])
        .await
        .ok()?
        .split_whitespace()
        .nth(2)?
        .parse()
        .ok()
}

impl Fault for AcrossSites {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers: followers, name } =
                select_targets(world, TargetSelector::Follower, rng).await?;
            let follower = *followers.first().context("no target server")?;
            let remote = rng.random_bool(0.5).then_some(follower.host);
            self.separate_into_sites(world, remote).await?;

            let delayed_packets = poll_until(EFFECT_TIMEOUT, || async {
                held_packets(follower).await.filter(|count| *count > 0)
            })
            .await;
            if delayed_packets.is_none() {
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
            let base_result = self.base.heal(world).await;

            for server in world.all() {
                load_rules(server, CLEAR).await?;
                run_in_namespace(server, &["iptables-legacy", "-F", "INPUT"]).await?;
            }

            for mut delayer in self.delayers.drain(..) {
                delayer.kill().await.context("ending a delayer")?;
            }

            base_result
        })
    }
}
