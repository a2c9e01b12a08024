//! `holdfast key import`: imports recovery keys from other systems.

mod report;
pub(crate) mod send;
pub(crate) mod sources;

use futures::TryStreamExt as _;
use futures::stream::FuturesUnordered;
use holdfast_client::ImportMode;
use holdfast_client::console::{CliError, CommandResult, Format, ProgressMeter, Unit};
use holdfast_import::{FoundKey, SpillList};

use crate::Context;
use report::ImportView;
use send::{BATCH_SIZE, send_batch, spill_error};
use sources::Sources;

/// Number of concurrent import requests.
const IN_FLIGHT: usize = 4;
/// Number of keys per request with `--correct`. Moving a key costs far more than storing one, and
/// all concurrent requests must still be answered before their deadline.
const CORRECTION_BATCH_SIZE: usize = BATCH_SIZE / 10;

/// Arguments of `holdfast key import`.
#[derive(Debug, clap::Args)]
pub struct ImportArgs {
    #[command(flatten)]
    sources: Sources,
    /// Import the keys; without this flag, only show what would happen
    #[arg(long)]
    yes: bool,
    /// List the keys and values that are in the sources but not on the servers
    ///
    /// The exit code is 6 if there are any other than times, and otherwise 7 if a key is refused.
    /// An incomplete source always gives 7.
    #[arg(long, conflicts_with = "yes")]
    compare: bool,
    /// Replace stored computers, users, volumes and times with those of the sources
    ///
    /// This needs an administrator, and in two-person mode a second one for restricted devices. No
    /// password or key package is ever replaced.
    #[arg(long, conflicts_with = "compare")]
    correct: bool,
}

pub fn run(context: &Context, args: ImportArgs) -> crate::CommandFuture<'_> {
    Box::pin(execute(context, args))
}

async fn execute(context: &Context, args: ImportArgs) -> CommandResult {
    if context.printer.format() == Format::Csv {
        return Err(CliError::usage("an import has no CSV output; use --output json or table"));
    }

    let imported = args.sources.read(context.printer).await?;
    let merged = holdfast_import::merge(imported).map_err(spill_error)?;

    let dry_run = !args.yes || merged.proposals.iter().any(|proposal| proposal.is_required);
    let (mut view, keys) = ImportView::new(merged, dry_run, args.compare).map_err(spill_error)?;
    let mode = if dry_run {
        ImportMode::DryRun
    } else if args.correct {
        ImportMode::Correct
    } else {
        ImportMode::Fill
    };
    send_all(context, &keys, mode, &mut view).await?;

    view.print(context.printer)?;
    Ok(view.exit())
}

/// Sends all keys to the servers in concurrent import batches, and records their outcomes in
/// `view`.
async fn send_all(
    context: &Context,
    keys: &SpillList<FoundKey>,
    mode: ImportMode,
    view: &mut ImportView,
) -> Result<(), CliError> {
    let client = context.connection.client()?;
    let mut unsent = keys.iter();
    let mut requests = FuturesUnordered::new();
    let mut done = 0;

    let step = if mode == ImportMode::DryRun { "comparing" } else { "importing" };
    let mut meter = ProgressMeter::start(context.printer, step, Unit::Items("keys"));
    let batch_size = if mode == ImportMode::Correct { CORRECTION_BATCH_SIZE } else { BATCH_SIZE };

    // Each iteration queues one batch. When `IN_FLIGHT` requests are queued, or no keys are left,
    // it also waits for one response. The loop ends when no request remains.
    loop {
        let next_keys =
            unsent.by_ref().take(batch_size).collect::<Result<Vec<_>, _>>().map_err(spill_error)?;
        let client = &client;
        let count = next_keys.len();

        if count > 0 {
            let batch = next_keys.into_iter().filter_map(|key| view.prepare(key)).collect();
            view.check().map_err(spill_error)?;

            // Once the servers have failed to compare keys, send the remaining batches as
            // `NewOnly`. Every further batch would otherwise search for an unsealed server again.
            let mode = if view.has_uncompared_keys() { ImportMode::NewOnly } else { mode };
            requests.push(async move {
                send_batch(client, batch, mode).await.map(|outcomes| (count, outcomes))
            });

            if requests.len() < IN_FLIGHT {
                continue;
            }
        }

        let Some((count, outcomes)) = requests.try_next().await? else { return Ok(()) };
        done += count as u64;
        meter.update(done, keys.len() as u64);
        for outcome in outcomes {
            view.record_outcome(outcome);
        }
    }
}
