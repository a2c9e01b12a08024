//! Orchestrates a run: hosts, workload, faults, and the external checks during and after it.

mod after;
mod faults;
mod safe_stop;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch;

use crate::env::command::call_blocking;
use crate::env::{ADMINISTRATOR, AUDITOR, Interrupt, RECOVERY_TIMEOUT, World, WorldConfig};
use crate::fault::{
    Injection, Kind, plain_unsupported_reason, restart_stopped, unsupported_reason,
};
use crate::history::{Begin, Effect, Event, FaultEvent, FaultStep, SAFE_STOP};
use crate::recorder::Recorder;
use crate::sample;
use crate::workload::{Agent, FinalPass, Operator, Workload, WorkloadOptions};

/// Time for which the servers are sampled under load after the last heal.
const FINAL_SAMPLING_WINDOW: Duration = Duration::from_secs(4);
/// File name of the history in a run's directory.
pub const HISTORY_FILE: &str = "history.jsonl";

/// The options of a run.
#[derive(Debug, Clone)]
pub struct Options {
    /// Minimum duration of the fault phase.
    pub duration: Duration,
    /// Whether each kind is injected exactly once, however long that takes. `duration` then only
    /// determines how long each fault lasts.
    pub once: bool,
    /// The seed of all random choices.
    pub seed: u64,
    /// The selected fault kinds.
    pub kinds: Vec<&'static Kind>,
    /// Whether the kinds were selected by name. If so, the run is invalid unless each takes effect;
    /// otherwise only those that this machine supports are required.
    pub named: bool,
    /// Number of servers.
    pub nodes: u64,
    /// Output directory for all files of the run; it is created.
    pub out: PathBuf,
    /// The `holdfast` binary.
    pub program: PathBuf,
    /// Whether each host gets its own network namespace and disk.
    pub isolated: bool,
    /// Maximum number of operations per second.
    pub rate: u32,
    /// Number of clients.
    pub clients: u32,
    /// Number of devices.
    pub devices: u32,
    /// The extent of the final pass.
    pub final_pass: FinalPass,
    /// Whether the disk images are kept after the run.
    pub keep: bool,
    /// The command that reproduces the run.
    pub command: String,
}

/// How a run ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunEnd {
    /// The run completed.
    Complete,
    /// The run was interrupted. Its resources were removed.
    Interrupted,
}

/// The state of a run in progress.
struct Run {
    options: Options,
    world: Arc<World>,
    recorder: Arc<Recorder>,
    interrupt: Interrupt,
    /// The number of the next fault.
    next_fault: AtomicU64,
}

/// Executes a run. Must be called outside a runtime, because the runtime's threads must be in the
/// clients' network namespace.
pub fn run(options: Options) -> anyhow::Result<RunEnd> {
    // Install the signal handler first, so that every resource is cleaned up however early the run
    // is interrupted.
    let interrupt = Interrupt::listen()?;
    let plan = WorldConfig {
        program: options.program.clone(),
        out: options.out.clone(),
        nodes: options.nodes,
        isolated: options.isolated,
        interrupt: interrupt.clone(),
    };
    let setup = World::create(plan).and_then(|world| {
        let identities = Identities::create(&world, &options, &interrupt)?;
        Ok((world, identities))
    });
    if setup.is_err() && interrupt.happened() {
        return Ok(RunEnd::Interrupted);
    }
    let (world, identities) = setup?;

    let recorder = Recorder::create(&options.out.join(HISTORY_FILE))?;
    world.set_recorder(Arc::clone(&recorder));
    let run = Run { options, world, recorder, interrupt, next_fault: AtomicU64::new(1) };
    run.record_begin()?;

    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let drive_result = runtime.block_on(run.drive(identities));

    tracing::info!("stopping the servers and scanning their files");
    runtime.block_on(run.stop_servers());
    // After an interruption, the user waits only for the cleanup, so skip the scan.
    let search = !matches!(drive_result, Ok(RunEnd::Interrupted));
    let mut search_result = if search { run.search_files() } else { Ok(()) };
    let tear_down_result = runtime.block_on(run.world.tear_down());
    if search_result.is_ok() {
        search_result = run.search_images(search);
    }

    // Record the `End` event only if every step succeeded. A history without it counts as
    // truncated, so the run cannot be judged green.
    let outcome = drive_result.and_then(|end| {
        tear_down_result?;
        search_result?;
        Ok(end)
    });
    if matches!(outcome, Ok(RunEnd::Complete)) {
        run.recorder.record(&Event::End { at: run.recorder.now() });
    }
    run.recorder.finish()?;
    outcome
}

/// The identities that call the servers.
struct Identities {
    agents: Vec<Agent>,
    help_desk: Vec<Operator>,
    life_cycle_agents: [Agent; 2],
    unlock_agents: [Agent; 3],
}

/// The user who approves the pending changes of the life-cycle workload.
const SECOND_ADMINISTRATOR: &str = "ruth";

/// Number of help-desk operators in a run.
const HELP_DESK_OPERATORS: usize = 40;

fn operator(world: &World, name: &str) -> anyhow::Result<Operator> {
    let files = world.credentials().operator(name);
    Ok(Operator { name: name.parse()?, files })
}

impl Identities {
    fn create(world: &World, options: &Options, interrupt: &Interrupt) -> anyhow::Result<Self> {
        let mut rng = StdRng::seed_from_u64(options.seed ^ 0x6361_7374);
        let mut next_agent = || issue_agent(world, interrupt, &mut rng);
        let agents = (0..options.devices).map(|_| next_agent()).collect::<anyhow::Result<_>>()?;
        let life_cycle_agents = [next_agent()?, next_agent()?];
        let unlock_agents = [next_agent()?, next_agent()?, next_agent()?];

        world.credentials().issue_operator(SECOND_ADMINISTRATOR)?;
        let mut help_desk = Vec::new();
        for number in 1..=HELP_DESK_OPERATORS {
            interrupt.check()?;
            let name = format!("helper{number}");
            world.credentials().issue_operator(&name)?;
            help_desk.push(operator(world, &name)?);
        }

        Ok(Self { agents, help_desk, life_cycle_agents, unlock_agents })
    }
}

/// Issues the credentials of an agent with a random device ID.
fn issue_agent(world: &World, interrupt: &Interrupt, rng: &mut StdRng) -> anyhow::Result<Agent> {
    interrupt.check()?;
    let device = uuid::Builder::from_random_bytes(rng.random()).into_uuid();
    let files = world.credentials().issue_agent(device)?;
    Ok(Agent { device, files })
}

#[allow(clippy::disallowed_methods, reason = "the history records the run's wall-clock time")]
fn unix_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();

    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

impl Run {
    fn record_begin(&self) -> anyhow::Result<()> {
        let options = &self.options;
        let version = call_blocking(&options.program.display().to_string(), &["--version"], "")?;
        let left_out = options
            .kinds
            .iter()
            .filter_map(|kind| Some((kind.name.to_owned(), self.skip_reason(kind)?)))
            .collect();

        self.recorder.record(&Event::Begin(Begin {
            unix_ms: unix_ms(),
            version: version.trim().to_owned(),
            seed: options.seed,
            nodes: self.world.ids(),
            seconds: options.duration.as_secs(),
            faults: options
                .kinds
                .iter()
                .filter(|kind| options.named || self.skip_reason(kind).is_none())
                .map(|kind| kind.name.to_owned())
                .collect(),
            left_out,
            command: options.command.clone(),
        }));
        Ok(())
    }

    /// Returns the reason why a fault kind is skipped, if it is.
    fn skip_reason(&self, kind: &Kind) -> Option<String> {
        if self.options.isolated {
            unsupported_reason(kind)
        } else {
            plain_unsupported_reason(kind)
        }
    }

    fn enter_phase(&self, name: &str) {
        tracing::info!("phase {name}");
        self.recorder.record(&Event::Phase { at: self.recorder.now(), name: name.to_owned() });
    }

    fn next_fault_number(&self) -> u64 {
        self.next_fault.fetch_add(1, Ordering::Relaxed)
    }

    fn record_fault_step(
        &self,
        at: u64,
        number: u64,
        kind: &str,
        injection: &Injection,
        step: FaultStep,
        effect: Effect,
    ) {
        self.recorder.record(&Event::Fault(FaultEvent {
            at,
            until: self.recorder.now(),
            number,
            kind: kind.to_owned(),
            target: injection.target.clone(),
            nodes: injection.nodes.clone(),
            step,
            effect,
        }));
    }

    async fn drive(&self, identities: Identities) -> anyhow::Result<RunEnd> {
        let (stop, stopped) = watch::channel(false);
        let work = async {
            self.work(identities, stopped).await?;
            anyhow::Ok(RunEnd::Complete)
        };
        tokio::pin!(work);

        tokio::select! {
            outcome = &mut work => outcome,
            () = self.interrupt.wait_for_signals(1) => {
                tracing::warn!("interrupted; checking for lost keys, unless interrupted again");
                stop.send_replace(true);
                tokio::select! {
                    outcome = &mut work => outcome.map(|_| RunEnd::Interrupted),
                    () = self.interrupt.wait_for_signals(2) => Ok(RunEnd::Interrupted),
                }
            }
        }
    }

    async fn work(
        &self,
        identities: Identities,
        stop: watch::Receiver<bool>,
    ) -> anyhow::Result<()> {
        self.world.bootstrap().await.context("the cluster did not start")?;
        let sampler = sample::start(&self.world, &self.recorder)?;
        let outcome = self.work_sampled(identities, stop).await;
        sampler.abort();
        outcome
    }

    async fn work_sampled(
        &self,
        identities: Identities,
        stop: watch::Receiver<bool>,
    ) -> anyhow::Result<()> {
        let options = &self.options;
        let warm_up =
            (options.duration / 10).clamp(Duration::from_secs(3), Duration::from_secs(10));

        self.enter_phase("warm-up");
        let mut workload = self.start_workload(identities, warm_up).await?;
        pause(warm_up, &stop).await;

        // Do not return early on an error. The final pass must always run, because a failed run is
        // where a lost key matters most.
        let exercise_result = self.exercise(&workload, &stop).await;
        let stop_result = workload.stop().await;
        if let Err(error) = &exercise_result {
            self.world.record_anomaly("converge", format!("{error:#}"));
            if let Err(error) = self.repair().await {
                self.world.record_anomaly("converge", format!("the repair failed: {error:#}"));
            }
        }

        tracing::info!("reading all keys and the audit log");
        let read_result = workload.final_pass(&self.endpoints(), options.final_pass).await;
        stop_result.and(read_result)
    }

    /// Injects the faults, and then verifies that the cluster tolerates the stop of a server.
    async fn exercise(&self, load: &Workload, stop: &watch::Receiver<bool>) -> anyhow::Result<()> {
        self.enter_phase("faults");
        self.run_faults(load, stop).await?;

        self.enter_phase("heal");
        // Wait until the status permits stopping a server. If it never does, record a finding: a
        // status that always forbids a stop would otherwise pass unnoticed.
        let permission = self.wait_safe_to_stop(RECOVERY_TIMEOUT).await;
        if !*stop.borrow() {
            match permission {
                Ok(()) => {
                    let mut rng = StdRng::seed_from_u64(self.options.seed ^ 0x7374_6f70);
                    self.stop_one(load, &[], "after all faults", &mut rng).await;
                    load.escrow_and_disclose(RECOVERY_TIMEOUT, &mut rng)
                        .await
                        .context("after all faults")?;
                }
                Err(error) => {
                    self.world.record_anomaly(SAFE_STOP, format!("after all faults: {error:#}"));
                }
            }
        }

        pause(FINAL_SAMPLING_WINDOW, stop).await;
        self.world.record_members().await
    }

    /// Makes every server readable after a failure, which may have left a replacement unfinished.
    async fn repair(&self) -> anyhow::Result<()> {
        self.enter_phase("repair");
        restart_stopped(&self.world).await?;
        self.world.repair_membership().await?;
        self.world.wait_healthy().await
    }

    fn endpoints(&self) -> Vec<(u64, String)> {
        self.world
            .servers()
            .iter()
            .map(|server| (server.id(), server.addresses.client.clone()))
            .collect()
    }

    async fn start_workload(
        &self,
        identities: Identities,
        warm_up: Duration,
    ) -> anyhow::Result<Workload> {
        crate::workload::start(WorkloadOptions {
            endpoints: self.endpoints(),
            portals: self.world.portals(),
            ca: self.world.credentials().client_ca(),
            agents: identities.agents,
            help_desk: identities.help_desk,
            auditor: operator(&self.world, AUDITOR)?,
            administrator: operator(&self.world, ADMINISTRATOR)?,
            second_administrator: operator(&self.world, SECOND_ADMINISTRATOR)?,
            life_cycle_agents: identities.life_cycle_agents,
            unlock_agents: identities.unlock_agents,
            seed: self.options.seed,
            clients: self.options.clients,
            rate: self.options.rate,
            expected: warm_up + self.options.duration + Duration::from_secs(20),
            recorder: Arc::clone(&self.recorder),
        })
        .await
    }
}

/// Sleeps, returning early if the run is stopped.
async fn pause(duration: Duration, stop: &watch::Receiver<bool>) {
    let mut stop = stop.clone();
    tokio::select! {
        () = tokio::time::sleep(duration) => {}
        _ = stop.wait_for(|stop| *stop) => {}
    }
}

/// Creates a new run directory in the temporary directory.
pub fn create_out_dir() -> anyhow::Result<PathBuf> {
    let dir = tempfile::Builder::new().prefix("holdfast-chaos-").tempdir()?;
    Ok(dir.keep())
}

/// Returns the given `holdfast` binary, or finds the one next to this program.
pub fn program(given: Option<&Path>) -> anyhow::Result<PathBuf> {
    let path = given
        .map(Path::to_owned)
        .or_else(crate::env::find_server_binary)
        .context("no program holdfast beside this one; name it with --server")?;
    path.canonicalize().with_context(|| path.display().to_string())
}
