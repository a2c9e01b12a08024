//! The nemesis: how each fault is injected, healed and confirmed to have taken effect.
//!
//! A fault whose effect was not observed does not count, because a run in which nothing broke
//! proves nothing. The observation must be independent, such as a counter of dropped packets; a
//! command's exit code of 0 is never enough.

mod catalogue;
mod copy;
mod damage;
mod disk;
mod distance;
mod inject;
mod kill;
mod link;
mod load;
mod member;
mod needs;
mod partition;
mod pause;
mod power;
mod renewal;
mod resource;
mod seal;
mod settings;
mod shared;
mod time;
mod under;

use std::future::Future;
use std::pin::Pin;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

pub use catalogue::{
    CATALOGUE, HoldRange, Kind, find_kind, isolation_unsupported_reason, plain_unsupported_reason,
    select_kinds, unsupported_reason,
};
pub use link::delay_packets;
pub use needs::Need;

use crate::env::{Server, World};
use crate::history::Effect;

/// Time allowed for finding a leader. The checkers enforce the bounds on outages.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for a fault's effect to become observable.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The future of an injection or a heal.
pub type Step<'a, T> = Pin<Box<dyn Future<Output = anyhow::Result<T>> + Send + 'a>>;

/// The target and the effect of an injected fault.
#[derive(Debug, Clone)]
pub struct Injection {
    /// Human-readable description of the target.
    pub target: String,
    /// IDs of the affected nodes.
    pub nodes: Vec<u64>,
    pub effect: Effect,
}

impl Injection {
    fn observed(servers: &[&Server], target: impl Into<String>, seen: impl Into<String>) -> Self {
        let effect = Effect::Installed { seen: seen.into() };
        Self { target: target.into(), nodes: ids(servers), effect }
    }

    fn unobserved(
        servers: &[&Server],
        target: impl Into<String>,
        reason: impl Into<String>,
    ) -> Self {
        let effect = Effect::Indeterminate { why: reason.into() };
        Self { target: target.into(), nodes: ids(servers), effect }
    }

    fn skipped(servers: &[&Server], target: impl Into<String>, reason: impl Into<String>) -> Self {
        let effect = Effect::Skipped { why: reason.into() };
        Self { target: target.into(), nodes: ids(servers), effect }
    }
}

fn ids(servers: &[&Server]) -> Vec<u64> {
    servers.iter().map(|server| server.id()).collect()
}

/// A fault. Healing is idempotent, and also works if the fault was injected only partially or not
/// at all.
pub trait Fault: Send {
    /// Injects the fault.
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection>;

    /// Removes the fault and restarts any stopped server. Returns a description of what was
    /// observed.
    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String>;
}

/// Selects the servers that a fault targets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TargetSelector {
    Leader,
    Follower,
    Any,
    /// Any server that has a snapshot, or any server if none has one.
    WithSnapshot,
    Two,
    All,
}

/// The servers that a fault targets.
struct Targets<'a> {
    servers: Vec<&'a Server>,
    /// Human-readable description of the servers.
    name: String,
}

/// Selects the target servers and returns them with a description.
async fn select_targets<'a>(
    world: &'a World,
    selector: TargetSelector,
    rng: &mut StdRng,
) -> anyhow::Result<Targets<'a>> {
    let leader = world.leader(LEADER_TIMEOUT).await?;
    let others: Vec<&Server> =
        world.servers().iter().filter(|server| server.host != leader.host).collect();

    let servers: Vec<&Server> = match selector {
        TargetSelector::Leader => vec![leader],
        TargetSelector::Follower => others.choose(rng).into_iter().copied().collect(),
        TargetSelector::Any => world.servers().choose(rng).into_iter().collect(),
        TargetSelector::WithSnapshot => {
            let servers: Vec<&Server> = world.servers().iter().collect();
            let with_snapshot: Vec<&Server> =
                servers.iter().copied().filter(|server| damage::has_snapshot(server)).collect();
            let candidates = if with_snapshot.is_empty() { servers } else { with_snapshot };
            candidates.choose(rng).into_iter().copied().collect()
        }
        TargetSelector::Two => others.choose(rng).into_iter().copied().chain([leader]).collect(),
        TargetSelector::All => world.servers().iter().collect(),
    };

    let name = servers
        .iter()
        .map(|server| {
            let role = if server.host == leader.host { "leader" } else { "follower" };
            format!("node {} ({role})", server.id())
        })
        .collect::<Vec<_>>()
        .join(", ");
    Ok(Targets { servers, name })
}

/// Polls until the closure returns a value or `limit` expires.
async fn poll_until<T, F, Fut>(limit: Duration, mut probe: F) -> Option<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Option<T>>,
{
    let deadline = Instant::now() + limit;
    loop {
        if let Some(value) = probe().await {
            return Some(value);
        }
        if Instant::now() >= deadline {
            return None;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Marks servers that a fault may terminate.
fn mark_at_risk(servers: &[&Server]) {
    for server in servers {
        server.set_at_risk(true);
    }
}

/// Resumes or restarts every server that is not running.
pub(crate) async fn restart_stopped(world: &World) -> anyhow::Result<String> {
    let mut started_ids = Vec::new();
    for server in world.servers() {
        server.signal(rustix::process::Signal::CONT);
        // `pid` keeps its value until `ended` has noticed the exit, so call `ended` first.
        let exit_status = server.ended().await?;
        if exit_status.is_some() || server.pid().is_none() {
            // Only spawn the process here, and wait for it below. All servers thus start at once,
            // as they do after a power failure.
            let pid = server.spawn().await?;
            world.registry().register_process(pid);
            started_ids.push(server.id());
        }
    }

    for server in world.servers() {
        world.start(server).await?;
        server.set_at_risk(false);
    }

    if started_ids.is_empty() {
        return Ok("all run".to_owned());
    }
    Ok(format!("started: {started_ids:?}"))
}
