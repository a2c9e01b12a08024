//! The nemesis loop: injects each fault, confirms it, heals it and waits for the cluster to
//! recover.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch;

use super::{Run, pause};
use crate::env::{MAX_PROMOTION_TIME, RECOVERY_TIMEOUT};
use crate::fault::{Fault, Injection, Kind};
use crate::history::{Effect, FaultStep};
use crate::schedule::{Schedule, ScheduledFault};
use crate::workload::Workload;

/// Time after which injecting or healing a fault counts as hung. The waits within a step have their
/// own timeouts, whose errors name the cause. This timeout is long so that they expire first.
const STEP_TIMEOUT: Duration = MAX_PROMOTION_TIME.saturating_add(RECOVERY_TIMEOUT);
/// How long faults that found no target are retried.
const SKIPPED_RETRY_WINDOW: Duration = Duration::from_secs(300);
/// Probability that a server is stopped after a heal. Stopping one after every heal would make runs
/// much longer. It would also restart the servers too often for the `leak` checker, which needs
/// long-lived processes.
const STOP_AFTER_HEAL_PROBABILITY: f64 = 0.125;
/// How long the permission to stop a server is awaited after a heal.
const PERMISSION_TIMEOUT: Duration = Duration::from_secs(10);

impl Run {
    pub(super) async fn run_faults(
        &self,
        load: &Workload,
        stop: &watch::Receiver<bool>,
    ) -> anyhow::Result<()> {
        let supported_kinds: Vec<_> = self
            .options
            .kinds
            .iter()
            .copied()
            .filter(|kind| self.skip_reason(kind).is_none())
            .collect();
        let millis = u64::try_from(self.options.duration.as_millis())?;
        let count = supported_kinds.len();
        let mut schedule = Schedule::new(supported_kinds, self.options.seed, millis);
        let deadline = Instant::now() + self.options.duration;

        // A run is valid only if every fault took effect, so the first round has no deadline.
        let mut skipped_faults = Vec::new();
        for next in schedule.by_ref().take(count) {
            let was_skipped = self.run_fault(next, load, stop).await?;
            if was_skipped {
                skipped_faults.push(next);
            }
        }

        // Retry the skipped faults. A fault is skipped if it has no target yet, for example no
        // snapshot to corrupt, and the target may exist now or soon.
        let retry_until = Instant::now() + SKIPPED_RETRY_WINDOW;
        for next in skipped_faults {
            loop {
                let was_skipped = self.run_fault(next, load, stop).await?;
                if !was_skipped || Instant::now() >= retry_until {
                    break;
                }
            }
        }

        if self.options.once {
            return Ok(());
        }

        while Instant::now() < deadline
            && !*stop.borrow()
            && let Some(next) = schedule.next()
        {
            self.run_fault(next, load, stop).await?;
        }

        // Wait for the rest of the fault phase. Time is left only if the schedule is empty, because
        // this machine supports none of the selected faults.
        pause(deadline.saturating_duration_since(Instant::now()), stop).await;
        Ok(())
    }

    /// Runs one fault. Returns true if it was skipped, and fails if the cluster does not recover.
    async fn run_fault(
        &self,
        next: ScheduledFault,
        load: &Workload,
        stop: &watch::Receiver<bool>,
    ) -> anyhow::Result<bool> {
        if *stop.borrow() {
            return Ok(false);
        }

        let number = self.next_fault_number();
        let mut fault = (next.kind.make)();
        let injection = self.install(number, next, fault.as_mut(), stop).await;
        // Give the clients the new node ID of a replaced server.
        load.set_endpoints(self.endpoints());

        // A skipped fault is retried with the same seed. Mix in the fault number, because request
        // IDs are drawn from this generator and must not repeat.
        let mut rng = StdRng::seed_from_u64(next.seed.wrapping_add(number));
        let stops_afterwards = rng.random_bool(STOP_AFTER_HEAL_PROBABILITY);
        let [during, after] = ["during", "after"].map(|when| {
            format!("{when} fault {number}, {} of {}", next.kind.name, injection.target)
        });
        let hold = Duration::from_millis(next.hold);
        let rest = Duration::from_millis(next.rest);
        let heal_at = Instant::now() + hold;

        // For the first half of the hold time only the fault is active, so that its outage is
        // measured alone and the servers can notice it. Then a server is stopped too, if the status
        // permits that.
        pause(hold / 2, stop).await;
        if !*stop.borrow() && self.wait_safe_to_stop(Duration::ZERO).await.is_ok() {
            self.stop_one(load, &injection.nodes, &during, &mut rng).await;
        }
        pause(heal_at.saturating_duration_since(Instant::now()), stop).await;

        self.heal(number, next.kind, fault.as_mut(), &injection).await?;
        load.set_endpoints(self.endpoints());

        // Stop a server as soon as the status permits it. Right after a heal, the status is most
        // likely to give that permission too early.
        if stops_afterwards
            && !*stop.borrow()
            && self.wait_safe_to_stop(PERMISSION_TIMEOUT).await.is_ok()
        {
            self.stop_one(load, &injection.nodes, &after, &mut rng).await;
        }

        self.world.wait_healthy().await.context(after)?;
        pause(rest, stop).await;
        Ok(matches!(injection.effect, Effect::Skipped { .. }))
    }

    async fn install(
        &self,
        number: u64,
        next: ScheduledFault,
        fault: &mut dyn Fault,
        stop: &watch::Receiver<bool>,
    ) -> Injection {
        let started_at = self.recorder.now();
        let mut rng = StdRng::seed_from_u64(next.seed);
        let mut stop = stop.clone();
        let installing = tokio::time::timeout(STEP_TIMEOUT, fault.install(&self.world, &mut rng));
        let outcome = tokio::select! {
            outcome = installing => outcome,
            _ = stop.wait_for(|stop| *stop) => Ok(Err(anyhow::anyhow!("interrupted"))),
        };
        let injection = match outcome {
            Ok(Ok(injection)) => injection,
            Ok(Err(error)) => indeterminate(format!("{error:#}")),
            Err(_) => indeterminate(format!("it took longer than {STEP_TIMEOUT:?}")),
        };

        tracing::info!(
            "fault {number}: {} of {}: {:?}",
            next.kind.name,
            injection.target,
            injection.effect
        );
        self.record_fault_step(
            started_at,
            number,
            next.kind.name,
            &injection,
            FaultStep::Install,
            injection.effect.clone(),
        );
        injection
    }

    /// Heals a fault. A failure ends the fault phase, because later faults would be evaluated
    /// wrongly.
    async fn heal(
        &self,
        number: u64,
        kind: &'static Kind,
        fault: &mut dyn Fault,
        injection: &Injection,
    ) -> anyhow::Result<()> {
        let started_at = self.recorder.now();
        let outcome = self.try_heal(fault).await;
        let effect = match &outcome {
            Ok(seen) => Effect::Installed { seen: seen.clone() },
            Err(error) => Effect::Indeterminate { why: format!("{error:#}") },
        };
        self.record_fault_step(started_at, number, kind.name, injection, FaultStep::Heal, effect);

        let Err(first_error) = outcome else { return Ok(()) };

        // Try to heal once more. The failed attempt may have left a part of the fault in place,
        // which would hinder the final pass.
        let problem =
            format!("fault {number}, {} of {}, is not healed", kind.name, injection.target);
        if let Err(error) = self.try_heal(fault).await {
            self.world
                .record_anomaly("converge", format!("{problem} by a second attempt: {error:#}"));
        }
        Err(first_error.context(problem))
    }

    async fn try_heal(&self, fault: &mut dyn Fault) -> anyhow::Result<String> {
        tokio::time::timeout(STEP_TIMEOUT, fault.heal(&self.world)).await?
    }
}

fn indeterminate(reason: String) -> Injection {
    Injection {
        target: String::new(),
        nodes: Vec::new(),
        effect: Effect::Indeterminate { why: reason },
    }
}
