//! The agent of one machine, put together: what a round of it does, and what people order.
//!
//! The daemon has one for as long as it runs; a command has one for itself while no daemon does. The spool sees to it that there are
//! never two.

mod certificate;
mod obstacle;
mod order;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::console::{CliError, Exit};
use holdfast_client::wire;
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{User, VolumeId};
use holdfast_core::fs::StdFs;
use holdfast_core::fs::private::create_private_dir;
use parking_lot::Mutex;

use super::VolumeError;
use super::care::Care;
use super::config::Config;
use super::courier::Obstacle;
use super::duplicates::{self, Duplicate};
use super::keeper::{Given, Keeper, KeeperError, Parts, Rules, VolumeReport, Waiting};
use super::ledger::Ledger;
use super::machine::{Machine, MachineError, Traits};
use super::platform;
use super::report::compliance;
use super::servers::Link;
use super::spool::{Spool, SpoolError, SpooledEscrow};
use super::status::{SpoolStatus, SpooledKey, Standing, Status, VolumeStatus};
use super::volume::{Volume, VolumeProvider as _};

pub(super) use order::Order;

/// What is so now, for whoever asks while a round is under way.
pub(super) type SharedStatus = Arc<Mutex<Status>>;

/// Why there is no agent at work.
#[derive(Debug, thiserror::Error)]
pub(super) enum EngineError {
    /// Another one is.
    #[error("another agent is running: {0}")]
    InUse(SpoolError),
    /// It isn't known which machine this is.
    #[error(transparent)]
    Machine(#[from] MachineError),
    /// What it keeps can't be read or written.
    #[error("the agent's state can't be read or written: {0}")]
    State(String),
}

impl From<EngineError> for CliError {
    fn from(error: EngineError) -> Self {
        let exit = match &error {
            EngineError::InUse(_) => Exit::Conflict,
            EngineError::Machine(_) => Exit::Usage,
            EngineError::State(_) => Exit::Failed,
        };
        Self::new(exit, error.to_string())
    }
}

/// The agent.
pub(super) struct Agent {
    config: Config,
    machine: Machine,
    traits: Traits,
    link: Link,
    finder: platform::Provider,
    keeper: Keeper<platform::Provider, Link, platform::DayToDay>,
    care: Care,
    status: SharedStatus,
}

/// The volumes of this machine, each id once.
struct Found {
    volumes: Vec<Volume>,
    /// Where those in the agent's care are.
    paths: Vec<PathBuf>,
    /// Those whose id another one has.
    apart: Vec<Duplicate>,
}

/// What a round leaves to be done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Rest {
    /// What is in the way of something that waits for the servers.
    pub(super) obstacle: Option<Obstacle>,
    /// Whether a volume is being encrypted.
    pub(super) encrypting: bool,
    /// Whether something has failed on this machine that another attempt may cure.
    pub(super) failed: bool,
}

fn rules(config: &Config) -> Rules {
    let day = Duration::from_secs(24 * 3600);
    let days = |days| day.saturating_mul(u32::try_from(days).unwrap_or(u32::MAX));
    Rules {
        keys: platform::KEYS,
        prove_every: Duration::from_secs(config.keys.prove_every_s),
        rotate_after: config.keys.rotate_after_days.map(days),
    }
}

impl Agent {
    /// Takes what this machine keeps, for itself alone.
    pub(super) fn open(config: &Config, status: SharedStatus) -> Result<Self, EngineError> {
        // First, so that what is known is told also while the machine is slow to say what it is, and where the disk takes nothing.
        if let Some(mut known) = Status::read(&config.state_dir) {
            // It is looked for anew, so that the log has it also if a command has found it first.
            known.notice = None;
            *status.lock() = known;
        }
        let facts = platform::machine().map_err(MachineError::from)?;
        let machine = Machine::identify(config, &facts)?;
        let traits = Traits::of(config, machine.device, &facts);
        let state = |error: std::io::Error| EngineError::State(error.to_string());
        create_private_dir(&config.state_dir).map_err(state)?;
        let spool = Spool::open(StdFs, &config.state_dir.join("spool"), machine.device);
        let spool = spool.map_err(|error| match error {
            SpoolError::InUse { .. } => EngineError::InUse(error),
            other => EngineError::State(other.to_string()),
        })?;
        let ledger = Ledger::open(StdFs, &config.state_dir.join("volumes")).map_err(state)?;
        let link = Link::new(config.clone());
        let parts = Parts {
            provider: platform::provider(config),
            servers: link.clone(),
            unlocks: platform::day_to_day(config),
            spool,
            ledger,
            clock: Arc::new(SystemClock),
        };
        let agent = Self {
            care: Care::open(&config.state_dir),
            keeper: Keeper::new(traits.device.clone(), rules(config), parts),
            finder: platform::provider(config),
            config: config.clone(),
            machine,
            traits,
            link,
            status,
        };
        agent.note_enrolment();
        Ok(agent)
    }

    /// Puts right what an agent that ended has left half-done, and looks at the machine's policies.
    pub(super) async fn settle(&self) {
        let paths = self.discover(None).await.paths;
        let paths: Vec<&Path> = paths.iter().map(PathBuf::as_path).collect();
        self.keeper.settle(&paths).await;
        self.note_notice().await;
    }

    /// All volumes that there are, with the one that a person has named, and the paths of those in the agent's care.
    async fn discover(&self, named: Option<&Volume>) -> Found {
        let found = self.finder.discover().await;
        self.fault("volumes", found.as_ref().err().map(ToString::to_string));
        let mut found = found.unwrap_or_default();
        found.extend(named.filter(|named| found.iter().all(|one| one.path != named.path)).cloned());
        self.fault("care", self.care.fault());
        let paths = self.care.paths(&self.config.volumes, &found, self.keeper.ledger());
        for path in &paths {
            // Files are found by nobody.
            if !found.iter().any(|volume| volume.path == *path)
                && let Ok(volume) = self.finder.inspect(path).await
            {
                found.push(volume);
            }
        }
        let record_of = |id| self.keeper.ledger().get(id);
        let apart = duplicates::set_apart(&mut found, record_of, platform::file_of);
        self.fault("copies", duplicates::fault(&apart));
        Found { volumes: found, paths: duplicates::without(paths, &apart), apart }
    }

    /// Keeps what is wrong with a part of the agent, and logs it when it is news.
    fn fault(&self, of: &str, what: Option<String>) {
        let is_news = self.status.lock().fault(of, what.clone(), SystemClock.now());
        match (is_news, what) {
            (true, Some(what)) => tracing::warn!(of, what, "fault"),
            (true, None) => tracing::info!(of, "recovered"),
            (false, _) => {}
        }
    }

    /// Keeps what an administrator should know of this machine, and logs it when it is news.
    async fn note_notice(&self) {
        let notice = match platform::notice().await {
            Ok(notice) => notice,
            Err(error) => return tracing::warn!(%error, "this machine's policies can't be read"),
        };
        let before = std::mem::replace(&mut self.status.lock().notice, notice.clone());
        if let Some(news) = notice.filter(|notice| before.as_ref() != Some(notice)) {
            tracing::warn!("{news}");
        }
    }

    /// Looks at everything, does all that may be done, and says what is left.
    pub(super) async fn round(&mut self, report: bool) -> Result<Rest, KeeperError> {
        let (mut certificate, mut unanswered) = self.certify().await;
        self.note_certificate(certificate.as_ref());
        let wanted = self.link.wants_another();
        let mut done = self.tend(report).await;
        // The answer to the report has asked for it.
        if !wanted && self.link.wants_another() && done.as_ref().is_ok_and(|(of, _)| !encrypts(of))
        {
            let before = self.machine.device;
            (certificate, unanswered) = self.certify().await;
            self.note_certificate(certificate.as_ref());
            if self.machine.device != before {
                done = self.tend(report).await;
            }
        }
        let pause = self.link.asked_pause();
        self.link.hang_up();
        self.fault("state", done.as_ref().err().map(ToString::to_string));
        let (reports, found) = done?;
        self.note_delivery(self.keeper.obstacle());
        self.note_report(self.keeper.report_taken());
        self.note_spool();
        if report {
            self.note_notice().await;
        }
        self.note(&reports, &found);
        Ok(Rest {
            obstacle: match (unanswered, certificate) {
                (None, Some(_)) => self.obstacle(&reports, pause),
                // Also where there is nothing to deliver: the certificate is to be renewed.
                (unanswered, _) => unanswered,
            },
            encrypting: encrypts(&reports),
            failed: reports
                .iter()
                .any(|report| matches!(report.waiting, Waiting::Retry(_) | Waiting::Look(_))),
        })
    }

    /// Does with the volumes all that may be done, and reports. What the servers order in their answer is done at once.
    async fn tend(
        &mut self,
        report: bool,
    ) -> Result<(Vec<VolumeReport>, Vec<Volume>), KeeperError> {
        let paths = self.discover(None).await.paths;
        let paths: Vec<&Path> = paths.iter().map(PathBuf::as_path).collect();
        self.keeper.report_follows = report;
        let mut reports = self.keeper.round(&paths).await?;
        self.keeper.report_follows = false;
        // What was done has changed what was found.
        let found = self.discover(None).await.volumes;
        if report {
            self.keeper.put_report(compliance(&self.traits, &found, &reports))?;
            // Where nobody took a key just now, nobody takes a report either: it waits.
            if self.keeper.obstacle().is_none_or(|obstacle| obstacle.partial) {
                reports = self.keeper.round(&paths).await?;
            }
        }
        Ok((reports, found))
    }

    /// Whether the disk has failed so that nothing is taken any more until everything is opened anew.
    pub(super) fn is_broken(&self) -> bool {
        self.keeper.spool().broken().is_some()
    }

    /// Waits until an encryption has ended; for ever, if there is none.
    pub(super) async fn work_done(&mut self) {
        self.keeper.work_done().await;
    }

    fn note(&self, reports: &[VolumeReport], found: &[Volume]) {
        let now = SystemClock.now();
        let mut status = self.status.lock();
        if let Some(at) = self.link.answered_at() {
            status.served_at_ms = Some(at.as_millis());
        }
        status.spool = spool_status(self.keeper.spool());
        for volume in status.take(reports, found, now) {
            log_change(&volume);
        }
        if let Err(error) = status.write(&self.config.state_dir) {
            tracing::warn!(%error, "the status can't be saved");
        }
    }

    /// Why no server may be called now, if none may: then rounds do what needs none.
    pub(super) fn hold_back(&self, why: Option<&str>) {
        self.link.hold_back(why);
    }

    /// How long to wait between two reports: as the configuration says, and no longer than the cluster's policy wants.
    pub(super) fn report_every(&self) -> Duration {
        let own = Duration::from_secs(self.config.report.every_s);
        let wanted = self.link.rules().report_minutes;
        wanted.map_or(own, |minutes| own.min(Duration::from_secs(60 * u64::from(minutes))))
    }

    /// Notes when the next round is.
    pub(super) fn tell_next(&self, pause: Duration) {
        let pause = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
        let next = SystemClock.now().as_millis().saturating_add(pause);
        self.status.lock().next_round_ms = Some(next);
    }

    /// Does what a person orders. Says what is left if it has looked for that.
    pub(super) async fn execute(
        &mut self,
        order: Order,
        given: Given,
    ) -> Result<Option<Rest>, CliError> {
        let reports = order.reports();
        match order {
            Order::Status | Order::Look => {}
            Order::Protect { path, .. } => self.take_into_care(&path, given).await?,
            Order::Rotate { path } => self.order_rotation(path.as_deref()).await?,
            Order::Prove => self.keeper.order_proof(),
            Order::Report => {}
            Order::RequestExemption { user, reason } => {
                self.request_exemption(user, &reason).await?;
                return Ok(None);
            }
        }
        let done = self.round(reports).await;
        done.map(Some).map_err(|error| CliError::failed(error.to_string()))
    }

    async fn request_exemption(&self, user: Option<String>, reason: &str) -> Result<(), CliError> {
        let device = &self.traits.device;
        let wanted = user.map(|user| wire::parse_user(&user)).transpose()?;
        let mut users = device.users.clone();
        let is_it = |user: &User, wanted: &User| {
            user.name().eq_ignore_ascii_case(wanted.name())
                && user.domain().eq_ignore_ascii_case(wanted.domain())
        };
        users.retain(|user| wanted.as_ref().is_none_or(|wanted| is_it(user, wanted)));
        if users.is_empty() {
            return Err(CliError::usage(
                "only users whom this machine reports can be exempt at it: name them in the configuration (`users`), and run `holdfast-agent report`",
            ));
        }
        let client = self.link.client()?;
        let asked = async {
            for user in users {
                client.request_exemption(&user, Some(device.id), reason).await?;
            }
            Ok(())
        };
        let asked: Result<_, CliError> = asked.await;
        self.link.hang_up();
        asked
    }

    async fn take_into_care(&mut self, path: &Path, given: Given) -> Result<(), CliError> {
        let named = self.finder.inspect(path).await.map_err(of_volume)?;
        let Found { volumes, apart, .. } = self.discover(Some(&named)).await;
        let duplicate = apart.iter().find(|duplicate| duplicate.path == named.path);
        if let Some(copy) = duplicate.filter(|duplicate| !duplicate.is_same) {
            return Err(CliError::new(Exit::Conflict, copy.to_string()));
        }
        // What is given for a file is for the loop device by which it is in use.
        let volume = duplicate.and_then(|one| volumes.iter().find(|volume| volume.path == one.of));
        let volume = volume.unwrap_or(&named);
        if let Some(secret) =
            given.secret.as_ref().filter(|_| volume.changed_keys().next().is_some())
        {
            self.finder.take_back(&volume.path, secret).await.map_err(of_volume)?;
        }
        self.keeper.unlocks().give(volume, given).await.map_err(of_volume)?;
        self.keeper.try_again();
        self.care.take(&named.path, named.id).map_err(|error| CliError::failed(error.to_string()))
    }

    async fn order_rotation(&mut self, path: Option<&Path>) -> Result<(), CliError> {
        let volumes: Vec<VolumeId> = match path {
            Some(path) => {
                let volume = self.finder.inspect(path).await.map_err(of_volume)?;
                volume.id.into_iter().collect()
            }
            None => self.keeper.ledger().records().map(|record| record.volume).collect(),
        };
        let mut ordered = false;
        for volume in volumes {
            let taken = self.keeper.order_rotation(volume);
            ordered |= taken.map_err(|error| CliError::failed(error.to_string()))?;
        }
        let none =
            || CliError::new(Exit::NotFound, "the agent has no key there that could be replaced");
        if ordered { Ok(()) } else { Err(none()) }
    }
}

/// Whether a volume is being encrypted.
fn encrypts(reports: &[VolumeReport]) -> bool {
    reports.iter().any(|report| matches!(report.waiting, Waiting::Encryption { .. }))
}

fn spool_status(spool: &Spool) -> SpoolStatus {
    // Somebody may have removed one since.
    let damaged = spool.damaged().iter().filter(|file| file.path.exists());
    let damaged = damaged.map(|file| format!("{}: {}", file.path.display(), file.damage));
    let key = |entry: &SpooledEscrow, refused| SpooledKey {
        volume_id: entry.sealed.volume(),
        version: entry.sealed.version().get(),
        made_at_ms: entry.made_at.as_millis(),
        refused,
    };
    let refused = spool.refused().map(|entry| key(entry, true));
    SpoolStatus {
        keys: refused.chain(spool.waiting().map(|entry| key(entry, false))).collect(),
        report: spool.report().is_some(),
        damaged: damaged.collect(),
    }
}

fn log_change(volume: &VolumeStatus) {
    let path = volume.path.display();
    match volume.standing {
        Standing::Protected | Standing::Encrypting => tracing::info!(%path, "{}", volume.says),
        Standing::NotInCare => tracing::debug!(%path, "{}", volume.says),
        Standing::WaitingForEscrow
        | Standing::WaitingForPerson
        | Standing::Blocked
        | Standing::Retrying => {
            tracing::warn!(%path, "{}", volume.says);
        }
    }
}

pub(super) fn of_volume(error: VolumeError) -> CliError {
    let exit = match &error {
        VolumeError::Unreachable { .. } => Exit::NotFound,
        VolumeError::Unsupported { .. }
        | VolumeError::Damaged { .. }
        | VolumeError::Obstacle { .. }
        | VolumeError::Replaced { .. }
        | VolumeError::WrongState { .. } => Exit::Conflict,
        _ => Exit::Failed,
    };
    CliError::new(exit, error.to_string())
}
