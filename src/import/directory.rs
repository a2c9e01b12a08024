//! Entries of Active Directory: recovery objects, and the computers above them.

use std::sync::Arc;

use holdfast_core::domain::ProtectorId;
use zeroize::Zeroizing;

use super::key::{self, About};
use super::names::{self, Named};
use super::{Computer, Entry, Harvest, Shortfall};

/// The right that an account needs to read recovery passwords.
pub(super) const RIGHT: &str = "the rights \"read all properties\" and \"control access\" on msFVE-RecoveryInformation objects, which only domain \
    administrators have by themselves; and a domain controller on port 389 or 636, since a global catalogue (3268, 3269) has no passwords";

const PASSWORD: &str = "msfve-recoverypassword";
const GUID: &str = "msfve-recoveryguid";
const SEVERAL: &str = "is in an entry with several recovery passwords or ids, and none of them is imported: export whole entries, each with its dn";

/// The attributes that are read, in lower case. Sources may leave out others.
pub const ATTRIBUTES: [&str; 12] = [
    "cn",
    "distinguishedname",
    "dnshostname",
    "lastknownparent",
    "msfve-keypackage",
    "msfve-recoveryguid",
    "msfve-recoverypassword",
    "name",
    "objectclass",
    "objectcategory",
    "samaccountname",
    "whencreated",
];

/// Entries at which servers cut an answer off: what one page and one attribute may have in Active Directory.
const SERVER_LIMITS: [u64; 2] = [1000, 1500];

/// What one directory has: over a network, or in a file.
#[derive(Debug)]
pub struct Directory {
    source: Arc<str>,
    entries: u64,
    objects: u64,
}

impl Directory {
    /// A directory, or the file of one.
    pub fn new(source: Arc<str>) -> Self {
        Self { source, entries: 0, objects: 0 }
    }

    /// Takes an entry: a key, a computer, or neither.
    pub fn take(&mut self, entry: Entry, harvest: &mut Harvest) {
        self.entries = self.entries.saturating_add(1);
        let text =
            |name: &str| value(&entry, name).and_then(|value| std::str::from_utf8(value).ok());
        let dn = if entry.dn.is_empty() { text("distinguishedname") } else { Some(&*entry.dn) };
        let named = Named::new(dn.unwrap_or_default());
        let is = |class: &str| {
            entry.attributes.iter().any(|(name, value)| {
                name == "objectclass" && value.eq_ignore_ascii_case(class.as_bytes())
            })
        };
        let password = text(PASSWORD).filter(|password| !password.is_empty());
        let has = |name| value(&entry, name).is_some_and(|value| !value.is_empty());
        if has(PASSWORD) || has(GUID) || named.id.is_some() || is("msFVE-RecoveryInformation") {
            self.objects = self.objects.saturating_add(1);
            let in_name = ["name", "cn"].iter().find_map(|name| names::id_in_name(text(name)?));
            self.take_key(&entry, named, in_name, password, harvest);
            return;
        }
        let account = text("samaccountname").unwrap_or_default();
        // A service account has the class of computers as well.
        let is_service = is("msDS-GroupManagedServiceAccount") || is("msDS-ManagedServiceAccount");
        let host = text("dnshostname").unwrap_or_default().split('.').next().unwrap_or_default();
        if is_service || !(is("computer") || account.ends_with('$') || !host.is_empty()) {
            return;
        }
        // The directory's own name of a computer ends after 15 characters.
        if !host.is_empty() && !host.eq_ignore_ascii_case(&named.computer.name) {
            let known = Computer { name: host.to_owned(), ..named.computer.clone() };
            harvest.known_as.insert(named.computer.clone(), known);
        }
        harvest.see(&named.computer);
    }

    fn take_key(
        &mut self,
        entry: &Entry,
        named: Named,
        in_name: Option<ProtectorId>,
        password: Option<&str>,
        harvest: &mut Harvest,
    ) {
        let text =
            |name: &str| value(entry, name).and_then(|value| std::str::from_utf8(value).ok());
        let in_name = named.id.or(in_name);
        let guid = value(entry, GUID).filter(|guid| !guid.is_empty()).map(names::id_of_attribute);
        let id = if [PASSWORD, GUID].iter().any(|name| values(entry, name).nth(1).is_some()) {
            Err(SEVERAL)
        } else if guid == Some(None) && in_name.is_none() {
            Err(names::BROKEN_ID)
        } else {
            names::same_id(guid.flatten(), in_name)
        };
        // Of a deleted object, only this says where it was.
        let parent = text("lastknownparent").map(|parent| Named::new(parent).computer);
        let computer = parent.unwrap_or(named.computer);
        let about = About {
            created: text("whencreated").and_then(names::time).or(named.created),
            package: value(entry, "msfve-keypackage")
                .map(|package| Zeroizing::new(package.to_vec())),
            ..About::new(entry.place.clone(), computer, id.unwrap_or(in_name))
        };
        match (id, password, about.protector) {
            (Err(why), ..) => {
                for password in values(entry, PASSWORD).filter_map(|key| str::from_utf8(key).ok()) {
                    harvest.handled.add(password);
                }
                about.refuse(why, harvest);
            }
            (Ok(_), Some(password), _) => key::take_folded(about, password, harvest),
            (Ok(_), None, Some(id)) => about.list(id, RIGHT, harvest),
            (Ok(_), None, None) => {
                about.refuse("has neither a recovery password nor an id that may be read", harvest);
            }
        }
    }

    /// Says what is missing, when all was read. `complete`: the server has said that this is all.
    pub fn finish(self, complete: bool, harvest: &mut Harvest) {
        let mut short = |what: String, wanted: &str| {
            let source = Arc::clone(&self.source);
            harvest.short.push(Shortfall { source, what, wanted: wanted.to_owned() });
        };
        if self.entries == 0 {
            short(
                "it has no entries: an account without rights gets an empty answer, and no error"
                    .to_owned(),
                RIGHT,
            );
        } else if !complete && SERVER_LIMITS.contains(&self.entries) {
            short(
                format!(
                    "it has exactly {} entries, at which servers cut an answer off",
                    self.entries
                ),
                "an answer in pages (ldapsearch -E pr=1000/noprompt)",
            );
        }
        if self.entries > 0 && self.objects == 0 {
            harvest.notes.push(format!(
                "{}: no recovery keys are among its {} entries. If some should be, the account lacks {RIGHT}.",
                self.source, self.entries
            ));
        }
    }
}

/// The first value of an attribute.
fn value<'a>(entry: &'a Entry, name: &str) -> Option<&'a [u8]> {
    values(entry, name).next()
}

/// Returns all values of an attribute.
fn values<'a>(entry: &'a Entry, name: &str) -> impl Iterator<Item = &'a [u8]> {
    let all = entry.attributes.iter().filter(move |(other, _)| other == name);
    all.map(|(_, value)| value.as_slice())
}
