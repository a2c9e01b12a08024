//! Membership changes and leadership transfers during another fault.
//!
//! With one faulty server, each change must complete within a bound. Without a majority, no change
//! may be acknowledged. Acknowledged changes must persist after the heal, which the `members`
//! checker verifies.

use std::time::Instant;

use anyhow::Context as _;
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::{Fault, Injection, LEADER_TIMEOUT, Step};
use crate::env::{Server, World};
use crate::history::{Change, Effect};

/// The changes that are attempted during the fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeScenario {
    /// The spare host joins and is promoted, leadership is transferred, and the spare host is
    /// removed.
    JoinAndLeave,
    /// The spare host replaces the faulty server, which rejoins under a new node ID after the heal.
    Replace,
    /// The spare host tries to join as in `JoinAndLeave`, which must fail.
    JoinWithoutQuorum,
}

/// Performs membership changes during a base fault.
pub(crate) struct ChangeUnderFault {
    base: Box<dyn Fault>,
    scenario: ChangeScenario,
}

impl ChangeUnderFault {
    pub(crate) fn new(base: impl Fault + 'static, scenario: ChangeScenario) -> Self {
        Self { base: Box::new(base), scenario }
    }
}

/// Human-readable result and duration of each change.
#[derive(Default)]
struct ChangeLog(Vec<String>);

impl ChangeLog {
    async fn make_change(&mut self, world: &World, change: Change) -> anyhow::Result<bool> {
        let before = Instant::now();
        let is_made = world.change(change).await?;

        let word = if is_made { "made" } else { "not made" };
        self.0.push(format!("{change:?} {word} in {:.1?}", before.elapsed()));
        Ok(is_made)
    }

    /// Adds a node as a learner and promotes it. Returns whether both changes were acknowledged.
    async fn admit(&mut self, world: &World, id: u64) -> anyhow::Result<bool> {
        let is_learner = self.make_change(world, Change::AddLearner(id)).await?;
        if !is_learner {
            return Ok(false);
        }

        self.make_change(world, Change::Promote(id)).await
    }
}

impl ChangeUnderFault {
    /// Returns a healthy follower to transfer leadership to.
    async fn transfer_target<'a>(world: &'a World, faulty: &[u64]) -> anyhow::Result<&'a Server> {
        let leader = world.leader(LEADER_TIMEOUT).await?.id();
        world
            .servers()
            .iter()
            .filter(|server| !faulty.contains(&server.id()))
            .find(|server| server.id() != leader)
            .context("there is no healthy follower to transfer leadership to")
    }

    async fn join_and_leave(
        world: &World,
        faulty: &[u64],
        rng: &mut StdRng,
    ) -> anyhow::Result<ChangeLog> {
        let spare = world.spare().id();
        let mut log = ChangeLog::default();
        let has_joined = log.admit(world, spare).await?;
        if !has_joined {
            return Ok(log);
        }

        // Sometimes make the new member the leader, so that the leader is the one removed.
        let next_leader = if rng.random_bool(0.3) {
            spare
        } else {
            Self::transfer_target(world, faulty).await?.id()
        };

        log.make_change(world, Change::Transfer(next_leader)).await?;
        log.make_change(world, Change::Remove(spare)).await?;
        Ok(log)
    }

    async fn replace(world: &World, faulty: &[u64]) -> anyhow::Result<ChangeLog> {
        let spare = world.spare().id();
        let mut log = ChangeLog::default();
        let old = *faulty.first().context("no server is faulty")?;

        let has_joined = log.admit(world, spare).await?;
        if has_joined {
            log.make_change(world, Change::Remove(old)).await?;
        }
        Ok(log)
    }

    async fn join_without_quorum(world: &World) -> anyhow::Result<ChangeLog> {
        let change = Change::AddLearner(world.spare().id());
        let is_made = world.change_without_quorum(change).await?;
        let word = if is_made { "MADE" } else { "not made" };
        Ok(ChangeLog(vec![format!("{change:?} {word}")]))
    }

    async fn make_changes(
        scenario: ChangeScenario,
        world: &World,
        faulty: &[u64],
        rng: &mut StdRng,
    ) -> anyhow::Result<ChangeLog> {
        match scenario {
            ChangeScenario::JoinAndLeave => Self::join_and_leave(world, faulty, rng).await,
            ChangeScenario::Replace => Self::replace(world, faulty).await,
            ChangeScenario::JoinWithoutQuorum => Self::join_without_quorum(world).await,
        }
    }
}

impl Fault for ChangeUnderFault {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            world.spare().set_at_risk(true);
            // Start the spare before the fault is injected. It only joins the cluster during the
            // fault, and starting a new server does not involve the other servers.
            world.reprovision(world.spare()).await.context("the spare host's server")?;

            let mut injection = self.base.install(world, rng).await?;
            let Effect::Installed { seen } = &injection.effect else { return Ok(injection) };

            let log = Self::make_changes(self.scenario, world, &injection.nodes, rng).await?;
            if let Some(status) = world.spare().ended().await? {
                let spare = world.spare();
                let problem =
                    format!("node {} ended ({status}): {}", spare.id(), spare.last_line());
                world.record_anomaly("panic", problem);
            }

            let seen = format!("{seen}; meanwhile: {}", log.0.join(", "));
            injection.effect = Effect::Installed { seen };
            Ok(injection)
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            let description = self.base.heal(world).await?;
            world.leader(LEADER_TIMEOUT).await?;
            world.repair_membership().await?;
            world.wait_healthy().await?;
            world.record_members().await?;
            Ok(format!("{description}; members: {:?}", world.ids()))
        })
    }
}
