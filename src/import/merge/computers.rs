//! Resolves the names under which the sources know a computer.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::found::Computer;
use crate::spill::{Records, SpillError, SpillList};

/// Replaces each record's computer that has an alias. The result has the order of `records`.
pub(super) fn apply_aliases<T: Serialize + DeserializeOwned>(
    records: SpillList<T>,
    aliases: &SpillList<(Computer, Computer)>,
    computer_of: fn(&T) -> Computer,
    rename: fn(&mut T, Computer),
) -> Result<SpillList<T>, SpillError> {
    if aliases.is_empty() || records.is_empty() {
        return Ok(records);
    }

    // To look up the aliases in one pass, sort the records' computers like the aliases. Then sort
    // the replacements back into the order of the records, and apply them.
    let mut wanted =
        SpillList::<(Computer, u64)>::sorted(|(computer, _), key| computer.add_to_sort_key(key));
    for (position, record) in (0..).zip(records.iter()) {
        wanted.push((computer_of(&record?), position));
    }

    let mut replacements =
        SpillList::<(u64, Computer)>::sorted(|(position, _), key| _ = key.number(*position));
    let mut aliases = aliases.iter();
    let mut last_alias = None;
    for wanted in wanted.iter() {
        let (computer, position) = wanted?;
        // If an alias is defined several times, the last definition applies.
        while let Some(alias) = aliases.next_if(|(alias, _)| *alias <= computer)? {
            last_alias = Some(alias);
        }
        if let Some((_, target)) = last_alias.as_ref().filter(|(alias, _)| *alias == computer) {
            replacements.push((position, target.clone()));
        }
    }
    drop(wanted);

    let mut replacements = replacements.iter();
    let mut renamed = records.empty_like();
    for (position, record) in (0..).zip(records.iter()) {
        let mut record = record?;
        if let Some((_, target)) =
            replacements.next_if(|(replaced_position, _)| *replaced_position == position)?
        {
            rename(&mut record, target);
        }
        renamed.push(record);
    }

    Ok(renamed)
}

/// The computers that have one host name, apart from its case.
///
/// Sources write the same domain as `CORP` or `corp.example`, or omit it. Without a normalised
/// domain, one computer would become several devices, and the help desk would have to choose
/// between them.
#[derive(Default)]
pub(super) struct SameName {
    /// The host name in lower case.
    pub(super) name: String,
    /// The computers with normalised domains.
    pub(super) computers: BTreeSet<Computer>,
    /// The DNS domains of the computers, by their first label in lower case.
    domains: BTreeMap<String, String>,
    /// A computer with this name that has a domain; `None` if there is none, or if the name occurs
    /// in several domains.
    only: Option<Computer>,
    /// The [`Computer::identifiers`] of the only machine in each domain, by the domain in lower
    /// case; `None` if the domain has several machines with this name.
    identifiers: BTreeMap<String, Option<[String; 3]>>,
}

impl SameName {
    /// Reads the computers with the next name from a list that is sorted by
    /// [`Computer::add_name_to_sort_key`].
    pub(super) fn read(list: &mut Records<'_, Computer>) -> Result<Option<Self>, SpillError> {
        let Some(first) = list.next().transpose()? else { return Ok(None) };
        let mut group = Self { name: first.name.to_lowercase(), ..Self::default() };
        group.computers.insert(first);
        while let Some(next) = list.next_if(|next| next.name.to_lowercase() == group.name)? {
            group.computers.insert(next);
        }

        // Normalise in three stages, each of which needs the result of the one before: expand short
        // domains, fill in missing domains, and fill in missing identifiers. A single computer has
        // no other record to be completed from.
        if group.computers.len() > 1 {
            group.domains = group
                .computers
                .iter()
                .filter(|computer| computer.domain.contains('.'))
                .map(|computer| (first_label(&computer.domain), computer.domain.clone()))
                .collect();
            group.normalise_all();

            group.only = group.computer_of_only_domain().cloned();
            group.normalise_all();

            group.collect_identifiers();
            group.normalise_all();
        }

        Ok(Some(group))
    }

    /// Returns the first computer that has a domain, unless another one has a different domain.
    fn computer_of_only_domain(&self) -> Option<&Computer> {
        let mut with_domain = self.computers.iter().filter(|computer| !computer.domain.is_empty());
        let first = with_domain.next()?;
        let is_only_domain =
            with_domain.all(|computer| computer.domain.eq_ignore_ascii_case(&first.domain));
        is_only_domain.then_some(first)
    }

    /// Combines the identifiers of each domain's computers, unless they contradict each other.
    fn collect_identifiers(&mut self) {
        for computer in &self.computers {
            let machine = self
                .identifiers
                .entry(computer.domain.to_lowercase())
                .or_insert_with(|| Some(Default::default()));

            // A contradiction shows that the domain has several machines with this name. The entry
            // then becomes `None`, and stays so.
            machine.take_if(|values| identifiers_differ(values.each_ref(), computer.identifiers()));
            for (slot, value) in machine.iter_mut().flatten().zip(computer.identifiers()) {
                if slot.is_empty() {
                    slot.clone_from(value);
                }
            }
        }
    }

    fn normalise_all(&mut self) {
        for mut computer in std::mem::take(&mut self.computers) {
            self.normalise(&mut computer);
            self.computers.insert(computer);
        }
    }

    /// Returns true if the sources have several machines with this name in one domain.
    pub(super) fn has_several_machines(&self) -> bool {
        self.identifiers.values().any(Option::is_none)
    }

    /// Completes the domain, the serial number and the source's ids of a computer with this name.
    pub(super) fn normalise(&self, computer: &mut Computer) {
        if !computer.domain.contains('.')
            && let Some(domain) = self.domains.get(&first_label(&computer.domain))
        {
            computer.domain.clone_from(domain);
        }

        if computer.domain.is_empty()
            && let Some(only) = &self.only
        {
            computer.name.clone_from(&only.name);
            computer.domain.clone_from(&only.domain);
        }

        if let Some(Some(only)) = self.identifiers.get(&computer.domain.to_lowercase()) {
            let Computer { serial_number, source_guid, source_id, .. } = computer;
            for (value, only) in [serial_number, source_guid, source_id].into_iter().zip(only) {
                if value.is_empty() {
                    value.clone_from(only);
                }
            }
        }
    }
}

/// Returns true if two sets of [`Computer::identifiers`] disagree in a value that both have.
pub(super) fn identifiers_differ(first: [&String; 3], second: [&String; 3]) -> bool {
    first
        .into_iter()
        .zip(second)
        .any(|(first, second)| !first.is_empty() && !second.is_empty() && first != second)
}

fn first_label(domain: &str) -> String {
    domain.split_once('.').map_or(domain, |(label, _)| label).to_lowercase()
}
