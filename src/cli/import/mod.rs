//! `holdfast import`: imports recovery keys from other systems.

pub(crate) mod send;
pub(crate) mod sources;

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_client::ImportOutcome;
use holdfast_client::console::{CliError, CommandResult, Exit, Show, TextOutput};
use holdfast_core::domain::ProtectorId;
use holdfast_import::{Computer, FoundKey, ImportResult, IncompleteSource, SourceLocation};
use serde::Serialize;

use crate::Context;
use send::{BATCH_SIZE, PendingKey, SentKey, send_batch};
use sources::Sources;

/// Number of concurrent import requests.
const IN_FLIGHT: usize = 4;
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
    /// Keys that a source lists without their secret.
    withheld: Vec<NamedKeyView>,
    /// Keys that are imported although they or their computers were deleted in the source.
    deleted: Vec<NamedKeyView>,
    /// Keys that the sources have below several computers.
    shared: Vec<SharedView>,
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
struct NamedKeyView {
    place: String,
    computer: String,
    protector_id: Option<ProtectorId>,
}

impl NamedKeyView {
    fn new(place: &SourceLocation, computer: &Computer, id: Option<ProtectorId>) -> Self {
        Self { place: place.to_string(), computer: computer.qualified_name(), protector_id: id }
    }

    fn description(&self) -> String {
        let id = self.protector_id.map(|id| format!(" {id}")).unwrap_or_default();
        let of = if self.computer.is_empty() { "" } else { " of " };
        format!("{}: the key{id}{of}{}", self.place, self.computer)
    }
}

#[derive(Debug, Serialize)]
struct SharedView {
    #[serde(flatten)]
    key: NamedKeyView,
    /// The other computer, under which the key is imported.
    imported_under: String,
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
    /// Returns the lines about withheld, deleted and shared keys.
    fn exceptions(&self) -> [Vec<String>; 3] {
        let withheld = |key: &NamedKeyView| {
            format!("withheld: {} is listed without its password", key.description())
        };
        let deleted = |key: &NamedKeyView| {
            format!("deleted in the source: {} is imported all the same", key.description())
        };
        let shared = |SharedView { key, imported_under }: &SharedView| {
            format!(
                "below two computers: {} is also a key of {imported_under}, and is imported only under that name",
                key.description()
            )
        };
        [
            self.withheld.iter().map(withheld).collect(),
            self.deleted.iter().map(deleted).collect(),
            self.shared.iter().map(shared).collect(),
        ]
    }

    /// Records the keys that the sources withhold, have deleted, or have below several computers.
    fn add_exceptions(&mut self, imported: &ImportResult) {
        for (id, key) in &imported.listed {
            self.withheld.push(NamedKeyView::new(&key.location, &key.computer, Some(*id)));
        }
        for key in imported.keys.iter().filter(|key| key.deleted) {
            self.deleted.push(NamedKeyView::new(&key.location, &key.computer, key.protector));
        }
        for shared in &imported.shared {
            let key = NamedKeyView::new(&shared.location, &shared.other, shared.protector);
            self.shared.push(SharedView { key, imported_under: shared.kept.qualified_name() });
        }
    }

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
            ("withheld", self.withheld.len().to_string()),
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
        let [withheld, deleted, shared] = self.exceptions();
        for lines in [
            refused.collect(),
            self.causes(),
            withheld,
            deleted,
            shared,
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
    let without_key = holdfast_import::computers_without_key(&imported).into_iter();
    let without_key = without_key.map(Computer::qualified_name).collect();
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
        missing: args.compare.then(Vec::new),
        ..ImportView::default()
    };
    view.add_exceptions(&imported);
    view.notes = imported.notes;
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
