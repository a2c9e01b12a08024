//! Reader for LDIF (RFC 2849, with the additions of ldapsearch, ldbsearch, ldifde and ldap3), and
//! for the listings of AdFind, dsquery, Ldp and PowerShell.

use std::collections::BTreeSet;
use std::io::{self, BufRead};
use std::mem;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use zeroize::Zeroizing;

use super::console::SkippedLines;
use super::directory::{ATTRIBUTES, DirectoryImporter, PASSWORD};
use super::names::{ParsedDn, displayable, other_domain};
use super::spill::{SpillError, SpillList};
use super::text::{self, Input, MAX_RECORD_BYTES};
use super::{Entry, ImportResult, IncompleteSource, ReadError, RefusedKey, SourceLocation};

const PAGED_SEARCH_REMEDY: &str = "a paged search (ldapsearch -E pr=1000/noprompt)";

/// Reads all entries of an LDIF file or similar directory listing into the import result.
pub(super) fn read(
    input: &Input<'_>,
    text: &mut impl BufRead,
    results: &mut ImportResult,
) -> Result<(), ReadError> {
    let mut ldif = LdifParser::new(input);

    // The current line joined with its continuation lines, and the number of its first line.
    let mut whole = Zeroizing::new(Vec::new());
    let mut begin = 0;
    for number in input.offset + 1.. {
        let Some(line) = text::line(text).map_err(|error| input.unreadable(error))? else { break };
        match line.strip_prefix(b" ") {
            Some(rest) if !whole.is_empty() => whole.extend_from_slice(rest),
            _ => {
                ldif.line(begin, &whole, results)?;
                whole = line;
                begin = number;
            }
        }

        if whole.len().saturating_add(ldif.bytes) >= MAX_RECORD_BYTES {
            let problem = format!("the entry at line {begin} is longer than 1 MiB");
            return Err(input.unreadable(io::Error::other(problem)));
        }
    }

    ldif.line(begin, &whole, results)?;
    Ok(ldif.finish(results)?)
}

struct LdifParser {
    source: Arc<str>,
    skipped: SkippedLines,
    directory: DirectoryImporter,
    entry: Entry,
    /// The entries before `entry` in a listing that has neither `dn:` nor empty lines, such as that
    /// of `dsquery * -l`. Only its end shows whether it was split in the right places.
    unseparated: SpillList<Entry>,
    /// Size of the LDIF entry being parsed so far, in bytes.
    bytes: usize,
    /// True if the current LDIF entry's recovery password is stored in a separate file.
    is_password_external: bool,
    /// Number of key packages that were skipped because they are in separate files or in AdFind's
    /// format.
    skipped_packages: u64,
    /// True if the last LDAP search result in the LDIF file reported success.
    is_complete: bool,
    /// True if the last page of search results in the LDIF file indicates that more pages follow.
    has_more: bool,
}

impl LdifParser {
    fn new(input: &Input<'_>) -> Self {
        let source = &input.source;
        Self {
            skipped: input.skipped.clone(),
            source: Arc::clone(source),
            directory: DirectoryImporter::new(Arc::clone(source)),
            entry: entry(source),
            unseparated: SpillList::default(),
            bytes: 0,
            is_password_external: false,
            skipped_packages: 0,
            is_complete: false,
            has_more: false,
        }
    }

    fn line(
        &mut self,
        number: u64,
        line: &[u8],
        results: &mut ImportResult,
    ) -> Result<(), SpillError> {
        if line.trim_ascii().is_empty() {
            return self.end_entry(results);
        }
        if let Some(url) = line.strip_prefix(b"ref:").or_else(|| line.strip_prefix(b"# ref")) {
            self.referral(&String::from_utf8_lossy(url), results);
            return Ok(());
        }

        // With -L, ldapsearch writes everything that is not LDIF as comments.
        let line =
            line.strip_prefix(b"# pagedresults").map_or(line, |_| line.get(2..).unwrap_or(line));
        if line.starts_with(b"#") {
            return Ok(());
        }

        let is_name =
            |colon: &usize| !line.get(..*colon).unwrap_or_default().trim_ascii().contains(&b' ');
        let Some(colon) = line.iter().position(|byte| *byte == b':').filter(is_name) else {
            self.skipped.add(number);
            return Ok(());
        };
        let (name, value) = line.split_at(colon);

        // AdFind prefixes attributes with ">" and Ldp with a tab. Neither writes base64.
        let is_listing = matches!(name, [b'>' | b'\t', ..]);
        let value =
            value.trim_ascii_end().strip_suffix(b";").filter(|_| is_listing).unwrap_or(value);
        let name =
            String::from_utf8_lossy(name).trim_matches(['>', ' ', '\t']).to_ascii_lowercase();
        let name = name.split(';').next().unwrap_or_default();

        let (is_file, value) = match value {
            [b':', b':', value @ ..] => (false, self.decode(name, value, number, results)),
            [b':', b'<', ..] => (true, Vec::new()),
            [_, value @ ..] => (false, value.trim_ascii().to_vec()),
            [] => (false, Vec::new()),
        };
        let value = Zeroizing::new(value);
        let text = || String::from_utf8_lossy(&value).into_owned();

        match name {
            "dn" => {
                // Lines filtered by grep have no empty lines between entries.
                self.end_entry(results)?;
                self.entry.dn = text();
            }
            "result" if self.entry.dn.is_empty() => self.result(&text(), results),
            "pagedresults" => self.has_more = !value.ends_with(b"cookie="),
            "msfve-recoverypassword" if is_file => self.is_password_external = true,
            "msfve-keypackage" if is_file || is_listing => {
                self.skipped_packages = self.skipped_packages.saturating_add(1)
            }
            name if !is_file && ATTRIBUTES.contains(&name) => {
                self.split_before(name);
                self.bytes = self.bytes.saturating_add(value.len()).saturating_add(name.len());
                self.entry.attributes.push((name.to_owned(), value));
            }
            _ => return Ok(()),
        }

        if self.entry.location.line == 0 {
            self.entry.location.line = number;
        }
        Ok(())
    }

    /// Decodes the base64 value of an attribute. An invalid value is reported, and counts as empty.
    fn decode(&self, name: &str, value: &[u8], line: u64, results: &mut ImportResult) -> Vec<u8> {
        let decoded = STANDARD.decode(value.trim_ascii());
        if decoded.is_err() && (name == "dn" || ATTRIBUTES.contains(&name)) {
            results.incomplete.push(IncompleteSource {
                source: Arc::clone(&self.source),
                symptom: format!("the value of {name} in line {line} is not valid base64"),
                remedy: "the file as it was exported".to_owned(),
            });
        }

        decoded.unwrap_or_default()
    }

    /// Handles an LDAP referral in an LDIF file by adding a note that another domain must be
    /// queried too, as the LDAP reader does.
    fn referral(&self, url: &str, results: &mut ImportResult) {
        let Some(domain) = other_domain(url.trim()) else { return };

        let source = &self.source;
        let domain = displayable(&domain);
        let note = format!("{source} has no keys of {domain}: ask a domain controller there too");
        results.note_once(&note, &note);
    }

    /// Handles the `result:` line that ends an LDAP response in an LDIF file, reporting the source
    /// as incomplete if the search failed. The file may continue, because each page has such a
    /// line.
    fn result(&mut self, result: &str, results: &mut ImportResult) {
        self.is_complete = result.split(' ').next() == Some("0");
        if !self.is_complete {
            let is_limit = ["3 ", "4 ", "11 "].iter().any(|code| result.starts_with(code));
            results.incomplete.push(IncompleteSource {
                source: Arc::clone(&self.source),
                symptom: format!("the server ended the search early: {}", displayable(result)),
                remedy: if is_limit {
                    PAGED_SEARCH_REMEDY
                } else {
                    "a search that ends without an error"
                }
                .to_owned(),
            });
        }
    }

    /// Starts a new entry if the current one has no `dn:` and `name` repeats its first attribute.
    fn split_before(&mut self, name: &str) {
        if let [(first, _), .., (last, _)] = self.entry.attributes.as_slice()
            && self.entry.dn.is_empty()
            && first == name
            && last != name
        {
            self.unseparated.push(mem::replace(&mut self.entry, entry(&self.source)));
            self.bytes = 0;
        }
    }

    /// Imports the LDIF entry that was just parsed, and starts a new one.
    fn end_entry(&mut self, results: &mut ImportResult) -> Result<(), SpillError> {
        let mut entry = mem::replace(&mut self.entry, entry(&self.source));
        self.bytes = 0;

        let earlier = mem::take(&mut self.unseparated);
        if is_split_certain(&earlier, &entry)? {
            for entry in earlier.iter() {
                self.directory.add_entry(entry?, results);
            }
        } else {
            // An entry with several keys or ids is refused.
            entry = join(&earlier, entry, results)?;
        }

        if mem::take(&mut self.is_password_external) {
            let ParsedDn { id, computer, .. } = ParsedDn::new(&entry.dn);
            let reason = "has its password in a separate file: export it without -t and -tt";
            let location = entry.location;
            let computer = computer.name;
            results.refused.push(RefusedKey {
                location,
                computer,
                protector: id,
                reason: reason.to_owned(),
            });
        } else if !entry.dn.is_empty()
            || entry.attributes.iter().any(|(name, _)| {
                ["distinguishedname", "msfve-recoverypassword", "msfve-recoveryguid"]
                    .contains(&&**name)
            })
        {
            self.directory.add_entry(entry, results);
        }

        Ok(())
    }

    fn finish(mut self, results: &mut ImportResult) -> Result<(), SpillError> {
        self.end_entry(results)?;

        if self.has_more {
            results.incomplete.push(IncompleteSource {
                source: Arc::clone(&self.source),
                symptom: "it ends after a page that isn't the last one".to_owned(),
                remedy: PAGED_SEARCH_REMEDY.to_owned(),
            });
        }

        if self.skipped_packages > 0 {
            results.notes.push(format!(
                "{}: {} key packages are skipped because the file does not contain them as base64 \
                 (ldapsearch: without -t).",
                self.source, self.skipped_packages
            ));
        }

        self.directory.finish(self.is_complete, results);
        Ok(())
    }
}

/// Returns true if no entry of a listing without separators can hold a line of its neighbour. An
/// attribute that really begins the entries, but is missing from the first, would have been added
/// to the entry before its own, and the last entry would lack it.
fn is_split_certain(earlier: &SpillList<Entry>, last: &Entry) -> Result<bool, SpillError> {
    let fits = |entry: &Entry| {
        let mut seen = BTreeSet::new();
        let mut names = entry.attributes.iter().map(|(name, _)| name);
        names.all(|name| last.value(name).is_some() && (seen.insert(name) || name == "objectclass"))
    };

    for entry in earlier.iter() {
        if !fits(&entry?) {
            return Ok(false);
        }
    }

    Ok(earlier.is_empty() || fits(last))
}

/// Joins the entries of a listing that cannot be split with certainty. Two values of an attribute
/// suffice to show that it is ambiguous, so the others are dropped.
fn join(
    earlier: &SpillList<Entry>,
    last: Entry,
    results: &mut ImportResult,
) -> Result<Entry, SpillError> {
    let mut joined = entry(&last.location.source);
    let mut location = None;
    for part in earlier.iter().chain([Ok(last)]) {
        let part = part?;
        location.get_or_insert(part.location);
        joined.dn = part.dn;

        for (name, value) in part.attributes {
            let mut values = joined.attributes.iter().filter(|(other, _)| *other == name);
            let is_kept = match name.as_str() {
                "objectclass" => values.all(|(_, other)| *other != value),
                _ => values.count() < 2,
            };
            if is_kept {
                joined.attributes.push((name, value));
            } else if name == PASSWORD && joined.value(PASSWORD).is_some_and(|key| !key.is_empty())
            {
                // The refusal of the entry covers this key too.
                results.handled.add(str::from_utf8(&value).unwrap_or_default());
            }
        }
    }

    Ok(Entry { location: location.unwrap_or(joined.location), ..joined })
}

fn entry(source: &Arc<str>) -> Entry {
    let location = SourceLocation::of_line(source, 0);
    Entry { location, dn: String::new(), attributes: Vec::new() }
}
