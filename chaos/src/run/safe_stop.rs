//! Tests the promise of `holdfast cluster status --safe-to-stop`, by stopping a server when the
//! command permits it.

use std::time::{Duration, Instant};

use anyhow::ensure;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;

use super::Run;
use crate::env::{ADMINISTRATOR, RECOVERY_TIMEOUT, Server, own_status};
use crate::fault::Injection;
use crate::history::{Effect, FaultStep, SAFE_STOP};
use crate::workload::Workload;

/// Time after which an outage counts as permanent, however busy the machine is. The checker
/// `available` enforces the promised bound.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(30);
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Probability that a faulty server may be the one to stop, which tests its return. Stopping
/// another one makes the service depend on the faulty server.
const ANY_SERVER_PROBABILITY: f64 = 0.5;

impl Run {
    /// Asks whether a server can be stopped, at least once and until `limit` has passed. Fails with
    /// the last refusal.
    pub(super) async fn wait_safe_to_stop(&self, limit: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + limit;
        loop {
            let args = ["--timeout", "3", "cluster", "status", "--safe-to-stop"];
            match self.world.holdfast(&args).await {
                Err(_) if Instant::now() < deadline && !self.interrupt.happened() => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                answer => return answer.map(drop),
            }
        }
    }

    /// Stops a server, and records a finding unless the others serve and the server comes back.
    /// `faulty` are the nodes that the fault has hit, and `when` describes the moment.
    pub(super) async fn stop_one(
        &self,
        load: &Workload,
        faulty: &[u64],
        when: &str,
        rng: &mut StdRng,
    ) {
        let running = || self.world.servers().iter().filter(|server| server.pid().is_some());
        // While the spare host runs, the faulty server may no longer be a member.
        let may_be_faulty =
            rng.random_bool(ANY_SERVER_PROBABILITY) && self.world.spare().pid().is_none();
        let server =
            running().filter(|server| may_be_faulty || !faulty.contains(&server.id())).choose(rng);
        let Some(server) = server.or_else(|| running().choose(rng)) else {
            let problem = format!("the status permitted a stop {when}, but no server runs");
            return self.world.finding(SAFE_STOP, true, problem);
        };

        let number = self.next_fault_number();
        let was_at_risk = server.at_risk();
        let injection = Injection {
            target: format!("node {}, {when}", server.id()),
            nodes: vec![server.id()],
            effect: Effect::Installed { seen: "the status permitted the stop".to_owned() },
        };
        tracing::info!("fault {number}: {SAFE_STOP} of {}", injection.target);

        server.set_at_risk(true);
        let at = self.recorder.now();
        let stopped = server.stop_or_abandon().await;
        self.record(
            at,
            number,
            SAFE_STOP,
            &injection,
            FaultStep::Install,
            injection.effect.clone(),
        );

        let served = load.escrow_and_disclose(SERVICE_TIMEOUT, rng).await;

        let at = self.recorder.now();
        let returned = self.bring_back(server).await;
        let effect = match &returned {
            Ok(()) => Effect::Installed { seen: "it is unsealed and has caught up".to_owned() },
            Err(error) => Effect::Indeterminate { why: format!("{error:#}") },
        };
        self.record(at, number, SAFE_STOP, &injection, FaultStep::Heal, effect);
        server.set_at_risk(was_at_risk);

        for error in [stopped, served, returned].into_iter().filter_map(Result::err) {
            let problem =
                format!("the status permitted the stop of {}, but {error:#}", injection.target);
            self.world.finding(SAFE_STOP, true, problem);
        }
    }

    /// Starts a server, and waits until it is unsealed and has caught up with a leader.
    async fn bring_back(&self, server: &Server) -> anyhow::Result<()> {
        self.world.start(server).await?;

        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            // Unlike `administrator_of`, this client waits long enough for a distant server.
            let client =
                self.world.client_at(&server.addresses.client, ADMINISTRATOR, STATUS_TIMEOUT)?;
            let status = client.status(false).await;
            let node_status = status.as_ref().ok().and_then(own_status);
            if node_status.is_some_and(|node_status| node_status.unsealed && !node_status.lagging) {
                return Ok(());
            }

            ensure!(Instant::now() < deadline, "it did not come back: {}", server.last_line());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
