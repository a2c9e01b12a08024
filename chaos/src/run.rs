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
    let created = World::create(plan).and_then(|world| {
        let identities = Identities::create(&world, &options, &interrupt)?;
        Ok((world, identities))
    });
    let (world, identities) = match created {
        Err(_) if interrupt.happened() => return Ok(RunEnd::Interrupted),
        created => created?,
    };

    let recorder = Recorder::create(&options.out.join(HISTORY_FILE))?;
    world.set_recorder(Arc::clone(&recorder));
    let run = Run { options, world, recorder, interrupt, next_fault: AtomicU64::new(1) };
    run.begin()?;

    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let driven = runtime.block_on(run.drive(identities));

    tracing::info!("stopping the servers and scanning their files");
    runtime.block_on(run.stop_servers());
    // After an interruption, the user waits only for the cleanup, so skip the scan.
    let search = !matches!(driven, Ok(RunEnd::Interrupted));
    let searched = if search { run.search_files() } else { Ok(()) };
    let ended = runtime.block_on(run.world.tear_down());
    let searched = searched.and_then(|()| run.search_images(search));

    // A history without its last line is never green.
    let outcome = driven.and_then(|end| ended.and(searched).map(|()| end));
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
        let mut agent = || -> anyhow::Result<Agent> {
            interrupt.check()?;
            let device = uuid::Builder::from_random_bytes(rng.random()).into_uuid();
            let files = world.credentials().issue_agent(device)?;
            Ok(Agent { device, files })
        };

        let agents = (0..options.devices).map(|_| agent()).collect::<anyhow::Result<_>>()?;
        let life_cycle_agents = [agent()?, agent()?];
        let unlock_agents = [agent()?, agent()?, agent()?];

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

fn unix_ms() -> u64 {
    #[allow(clippy::disallowed_methods, reason = "the history records the run's wall-clock time")]
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.ok().and_then(|since| u64::try_from(since.as_millis()).ok()).unwrap_or(0)
}

impl Run {
    fn begin(&self) -> anyhow::Result<()> {
        let options = &self.options;
        let version = call_blocking(&options.program.display().to_string(), &["--version"], "")?;
        let left_out = options
            .kinds
            .iter()
            .filter_map(|kind| Some((kind.name.to_owned(), self.left_out(kind)?)))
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
                .filter(|kind| options.named || self.left_out(kind).is_none())
                .map(|kind| kind.name.to_owned())
                .collect(),
            left_out,
            command: options.command.clone(),
        }));
        Ok(())
    }

    /// Returns the reason why a fault kind is skipped, if it is.
    fn left_out(&self, kind: &Kind) -> Option<String> {
        if self.options.isolated {
            unsupported_reason(kind)
        } else {
            plain_unsupported_reason(kind)
        }
    }

    fn phase(&self, name: &str) {
        tracing::info!("phase {name}");
        self.recorder.record(&Event::Phase { at: self.recorder.now(), name: name.to_owned() });
    }

    fn next_fault_number(&self) -> u64 {
        self.next_fault.fetch_add(1, Ordering::Relaxed)
    }

    fn record(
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
            let worked = self.work(identities, stopped).await;
            worked.map(|()| RunEnd::Complete)
        };
        tokio::pin!(work);

        tokio::select! {
            worked = &mut work => worked,
            () = self.interrupt.times(1) => {
                tracing::warn!("interrupted; checking for lost keys, unless interrupted again");
                stop.send_replace(true);
                tokio::select! {
                    worked = &mut work => worked.map(|_| RunEnd::Interrupted),
                    () = self.interrupt.times(2) => Ok(RunEnd::Interrupted),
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

        self.phase("warm-up");
        let mut workload = self.workload(identities, warm_up).await?;
        pause(warm_up, &stop).await;

        // Nothing may return before the final pass: a lost key matters most in a run that failed.
        let exercised = self.exercise(&workload, &stop).await;
        let stopped = workload.stop().await;
        if let Err(error) = &exercised {
            self.world.finding("converge", true, format!("{error:#}"));
            if let Err(error) = self.repair().await {
                self.world.finding("converge", true, format!("the repair failed: {error:#}"));
            }
        }

        tracing::info!("reading all keys and the audit log");
        let read = workload.final_pass(&self.endpoints(), options.final_pass).await;
        stopped.and(read)
    }

    /// Injects the faults, and then verifies that the cluster tolerates the stop of a server.
    async fn exercise(&self, load: &Workload, stop: &watch::Receiver<bool>) -> anyhow::Result<()> {
        self.phase("faults");
        self.faults(load, stop).await?;

        self.phase("heal");
        // A status that never permits a stop must not pass.
        match self.wait_safe_to_stop(RECOVERY_TIMEOUT).await {
            _ if *stop.borrow() => {}
            Ok(()) => {
                let mut rng = StdRng::seed_from_u64(self.options.seed ^ 0x7374_6f70);
                self.stop_one(load, &[], "after all faults", &mut rng).await;
                let served = load.escrow_and_disclose(RECOVERY_TIMEOUT, &mut rng).await;
                served.context("after all faults")?;
            }
            Err(error) => {
                self.world.finding(SAFE_STOP, true, format!("after all faults: {error:#}"))
            }
        }

        pause(FINAL_SAMPLING_WINDOW, stop).await;
        self.world.record_members().await
    }

    /// Makes every server readable after a failure, which may have left a replacement unfinished.
    async fn repair(&self) -> anyhow::Result<()> {
        self.phase("repair");
        restart_stopped(&self.world).await?;
        self.world.repair_membership().await?;
        self.world.wait_healthy().await
    }

    fn endpoints(&self) -> Vec<(u64, String)> {
        let servers = self.world.servers().iter();
        servers.map(|server| (server.id(), server.addresses.client.clone())).collect()
    }

    async fn workload(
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
    let path = given.map(Path::to_owned).or_else(crate::env::find_server_binary);
    let path = path.context("no program holdfast beside this one; name it with --server")?;
    path.canonicalize().with_context(|| path.display().to_string())
}
