//! `holdfast import`: imports recovery keys from other systems.

mod sources;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Show, TextOutput};
use holdfast_client::{Client, ImportOutcome, NewImport};
use holdfast_core::domain::{DeviceId, ProtectorId, Text, limits};
use holdfast_import::{Computer, FoundKey, IncompleteSource};
use serde::Serialize;
use zeroize::Zeroizing;

use crate::Context;
use sources::Sources;

/// Number of concurrent import requests.
const IN_FLIGHT: usize = 4;
/// Number of keys per import request. A server processes imports slowly while agents are writing,
/// and all concurrent requests must be answered before their deadline.
const BATCH_SIZE: usize = limits::MAX_IMPORTED_KEYS / 4;
/// Maximum size of a key package in bytes, chosen so that the encrypted package fits its limit.
const MAX_PACKAGE_BYTES: usize = 60 * 1024;
/// Maximum number of derived ids that are tried for one computer's imported keys that have no id.
const MAX_KEYS_WITHOUT_ID: u32 = 1000;
/// Maximum number of lines per list in the text output of an import. JSON output is complete.
const MAX_LISTED_LINES: usize = 20;

/// Arguments of `holdfast import`.
#[derive(Debug, clap::Args)]
pub struct ImportArgs {
    #[command(flatten)]
    sources: Sources,
    /// Import the keys; without this flag, only show what would happen
    #[arg(long)]
    yes: bool,
    /// List the keys that are in the sources but not on the servers
    ///
    /// The exit code is 6 if there are any, and otherwise 7 if a key is refused. An incomplete
    /// source always gives 7.
    #[arg(long, conflicts_with = "yes")]
    compare: bool,
}

/// Output of `holdfast import`: the counts and problems for the keys of all sources.
#[derive(Debug, Default, Serialize)]
struct ImportView {
    /// True if the import was only simulated, so that nothing was changed.
    dry_run: bool,
    /// Number of distinct keys that were read from the import sources.
    keys: usize,
    computers: usize,
    taken: usize,
    known: usize,
    repaired: Vec<RepairedView>,
    refused: Vec<RefusedView>,
    /// Keys that have no id in their source. They can be found only by their computer.
    without_id: Vec<WithoutIdView>,
    /// Names of the computers for which the import sources contain no key.
    without_key: Vec<String>,
    /// Signs that an import source holds more keys than it returned, each with a remedy.
    short: Vec<ShortView>,
    notes: Vec<String>,
    /// Keys that are in the import sources but not on the servers. `None` without `--compare`.
    #[serde(skip_serializing_if = "Option::is_none")]
    missing: Option<Vec<MissingView>>,
}

#[derive(Debug, Serialize)]
struct RepairedView {
    place: String,
    computer: String,
    protector_id: Option<ProtectorId>,
    what: &'static str,
}

#[derive(Debug, Serialize)]
struct RefusedView {
    place: String,
    computer: String,
    protector_id: Option<ProtectorId>,
    why: String,
}

#[derive(Debug, Serialize)]
struct WithoutIdView {
    place: String,
    computer: String,
}

#[derive(Debug, Serialize)]
struct ShortView {
    source: String,
    what: String,
    wanted: String,
}

#[derive(Debug, Serialize)]
struct MissingView {
    computer: String,
    protector_id: ProtectorId,
}

impl ImportView {
    /// Returns the number of refused keys for each cause, most frequent first. Empty if every
    /// refusal is listed individually.
    fn causes(&self) -> Vec<String> {
        if self.refused.len() <= MAX_LISTED_LINES {
            return Vec::new();
        }
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for one in &self.refused {
            *counts.entry(&one.why).or_default() += 1;
        }
        let mut counts: Vec<_> = counts.into_iter().collect();
        counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        let line = |(why, count)| match count {
            1 => format!("refused once: the key {why}"),
            count => format!("refused {count} times: the key {why}"),
        };
        counts.into_iter().map(line).collect()
    }
}

impl Show for ImportView {
    fn text_output(&self) -> TextOutput {
        let taken = if self.dry_run { "new" } else { "imported" };
        let mut sheet = TextOutput::new().key_values([
            ("keys read", self.keys.to_string()),
            (taken, self.taken.to_string()),
            ("already stored", self.known.to_string()),
            ("repaired", self.repaired.len().to_string()),
            ("refused", self.refused.len().to_string()),
            ("without an id", self.without_id.len().to_string()),
            ("computers", self.computers.to_string()),
            ("computers without a key", self.without_key.len().to_string()),
        ]);
        let key = |place: &str, computer: &str| {
            let of = if computer.is_empty() { "" } else { " of " };
            format!("{place}: the key{of}{computer}")
        };
        let refused = self
            .refused
            .iter()
            .map(|one| format!("refused: {} {}", key(&one.place, &one.computer), one.why));
        let repaired = self
            .repaired
            .iter()
            .map(|one| format!("repaired: {}: {}", key(&one.place, &one.computer), one.what));
        let without_id = self.without_id.iter().map(|one| {
            format!(
                "without an id: {} is found by its computer only",
                key(&one.place, &one.computer)
            )
        });
        let missing = self.missing.iter().flatten();
        let missing =
            missing.map(|key| format!("not stored: key {} of {}", key.protector_id, key.computer));
        let without = self.without_key.iter().map(|name| format!("without a key: {name}"));
        let notes = self.notes.iter().map(|note| format!("note: {note}"));
        for lines in [
            refused.collect(),
            self.causes(),
            repaired.collect(),
            without_id.collect(),
            missing.collect(),
            without.collect(),
            notes.collect(),
        ] {
            for line in lines.iter().take(MAX_LISTED_LINES) {
                sheet = sheet.line(line);
            }
            if let Some(more) = lines.len().checked_sub(MAX_LISTED_LINES).filter(|more| *more > 0) {
                sheet = sheet.line(format!("  and {more} more (--output json lists all)"));
            }
        }
        for short in &self.short {
            sheet = sheet.line(format!(
                "INCOMPLETE: {}: {}. Needed: {}",
                short.source, short.what, short.wanted
            ));
        }
        if self.dry_run && self.missing.is_none() {
            sheet = sheet.line("nothing was changed: --yes imports the keys");
        }
        sheet
    }
}

pub async fn run(context: &Context, args: ImportArgs) -> CommandResult {
    let mut imported = args.sources.read(context.printer).await?;
    holdfast_import::merge(&mut imported);
    let dry_run = !args.yes;
    let without_key =
        holdfast_import::computers_without_key(&imported).into_iter().map(qualified_name).collect();
    let repaired = imported.keys.iter().filter_map(|found| {
        let what = found.repaired?;
        let (place, computer) = (found.location.to_string(), found.computer.name.clone());
        Some(RepairedView { place, computer, protector_id: found.protector, what })
    });
    let mut view = ImportView {
        dry_run,
        keys: imported.keys.len(),
        computers: imported.computers.len(),
        repaired: repaired.collect(),
        without_key,
        notes: imported.notes,
        missing: args.compare.then(Vec::new),
        ..ImportView::default()
    };
    view.refused.extend(imported.refused.into_iter().map(|refused| RefusedView {
        place: refused.location.to_string(),
        computer: refused.computer,
        protector_id: refused.protector,
        why: refused.reason,
    }));
    view.short.extend(imported.incomplete.into_iter().map(
        |IncompleteSource { source, symptom: what, remedy: wanted }| ShortView {
            source: source.to_string(),
            what,
            wanted,
        },
    ));
    send(context, imported.keys, dry_run, &mut view).await?;
    context.printer.print(&view)?;
    Ok(match &view.missing {
        _ if !view.short.is_empty() => Exit::Partial,
        Some(missing) if !missing.is_empty() => Exit::Conflict,
        _ if !view.refused.is_empty() => Exit::Partial,
        _ => Exit::Ok,
    })
}

/// Sends all keys to the servers in concurrent import batches, and records their outcomes in
/// `view`.
async fn send(
    context: &Context,
    keys: Vec<FoundKey>,
    dry_run: bool,
    view: &mut ImportView,
) -> Result<(), CliError> {
    let client = context.connection.client()?;
    let mut parts = vec![Vec::new()];
    for found in keys {
        let (place, computer) = (found.location.to_string(), found.computer.name.clone());
        let protector_id = found.protector;
        match PendingKey::new(found, &mut view.notes) {
            Ok(item) => {
                if protector_id.is_none() {
                    view.without_id.push(WithoutIdView { place, computer });
                }
                if parts.last().is_none_or(|part| part.len() >= BATCH_SIZE) {
                    parts.push(Vec::new());
                }
                if let Some(part) = parts.last_mut() {
                    part.push(item);
                }
            }
            Err(why) => view.refused.push(RefusedView { place, computer, protector_id, why }),
        }
    }
    let (all, mut done) = (parts.iter().map(Vec::len).sum(), 0);
    let parts = stream::iter(parts).map(|part| send_batch(&client, part, dry_run));
    let mut parts = parts.buffer_unordered(IN_FLIGHT);
    while let Some(sent) = parts.try_next().await? {
        context.printer.progress_bar((done, done + sent.len()), all, "keys");
        done += sent.len();
        sent.into_iter().for_each(|sent| view.count(sent));
    }
    Ok(())
}

impl ImportView {
    fn count(&mut self, sent: SentKey) {
        let SentKey { location: place, computer, protector, outcome } = sent;
        match outcome {
            ImportOutcome::Taken => {
                self.taken += 1;
                if let Some(all) = &mut self.missing {
                    all.push(MissingView { computer, protector_id: protector });
                }
            }
            ImportOutcome::Known => self.known += 1,
            ImportOutcome::Different | ImportOutcome::Unspecified => {
                self.refused.push(RefusedView {
                    place,
                    computer,
                    protector_id: Some(protector),
                    why: "differs from the key already imported with this id, which is kept. If this one is right, `holdfast key escrow` adds it".to_owned(),
                });
            }
        }
    }
}

/// A key that was sent in an import request, and the outcome that the server reported for it.
struct SentKey {
    location: String,
    computer: String,
    protector: ProtectorId,
    outcome: ImportOutcome,
}

/// A key from an import source that is ready to be sent to the servers.
struct PendingKey {
    location: String,
    key: NewImport,
    /// The key's assumed position, from 1, among its computer's keys without an id; 0 if it has an
    /// id.
    number: u32,
}

impl PendingKey {
    fn new(found: FoundKey, notes: &mut Vec<String>) -> Result<Self, String> {
        let host_name = qualified_name(&found.computer);
        let number = u32::from(found.protector.is_none());
        if number > 0 && host_name.is_empty() {
            return Err("has neither an id nor a computer: no search could find it".to_owned());
        }
        let protector = found.protector.unwrap_or_else(|| derive_key_id(&host_name, number));
        // A key without a known computer gets a device of its own.
        let known_as = if host_name.is_empty() { protector.to_string() } else { host_name.clone() };
        let place = found.location.to_string();
        let fits = |package: &Zeroizing<Vec<u8>>| (1..=MAX_PACKAGE_BYTES).contains(&package.len());
        let package = found.package.filter(|package| {
            if !fits(package) {
                notes.push(format!("{place}: the key package is empty or too large, and left out"));
            }
            fits(package)
        });
        let key = NewImport {
            device: found.computer.device.unwrap_or_else(|| DeviceId::of_name(&known_as)),
            protector,
            host_name: Text::name("its computer", host_name).map_err(|error| error.to_string())?,
            volume_kind: found.volume_kind,
            key: found.key,
            package,
            created: found.created.unwrap_or_default(),
            disclosed: found.disclosed,
        };
        Ok(Self { location: place, key, number })
    }
}

/// Derives an id for a key that has none, from its computer's name and a number. The domain is left
/// out, because a later import may or may not know it.
fn derive_key_id(host_name: &str, number: u32) -> ProtectorId {
    let name = host_name.split_once('.').map_or(host_name, |(name, _)| name);
    ProtectorId::new(DeviceId::of_name(&format!("{name}/{number}")).uuid())
}

/// Sends a batch of keys for import and returns their outcomes. A key without an id gets the first
/// derived id of its computer that does not already hold a different key.
async fn send_batch(
    client: &Client,
    mut part: Vec<PendingKey>,
    dry_run: bool,
) -> Result<Vec<SentKey>, CliError> {
    let mut sent = Vec::with_capacity(part.len());
    while !part.is_empty() {
        let mut keys = Vec::with_capacity(part.len());
        let about: Vec<_> = part
            .drain(..)
            .map(|PendingKey { location: place, key, number }| {
                keys.push(key);
                (place, number)
            })
            .collect();
        let keys = Arc::new(keys);
        let outcomes = client.import(Arc::clone(&keys), dry_run).await?;
        let keys = Arc::into_inner(keys).ok_or_else(|| {
            CliError::failed("the outcome of some keys is unknown: run the import again")
        })?;
        for (((place, number), mut key), outcome) in about.into_iter().zip(keys).zip(outcomes) {
            if outcome == ImportOutcome::Different && (1..MAX_KEYS_WITHOUT_ID).contains(&number) {
                let number = number + 1;
                key.protector = derive_key_id(key.host_name.as_str(), number);
                part.push(PendingKey { location: place, key, number });
            } else {
                let (computer, protector) = (key.host_name.to_string(), key.protector);
                sent.push(SentKey { location: place, computer, protector, outcome });
            }
        }
    }
    Ok(sent)
}

/// Returns the computer's host name as agents report it, with the domain appended.
fn qualified_name(computer: &Computer) -> String {
    match computer.domain.as_str() {
        _ if computer.name.is_empty() => String::new(),
        "" => computer.name.clone(),
        domain => format!("{}.{domain}", computer.name),
    }
}
