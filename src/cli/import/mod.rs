//! `holdfast import`: recovery keys out of other systems.

mod sources;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_client::console::Done;
use holdfast_client::console::{CliError, Exit, Sheet, Show};
use holdfast_client::{Client, ImportOutcome, NewImport};
use holdfast_core::domain::{DeviceId, ProtectorId, Text, limits};
use holdfast_import::{Computer, Found, Shortfall};
use serde::Serialize;
use zeroize::Zeroizing;

use crate::Context;
use sources::Sources;

/// Requests on their way.
const IN_FLIGHT: usize = 4;
/// Keys in each. A server takes its time with them while agents write, and all have to be answered before their deadline.
const PART: usize = limits::IMPORTED_KEYS / 4;
/// Largest key package that is taken, in bytes: sealed it has to fit its limit.
const PACKAGE_BYTES: usize = 60 * 1024;
/// Most keys without an id that one computer may have.
const COMPUTER_KEYS: u32 = 1000;
/// Lines of a list that a person sees; JSON has them all.
const SHOWN: usize = 20;

/// Where from, and what to do.
#[derive(Debug, clap::Args)]
pub struct ImportArgs {
    #[command(flatten)]
    sources: Sources,
    /// Import them. Without this it is only said what would become of them
    #[arg(long)]
    yes: bool,
    /// List the keys that the files have and the servers don't; exit code 6 if there are any, and otherwise 7 if a key is refused. An incomplete source always gives 7
    #[arg(long, conflicts_with = "yes")]
    compare: bool,
}

/// What became of the keys of all sources.
#[derive(Debug, Default, Serialize)]
struct ImportView {
    /// Whether nothing was changed.
    dry_run: bool,
    /// Keys that were read, each once.
    keys: usize,
    computers: usize,
    taken: usize,
    known: usize,
    repaired: Vec<RepairedView>,
    refused: Vec<RefusedView>,
    /// Keys whose source has no id: they are found by their computer only.
    without_id: Vec<WithoutIdView>,
    /// Computers without any key in the sources.
    without_key: Vec<String>,
    /// Signs that a source has more than it gave.
    short: Vec<ShortView>,
    notes: Vec<String>,
    /// Keys that the servers don't have; only to compare.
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
    /// How many keys were refused for each cause, the most frequent first; nothing where each refusal is shown.
    fn causes(&self) -> Vec<String> {
        if self.refused.len() <= SHOWN {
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
    fn sheet(&self) -> Sheet {
        let taken = if self.dry_run { "new" } else { "imported" };
        let mut sheet = Sheet::new().facts([
            ("keys read", self.keys.to_string()),
            (taken, self.taken.to_string()),
            ("there already", self.known.to_string()),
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
            missing.map(|key| format!("not here: key {} of {}", key.protector_id, key.computer));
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
            for line in lines.iter().take(SHOWN) {
                sheet = sheet.line(line);
            }
            if let Some(more) = lines.len().checked_sub(SHOWN).filter(|more| *more > 0) {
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

pub async fn run(context: &Context, args: ImportArgs) -> Done {
    let mut harvest = args.sources.read(context.printer).await?;
    holdfast_import::merge(&mut harvest);
    let dry_run = !args.yes;
    let without_key = holdfast_import::without_key(&harvest).into_iter().map(named).collect();
    let repaired = harvest.keys.iter().filter_map(|found| {
        let what = found.repaired?;
        let (place, computer) = (found.place.to_string(), found.computer.name.clone());
        Some(RepairedView { place, computer, protector_id: found.protector, what })
    });
    let mut view = ImportView {
        dry_run,
        keys: harvest.keys.len(),
        computers: harvest.computers.len(),
        repaired: repaired.collect(),
        without_key,
        notes: harvest.notes,
        missing: args.compare.then(Vec::new),
        ..ImportView::default()
    };
    view.refused.extend(harvest.refused.into_iter().map(|refused| RefusedView {
        place: refused.place.to_string(),
        computer: refused.computer,
        protector_id: refused.protector,
        why: refused.why,
    }));
    view.short.extend(harvest.short.into_iter().map(|Shortfall { source, what, wanted }| {
        ShortView { source: source.to_string(), what, wanted }
    }));
    send(context, harvest.keys, dry_run, &mut view).await?;
    context.printer.print(&view)?;
    Ok(match &view.missing {
        _ if !view.short.is_empty() => Exit::Partial,
        Some(missing) if !missing.is_empty() => Exit::Conflict,
        _ if !view.refused.is_empty() => Exit::Partial,
        _ => Exit::Ok,
    })
}

/// Sends all keys, and counts what becomes of them.
async fn send(
    context: &Context,
    keys: Vec<Found>,
    dry_run: bool,
    view: &mut ImportView,
) -> Result<(), CliError> {
    let client = context.connection.client()?;
    let mut parts = vec![Vec::new()];
    for found in keys {
        let (place, computer) = (found.place.to_string(), found.computer.name.clone());
        let protector_id = found.protector;
        match Item::new(found, &mut view.notes) {
            Ok(item) => {
                if protector_id.is_none() {
                    view.without_id.push(WithoutIdView { place, computer });
                }
                if parts.last().is_none_or(|part| part.len() >= PART) {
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
    let parts = stream::iter(parts).map(|part| send_part(&client, part, dry_run));
    let mut parts = parts.buffer_unordered(IN_FLIGHT);
    while let Some(sent) = parts.try_next().await? {
        context.printer.bar((done, done + sent.len()), all, "keys");
        done += sent.len();
        sent.into_iter().for_each(|sent| view.count(sent));
    }
    Ok(())
}

impl ImportView {
    fn count(&mut self, sent: Sent) {
        let Sent { place, computer, protector, outcome } = sent;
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
                    why: "is another one than was imported by this id before, and that stays. If this one is right, `holdfast key escrow` adds it".to_owned(),
                });
            }
        }
    }
}

/// A key that was sent.
struct Sent {
    place: String,
    computer: String,
    protector: ProtectorId,
    outcome: ImportOutcome,
}

/// A key to be sent.
struct Item {
    place: String,
    key: NewImport,
    /// Which of its computer's keys without an id it is taken for, from 1; 0 if it has an id.
    number: u32,
}

impl Item {
    fn new(found: Found, notes: &mut Vec<String>) -> Result<Self, String> {
        let host_name = named(&found.computer);
        let number = u32::from(found.protector.is_none());
        if number > 0 && host_name.is_empty() {
            return Err("has neither an id nor a computer: nobody would find it".to_owned());
        }
        let protector = found.protector.unwrap_or_else(|| made_up(&host_name, number));
        // Nobody knows whose it is: then it is alone.
        let known_as = if host_name.is_empty() { protector.to_string() } else { host_name.clone() };
        let place = found.place.to_string();
        let fits = |package: &Zeroizing<Vec<u8>>| (1..=PACKAGE_BYTES).contains(&package.len());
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
        Ok(Self { place, key, number })
    }
}

/// The id of a key whose source has none: it follows from its computer, and a number. Not from the domain, which the next import may know or not.
fn made_up(host_name: &str, number: u32) -> ProtectorId {
    let name = host_name.split_once('.').map_or(host_name, |(name, _)| name);
    ProtectorId::new(DeviceId::of_name(&format!("{name}/{number}")).uuid())
}

/// Sends keys. One without an id is the first of its computer that is not another one there.
async fn send_part(
    client: &Client,
    mut part: Vec<Item>,
    dry_run: bool,
) -> Result<Vec<Sent>, CliError> {
    let mut sent = Vec::with_capacity(part.len());
    while !part.is_empty() {
        let mut keys = Vec::with_capacity(part.len());
        let about: Vec<_> = part
            .drain(..)
            .map(|Item { place, key, number }| {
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
            if outcome == ImportOutcome::Different && (1..COMPUTER_KEYS).contains(&number) {
                let number = number + 1;
                key.protector = made_up(key.host_name.as_str(), number);
                part.push(Item { place, key, number });
            } else {
                let (computer, protector) = (key.host_name.to_string(), key.protector);
                sent.push(Sent { place, computer, protector, outcome });
            }
        }
    }
    Ok(sent)
}

/// A computer as agents name theirs: with the domain behind the name.
fn named(computer: &Computer) -> String {
    match computer.domain.as_str() {
        _ if computer.name.is_empty() => String::new(),
        "" => computer.name.clone(),
        domain => format!("{}.{domain}", computer.name),
    }
}
