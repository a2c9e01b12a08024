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
/// Time after which a restarted server that is still catching up counts as slowed by its fault.
const SLOW_CATCH_UP_TIME: Duration = Duration::from_secs(30);
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Probability that the server to stop is chosen among all servers, including the faulty one.
/// Stopping the faulty server tests that it comes back. Stopping another server makes the service
/// depend on the faulty one.
const ANY_SERVER_PROBABILITY: f64 = 0.5;

impl Run {
    /// Asks whether a server can be stopped, at least once and until `limit` has passed. Fails with
    /// the last refusal.
    pub(super) async fn wait_safe_to_stop(&self, limit: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + limit;
        loop {
            let args = ["--timeout", "3", "cluster", "status", "--safe-to-stop"];
            let Err(refusal) = self.world.holdfast(&args).await else { return Ok(()) };
            if Instant::now() >= deadline || self.interrupt.happened() {
                return Err(refusal);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops a server and restarts it. Records a finding if the other servers do not serve requests
    /// meanwhile, or if the server does not come back. `faulty` lists the nodes that the current
    /// fault has hit, and `when` describes the moment for messages.
    pub(super) async fn stop_one(
        &self,
        load: &Workload,
        faulty: &[u64],
        when: &str,
        rng: &mut StdRng,
    ) {
        let list_running_servers =
            || self.world.servers().iter().filter(|server| server.pid().is_some());
        // Do not choose the faulty server while the spare host runs: a membership change may
        // already have removed the faulty server from the cluster.
        let may_be_faulty =
            rng.random_bool(ANY_SERVER_PROBABILITY) && self.world.spare().pid().is_none();
        let server = list_running_servers()
            .filter(|server| may_be_faulty || !faulty.contains(&server.id()))
            .choose(rng)
            .or_else(|| list_running_servers().choose(rng));
        let Some(server) = server else {
            let problem = format!("the status permitted a stop {when}, but no server runs");
            return self.world.record_anomaly(SAFE_STOP, problem);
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
        let started_at = self.recorder.now();
        let stop_result = server.stop_or_abandon().await;
        self.record_fault_step(
            started_at,
            number,
            SAFE_STOP,
            &injection,
            FaultStep::Install,
            injection.effect.clone(),
        );

        let service_result = load.escrow_and_disclose(SERVICE_TIMEOUT, rng).await;

        let started_at = self.recorder.now();
        let restart_result = self.bring_back(server, faulty.contains(&server.id())).await;
        let effect = match &restart_result {
            Ok(seen) => Effect::Installed { seen: (*seen).to_owned() },
            Err(error) => Effect::Indeterminate { why: format!("{error:#}") },
        };
        self.record_fault_step(started_at, number, SAFE_STOP, &injection, FaultStep::Heal, effect);
        server.set_at_risk(was_at_risk);

        let results = [stop_result, service_result, restart_result.map(drop)];
        for error in results.into_iter().filter_map(Result::err) {
            let problem =
                format!("the status permitted the stop of {}, but {error:#}", injection.target);
            self.world.record_anomaly(SAFE_STOP, problem);
        }
    }

    /// Starts a server, waits until it is unsealed and has caught up with a leader, and returns a
    /// description of its state.
    ///
    /// A faulty server may lack the CPU time or the bandwidth to apply entries as fast as the
    /// clients write them, and it unseals only when it has caught up. After
    /// [`SLOW_CATCH_UP_TIME`], progress is therefore enough. It must catch up after the heal.
    async fn bring_back(&self, server: &Server, is_faulty: bool) -> anyhow::Result<&'static str> {
        self.world.start(server).await?;

        let started_at = Instant::now();
        let mut first_applied_index = None;
        loop {
            // Unlike `administrator_of`, this client waits long enough for a distant server.
            let client =
                self.world.client_at(&server.addresses.client, ADMINISTRATOR, STATUS_TIMEOUT)?;
            if let Ok(status) = client.status().await
                && let Some(member) = own_status(&status)
            {
                if member.unsealed && !member.lagging {
                    return Ok("it is unsealed and has caught up");
                }

                let first_index = *first_applied_index.get_or_insert(member.applied_index);
                let is_catching_up =
                    member.lagging && status.leader_id != 0 && member.applied_index > first_index;
                if is_faulty && is_catching_up && started_at.elapsed() >= SLOW_CATCH_UP_TIME {
                    return Ok("it follows a leader, and is still catching up");
                }
            }

            ensure!(
                started_at.elapsed() < RECOVERY_TIMEOUT,
                "it did not come back: {}",
                server.last_line()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
