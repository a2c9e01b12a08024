//! LDIF as programs write it (RFC 2849, and what ldapsearch, ldbsearch, ldifde and ldap3 add), and the lists of AdFind and PowerShell.

use std::io::{self, BufRead};
use std::mem;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use zeroize::Zeroizing;

use super::directory::{ATTRIBUTES, Directory};
use super::names::{Named, other_domain, shown};
use super::text::{self, RECORD_BYTES};
use super::{Entry, Harvest, Place, Refused, Shortfall};

const PAGES: &str = "an answer in pages (ldapsearch -E pr=1000/noprompt)";

/// Reads all entries of a file.
pub(super) fn read(
    source: &Arc<str>,
    text: &mut impl BufRead,
    harvest: &mut Harvest,
) -> io::Result<()> {
    let mut ldif = Ldif::new(source);
    // A line with those that continue it, and the number of its first one.
    let (mut whole, mut begin) = (Zeroizing::new(Vec::new()), 0);
    for number in 1.. {
        let Some(line) = text::line(text)? else { break };
        match line.strip_prefix(b" ") {
            Some(rest) if !whole.is_empty() => whole.extend_from_slice(rest),
            _ => {
                ldif.line(begin, &whole, harvest);
                (whole, begin) = (line, number);
            }
        }
        if whole.len().saturating_add(ldif.bytes) >= RECORD_BYTES {
            return Err(io::Error::other(format!(
                "the entry at line {begin} is longer than 1 MiB"
            )));
        }
    }
    ldif.line(begin, &whole, harvest);
    ldif.finish(harvest);
    Ok(())
}

struct Ldif {
    source: Arc<str>,
    directory: Directory,
    entry: Entry,
    /// Bytes of the entry so far.
    bytes: usize,
    /// Whether the entry's password stands in a file of its own.
    is_elsewhere: bool,
    /// Key packages that do.
    packages: u64,
    /// Whether the last answer has ended without an error.
    is_complete: bool,
    /// Whether the last page says that there are more.
    has_more: bool,
}

impl Ldif {
    fn new(source: &Arc<str>) -> Self {
        Self {
            source: Arc::clone(source),
            directory: Directory::new(Arc::clone(source)),
            entry: entry(source),
            bytes: 0,
            is_elsewhere: false,
            packages: 0,
            is_complete: false,
            has_more: false,
        }
    }

    fn line(&mut self, number: u64, line: &[u8], harvest: &mut Harvest) {
        if line.trim_ascii().is_empty() {
            return self.end(harvest);
        }
        if let Some(url) = line.strip_prefix(b"ref:").or_else(|| line.strip_prefix(b"# ref")) {
            return self.referral(&String::from_utf8_lossy(url), harvest);
        }
        // With -L, ldapsearch writes what isn't LDIF as comments.
        let line =
            line.strip_prefix(b"# pagedresults").map_or(line, |_| line.get(2..).unwrap_or(line));
        let Some(colon) =
            line.iter().position(|byte| *byte == b':').filter(|_| !line.starts_with(b"#"))
        else {
            return;
        };
        let (name, value) = line.split_at(colon);
        // AdFind writes this in front of attributes, and bytes as it likes.
        let is_adfind = name.starts_with(b">");
        let name = String::from_utf8_lossy(name).trim_matches(['>', ' ']).to_ascii_lowercase();
        let name = name.split(';').next().unwrap_or_default();
        let (is_file, value) = match value {
            [b':', b':', value @ ..] => {
                let decoded = STANDARD.decode(value.trim_ascii());
                if decoded.is_err() && (name == "dn" || ATTRIBUTES.contains(&name)) {
                    harvest.short.push(Shortfall {
                        source: Arc::clone(&self.source),
                        what: format!("the value of {name} in line {number} is not valid base64"),
                        wanted: "the file as it was exported".to_owned(),
                    });
                }
                (false, decoded.unwrap_or_default())
            }
            [b':', b'<', ..] => (true, Vec::new()),
            [_, value @ ..] => (false, value.trim_ascii().to_vec()),
            [] => (false, Vec::new()),
        };
        let value = Zeroizing::new(value);
        let text = || String::from_utf8_lossy(&value).into_owned();
        match name {
            "dn" => {
                // Lines that grep has picked have no empty ones between them.
                self.end(harvest);
                self.entry.dn = text();
            }
            "result" if self.entry.dn.is_empty() => self.result(&text(), harvest),
            "pagedresults" => self.has_more = !value.ends_with(b"cookie="),
            "msfve-recoverypassword" if is_file => self.is_elsewhere = true,
            "msfve-keypackage" if is_file || is_adfind => {
                self.packages = self.packages.saturating_add(1)
            }
            name if !is_file && ATTRIBUTES.contains(&name) => {
                self.bytes = self.bytes.saturating_add(value.len()).saturating_add(name.len());
                self.entry.attributes.push((name.to_owned(), value));
            }
            _ => return,
        }
        if self.entry.place.line == 0 {
            self.entry.place.line = number;
        }
    }

    /// Notes that another domain has entries of its own, as the live reader does.
    fn referral(&self, url: &str, harvest: &mut Harvest) {
        let Some(domain) = other_domain(url.trim()) else { return };
        let (source, domain) = (&self.source, shown(&domain));
        let note = format!("{source} has no keys of {domain}: ask a domain controller there too");
        if !harvest.notes.contains(&note) {
            harvest.notes.push(note);
        }
    }

    /// An answer ends, though maybe not the file: each page has such an end.
    fn result(&mut self, result: &str, harvest: &mut Harvest) {
        self.is_complete = result.split(' ').next() == Some("0");
        if !self.is_complete {
            let is_limit = ["3 ", "4 ", "11 "].iter().any(|code| result.starts_with(code));
            harvest.short.push(Shortfall {
                source: Arc::clone(&self.source),
                what: format!("the server has ended the answer early: {}", shown(result)),
                wanted: if is_limit { PAGES } else { "an answer without an error" }.to_owned(),
            });
        }
    }

    /// An entry ends.
    fn end(&mut self, harvest: &mut Harvest) {
        let entry = mem::replace(&mut self.entry, entry(&self.source));
        self.bytes = 0;
        if mem::take(&mut self.is_elsewhere) {
            let Named { id, computer, .. } = Named::new(&entry.dn);
            let why = "its password stands in a file of its own: export it without -t and -tt";
            let (place, computer) = (entry.place, computer.name);
            harvest.refused.push(Refused { place, computer, protector: id, why: why.to_owned() });
        } else if !entry.dn.is_empty()
            || entry.attributes.iter().any(|(name, _)| {
                ["distinguishedname", "msfve-recoverypassword", "msfve-recoveryguid"]
                    .contains(&&**name)
            })
        {
            self.directory.take(entry, harvest);
        }
    }

    fn finish(mut self, harvest: &mut Harvest) {
        self.end(harvest);
        if self.has_more {
            harvest.short.push(Shortfall {
                source: Arc::clone(&self.source),
                what: "it ends after a page that isn't the last one".to_owned(),
                wanted: PAGES.to_owned(),
            });
        }
        if self.packages > 0 {
            harvest.notes.push(format!(
                "{}: {} key packages are left out, as they don't stand in it as base64 (ldapsearch: without -t).",
                self.source, self.packages
            ));
        }
        self.directory.finish(self.is_complete, harvest);
    }
}

fn entry(source: &Arc<str>) -> Entry {
    let place = Place { source: Arc::clone(source), line: 0 };
    Entry { place, dn: String::new(), attributes: Vec::new() }
}
