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

/// The line number of an entry of which no line has been read yet.
const NO_LINE: u64 = 0;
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
        let Some(line) = text::read_line(text).map_err(|error| input.unreadable(error))? else {
            break;
        };
        match line.strip_prefix(b" ") {
            Some(rest) if !whole.is_empty() => whole.extend_from_slice(rest),
            _ => {
                ldif.add_line(begin, &whole, results)?;
                whole = line;
                begin = number;
            }
        }

        if whole.len().saturating_add(ldif.bytes) >= MAX_RECORD_BYTES {
            let problem = format!("the entry at line {begin} is longer than 1 MiB");
            return Err(input.unreadable(io::Error::other(problem)));
        }
    }

    ldif.add_line(begin, &whole, results)?;
    Ok(ldif.finish(results)?)
}

struct LdifParser {
    source: Arc<str>,
    skipped: SkippedLines,
    directory: DirectoryImporter,
    entry: Entry,
    /// The entries before `entry` in a listing that has neither `dn:` nor empty lines, such as that
    /// of `dsquery * -l`. They are held back, because only the listing's last entry shows whether
    /// it was split in the right places.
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
            entry: empty_entry(source),
            unseparated: SpillList::default(),
            bytes: 0,
            is_password_external: false,
            skipped_packages: 0,
            is_complete: false,
            has_more: false,
        }
    }

    fn add_line(
        &mut self,
        number: u64,
        line: &[u8],
        results: &mut ImportResult,
    ) -> Result<(), SpillError> {
        if line.trim_ascii().is_empty() {
            return self.end_entry(results);
        }
        if let Some(url) = line.strip_prefix(b"ref:").or_else(|| line.strip_prefix(b"# ref")) {
            self.note_referral(&String::from_utf8_lossy(url), results);
            return Ok(());
        }

        // With -L, ldapsearch writes everything that is not LDIF as comments. Remove the comment
        // marker from the paging state, which shows whether pages are missing.

        // The slice is never too short, because the line starts with the marker.
        let line =
            if line.starts_with(b"# pagedresults") { line.get(2..).unwrap_or(line) } else { line };
        if line.starts_with(b"#") {
            return Ok(());
        }

        let Some(colon) = find_end_of_name(line) else {
            self.skipped.add(number);
            return Ok(());
        };
        let (name, value) = line.split_at(colon);

        // AdFind prefixes attributes with ">" and Ldp with a tab. Neither writes base64.
        let is_listing = matches!(name, [b'>' | b'\t', ..]);
        let value = match value.trim_ascii_end().strip_suffix(b";") {
            Some(without_semicolon) if is_listing => without_semicolon,
            Some(_) | None => value,
        };
        let name_with_options =
            String::from_utf8_lossy(name).trim_matches(['>', ' ', '\t']).to_ascii_lowercase();

        let name =
            name_with_options.split_once(';').map_or(name_with_options.as_str(), |(name, _)| name);

        let (is_file, value) = match value {
            [b':', b':', value @ ..] => (false, self.decode(name, value, number, results)),
            [b':', b'<', ..] => (true, Vec::new()),
            [_, value @ ..] => (false, value.trim_ascii().to_vec()),
            [] => (false, Vec::new()),
        };
        let value = Zeroizing::new(value);
        let value_as_text = || String::from_utf8_lossy(&value).into_owned();

        match name {
            "dn" => {
                // `dn:` also ends the previous entry, because output that was filtered by grep has
                // no empty lines between entries.
                self.end_entry(results)?;
                self.entry.dn = value_as_text();
            }
            "result" if self.entry.dn.is_empty() => {
                self.note_search_result(&value_as_text(), results)
            }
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

        if self.entry.location.line == NO_LINE {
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
    fn note_referral(&self, url: &str, results: &mut ImportResult) {
        let Some(domain) = other_domain(url.trim()) else { return };

        let source = &self.source;
        let domain = displayable(&domain);
        let note = format!("{source} has no keys of {domain}: ask a domain controller there too");
        results.note_once(&note, &note);
    }

    /// Handles the `result:` line that ends an LDAP response in an LDIF file, reporting the source
    /// as incomplete if the search failed. The file may continue, because each page has such a
    /// line.
    fn note_search_result(&mut self, result: &str, results: &mut ImportResult) {
        self.is_complete = result.split(' ').next() == Some("0");
        if !self.is_complete {
            // These are LDAP's result codes for an exceeded time, size and administrative limit.
            let is_limit = ["3 ", "4 ", "11 "].iter().any(|code| result.starts_with(code));
            let remedy =
                if is_limit { PAGED_SEARCH_REMEDY } else { "a search that ends without an error" };
            results.incomplete.push(IncompleteSource {
                source: Arc::clone(&self.source),
                symptom: format!("the server ended the search early: {}", displayable(result)),
                remedy: remedy.to_owned(),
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
            let finished_entry = mem::replace(&mut self.entry, empty_entry(&self.source));
            self.unseparated.push(finished_entry);
            self.bytes = 0;
        }
    }

    /// Imports the LDIF entry that was just parsed, and starts a new one.
    fn end_entry(&mut self, results: &mut ImportResult) -> Result<(), SpillError> {
        let mut entry = mem::replace(&mut self.entry, empty_entry(&self.source));
        self.bytes = 0;

        let earlier = mem::take(&mut self.unseparated);
        if is_split_certain(&earlier, &entry)? {
            for entry in earlier.iter() {
                self.directory.add_entry(entry?, results);
            }
        } else {
            // The boundaries between the entries are uncertain, so join them into one entry. The
            // importer refuses that entry if it has several keys or ids.
            entry = join(&earlier, entry, results)?;
        }

        if self.is_password_external {
            self.is_password_external = false;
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

/// Returns the index of the colon after an attribute's name; `None` for any other line.
fn find_end_of_name(line: &[u8]) -> Option<usize> {
    let colon = line.iter().position(|byte| *byte == b':')?;
    let is_one_word = !line.get(..colon)?.trim_ascii().contains(&b' ');
    is_one_word.then_some(colon)
}

/// Returns true if a listing without separators was certainly split at the boundaries of its
/// entries. It is split wherever its first attribute repeats. That is wrong if the entries really
/// begin with another attribute, which the first entry lacks: each value of that attribute then
/// ends up in the entry before its own. The last entry would lack the attribute in that case, so
/// all entries are compared with the last.
fn is_split_certain(earlier: &SpillList<Entry>, last: &Entry) -> Result<bool, SpillError> {
    for entry in earlier.iter() {
        if !fits_last_entry(&entry?, last) {
            return Ok(false);
        }
    }

    Ok(earlier.is_empty() || fits_last_entry(last, last))
}

/// Returns true if `last` has every attribute of `entry`, and `entry` repeats no attribute except
/// `objectClass`.
fn fits_last_entry(entry: &Entry, last: &Entry) -> bool {
    let mut seen_names = BTreeSet::new();
    for (name, _) in &entry.attributes {
        let is_repeated = !seen_names.insert(name);
        if last.value(name).is_none() || (is_repeated && name != "objectclass") {
            return false;
        }
    }

    true
}

/// Joins the entries of a listing that cannot be split with certainty. At most two values of each
/// attribute are kept, which is enough to show that the attribute is ambiguous.
fn join(
    earlier: &SpillList<Entry>,
    last: Entry,
    results: &mut ImportResult,
) -> Result<Entry, SpillError> {
    let mut whole = empty_entry(&last.location.source);
    let mut location = None;
    for part in earlier.iter().chain([Ok(last)]) {
        let part = part?;
        location.get_or_insert(part.location);
        whole.dn = part.dn;

        for (name, value) in part.attributes {
            let mut values = whole.attributes.iter().filter(|(other, _)| *other == name);
            let is_kept = match name.as_str() {
                "objectclass" => values.all(|(_, other)| *other != value),
                _ => values.count() < 2,
            };
            if is_kept {
                whole.attributes.push((name, value));
            } else if name == PASSWORD && whole.value(PASSWORD).is_some_and(|key| !key.is_empty()) {
                // The joined entry will be refused, so mark this dropped key as handled to keep it
                // from also being reported as unread.
                results.handled.add(str::from_utf8(&value).unwrap_or_default());
            }
        }
    }

    Ok(Entry { location: location.unwrap_or(whole.location), ..whole })
}

fn empty_entry(source: &Arc<str>) -> Entry {
    let location = SourceLocation::of_line(source, NO_LINE);
    Entry { location, dn: String::new(), attributes: Vec::new() }
}
