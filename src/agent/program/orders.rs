//! The commands that look at the agent's work or order some.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::console::{CliError, Done, Exit, Sheet, Show, time};
use parking_lot::Mutex;
use serde::Serialize;

use super::{Context, secret};
use crate::control;
use crate::engine::{Agent, EngineError, Order, of_volume};
use crate::keeper::Given;
use crate::platform;
use crate::status::{SpoolStatus, Standing, Status, StatusView, VolumeStatus};
use crate::volume::{UnlockSecret, VolumeProvider as _, VolumeState};

/// How often it is looked whether a volume is protected.
const LOOK: Duration = Duration::from_secs(1);

/// What to say.
#[derive(Debug, clap::Args)]
pub(super) struct StatusArgs {
    /// End with exit code 7 if anything is not protected that should be, or the agent has a fault
    #[arg(long)]
    check: bool,
}

/// What to protect.
#[derive(Debug, clap::Args)]
pub(super) struct ProtectArgs {
    /// The device or file
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Key file that opens the volume (of a plain one: that is to open it); - for standard input. Without it a passphrase is asked
    /// for, or read from standard input
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Let the TPM2 unlock it; a passphrase is then only asked for if it is needed to open the volume now
    #[arg(long)]
    tpm2: bool,
    /// Wait until the volume is protected, or until that needs a person or a running agent (exit code 7). If this command is
    /// stopped, the agent continues anyway
    #[arg(long)]
    wait: bool,
}

/// Which volume.
#[derive(Debug, clap::Args)]
pub(super) struct VolumeArgs {
    /// The device or file; all volumes in the agent's care if left out
    #[arg(value_name = "PATH")]
    path: Option<PathBuf>,
}

/// For whom, and why.
#[derive(Debug, clap::Args)]
pub(super) struct ExemptionArgs {
    /// The user: domain\name or name@domain; all that the agent reports if left out
    #[arg(long)]
    user: Option<String>,
    /// Why
    #[arg(long)]
    reason: String,
}

/// Has an order done: by the agent that runs, or here.
async fn order(
    context: &Context,
    order: Order,
    secret: Option<UnlockSecret>,
) -> Result<Status, CliError> {
    let config = &context.config;
    if let Some((done, status)) = control::ask(&config.socket, &order, secret.as_ref()).await? {
        return done.map(|()| status);
    }
    let status = Arc::new(Mutex::new(Status::default()));
    let mut agent = Agent::open(config, Arc::clone(&status)).map_err(|error| match error {
        EngineError::InUse(_) => {
            let what = format!(
                "an agent runs, but none answers at {}: does this command use the agent's configuration?",
                config.socket.display()
            );
            CliError::new(Exit::Unavailable, what)
        }
        error => error.into(),
    })?;
    agent.settle().await;
    let tpm2 = matches!(order, Order::Protect { tpm2: true, .. });
    let mut rest = agent.execute(order, Given { secret, tpm2 }).await?;
    // Nobody else would go on with it.
    while rest.is_some_and(|rest| rest.encrypting) {
        agent.work_done().await;
        rest = agent.execute(Order::Report, Given::default()).await?;
    }
    let status = status.lock().clone();
    if status.volumes.iter().any(|volume| !volume.finished) {
        let start = platform::START;
        context.printer.progress(format!("no agent is running to continue this: {start}"));
    }
    Ok(status)
}

/// The status of the agent that runs, or what the last one has left.
async fn current(context: &Context) -> Result<StatusView, CliError> {
    let config = &context.config;
    match control::ask(&config.socket, &Order::Status, None).await? {
        Some((done, status)) => done.map(|()| StatusView { running: true, status }),
        None => {
            let status = Status::read(&config.state_dir).ok_or_else(|| {
                let what = format!(
                    "no agent runs, and none has left its status in {}: start it ({})",
                    config.state_dir.display(),
                    platform::START
                );
                CliError::new(Exit::NotFound, what)
            })?;
            Ok(StatusView { running: false, status })
        }
    }
}

pub(super) async fn status(context: &Context, args: &StatusArgs) -> Done {
    let view = current(context).await?;
    context.printer.print(&view)?;
    // An agent that has just started for the first time has looked at nothing yet.
    let well = view.running && view.status.as_of_ms > 0 && view.status.is_well();
    Ok(if args.check && !well { Exit::Partial } else { Exit::Ok })
}

fn volume_path(path: &Path) -> Result<PathBuf, CliError> {
    let missing = |error| CliError::new(Exit::NotFound, format!("{}: {error}", path.display()));
    platform::volume_path(path).map_err(missing)
}

pub(super) async fn protect(context: &Context, args: ProtectArgs) -> Done {
    let path = volume_path(&args.path)?;
    let volume = platform::provider(&context.config).inspect(&path).await;
    let volume = volume.map_err(of_volume)?;
    if let VolumeState::Plain { obstacle: Some(obstacle) } = &volume.state {
        return Err(CliError::new(Exit::Conflict, format!("{}: {obstacle}", path.display())));
    }
    let is_new = matches!(volume.state, VolumeState::Plain { .. });
    if is_new && let Some(line) = platform::mounted_at_start(&path) {
        context.printer.progress(format!(
            "/etc/fstab mounts it at the start of this machine, which stops there once the volume is encrypted, unless the line is changed before (docs/agent.md): {line}"
        ));
    }
    if args.tpm2 && !platform::has_secure_boot() {
        context.printer.progress("Secure Boot is off on this machine: its TPM2 opens the volume to any system that is started there, also to a thief's");
    }
    let is_needless = !platform::ASKS_FOR_SECRETS || args.tpm2 && is_new;
    let secret = if is_needless && args.key_file.is_none() {
        None
    } else {
        Some(secret::read(args.key_file.as_deref(), is_new)?)
    };
    if is_new && args.key_file.is_some() && secret.as_ref().is_some_and(UnlockSecret::is_a_line) {
        context.printer.progress("the key file ends with a line end, which is part of the key: the volume will open with the file, and not with what a person types");
    }
    let wanted = Order::Protect { path: path.clone(), tpm2: args.tpm2 };
    let mut status = order(context, wanted, secret).await?;
    let unfinished = |status: &Status| status.volume(&path).is_none_or(|one| !one.finished);
    let mut said = String::new();
    while args.wait && unfinished(&status) {
        if let Some(volume) = status.volume(&path).filter(|volume| volume.says != said) {
            context.printer.progress(&volume.says);
            said.clone_from(&volume.says);
        }
        let view = current(context).await?;
        let goes_on = goes_on(&view, &path);
        status = view.status;
        if !goes_on {
            break;
        }
        tokio::time::sleep(LOOK).await;
    }
    let is_left = args.wait && unfinished(&status);
    let shown = outcome(context, &status, Some(&path))?;
    Ok(if is_left { Exit::Partial } else { shown })
}

/// Whether it is of use to wait for a volume: an agent is there that goes on with it, and needs nobody for that.
fn goes_on(view: &StatusView, path: &Path) -> bool {
    let needs_somebody = |volume: &VolumeStatus| {
        matches!(volume.standing, Standing::WaitingForPerson | Standing::Blocked)
    };
    view.running && !view.status.volume(path).is_some_and(needs_somebody)
}

pub(super) async fn rotate(context: &Context, args: VolumeArgs) -> Done {
    let path = args.path.as_deref().map(volume_path).transpose()?;
    let status = order(context, Order::Rotate { path: path.clone() }, None).await?;
    outcome(context, &status, path.as_deref())
}

pub(super) async fn prove(context: &Context) -> Done {
    outcome(context, &order(context, Order::Prove, None).await?, None)
}

pub(super) async fn report(context: &Context) -> Done {
    let status = order(context, Order::Report, None).await?;
    if status.spool.report {
        let why = status.faults.first().map_or("no server took it", |fault| fault.what.as_str());
        let what = format!("the report waits in the spool and is sent later: {why}");
        return Err(CliError::new(Exit::Unavailable, what));
    }
    if let Some(refused) = status.faults.iter().find(|fault| fault.of == "report") {
        return Err(CliError::failed(refused.what.clone()));
    }
    outcome(context, &status, None)
}

pub(super) async fn request_exemption(context: &Context, args: ExemptionArgs) -> Done {
    let ExemptionArgs { user, reason } = args;
    order(context, Order::RequestExemption { user, reason }, None).await?;
    context.printer.print(&Asked { waits_for_approval: true })?;
    Ok(Exit::Ok)
}

#[derive(Debug, Serialize)]
struct Asked {
    waits_for_approval: bool,
}

impl Show for Asked {
    fn sheet(&self) -> Sheet {
        Sheet::new()
            .line("an administrator decides; until then, for 7 days at most, the exemption counts")
    }
}

/// What has come of an order, volume by volume.
#[derive(Debug, Serialize)]
struct OutcomeView {
    volumes: Vec<VolumeStatus>,
}

impl Show for OutcomeView {
    fn sheet(&self) -> Sheet {
        self.volumes.iter().fold(Sheet::new(), |sheet, volume| sheet.line(&volume.says))
    }
}

/// Shows the volumes that an order was for. What is not finished goes on by itself, and is told from what is by the exit code.
fn outcome(context: &Context, status: &Status, path: Option<&Path>) -> Done {
    let volumes: Vec<VolumeStatus> = match path {
        Some(path) => status.volume(path).cloned().into_iter().collect(),
        None => {
            let cared = status.volumes.iter().filter(|v| v.standing != Standing::NotInCare);
            cared.cloned().collect()
        }
    };
    let well = |volume: &VolumeStatus| volume.finished || volume.standing == Standing::Encrypting;
    let is_there = path.is_none() || !volumes.is_empty();
    let done = is_there && volumes.iter().all(well);
    context.printer.print(&OutcomeView { volumes })?;
    Ok(if done { Exit::Ok } else { Exit::Partial })
}

/// What is in the spool.
#[derive(Debug, Serialize)]
struct SpoolView {
    #[serde(flatten)]
    spool: SpoolStatus,
}

impl Show for SpoolView {
    fn sheet(&self) -> Sheet {
        let rows = self.spool.keys.iter().map(|key| {
            let state = if key.refused { "refused permanently" } else { "waits for a receipt" };
            [
                key.volume_id.to_string(),
                key.version.to_string(),
                time(key.made_at_ms),
                state.to_owned(),
            ]
        });
        let mut sheet = Sheet::new();
        if self.spool.keys.is_empty() {
            sheet = sheet.line("no sealed key waits");
        } else {
            sheet = sheet.table(["volume", "version", "made", "state"], rows);
        }
        if self.spool.report {
            sheet = sheet.line("a compliance report waits");
        }
        self.spool.damaged.iter().fold(sheet, |sheet, damaged| sheet.line(damaged))
    }
}

pub(super) async fn spool(context: &Context) -> Done {
    let spool = current(context).await?.status.spool;
    context.printer.print(&SpoolView { spool })?;
    Ok(Exit::Ok)
}
