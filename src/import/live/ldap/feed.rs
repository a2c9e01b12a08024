//! Follows the recovery keys of one domain controller.
//!
//! A pass lists the recovery objects whose `uSNChanged` is above a cursor. That search cannot show
//! a loss of rights, because a hidden object matches no filter. Each pass therefore also checks
//! that known keys are still readable, and a periodic full comparison checks all of them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use holdfast_core::domain::{DeviceId, ProtectorId};
use tokio::time::Instant;

use super::{
    ANY_OBJECT, ATTRIBUTES, DirectoryError, LdapConfig, NO_ATTRIBUTES, SearchItem, Session,
    computers, is_address, is_recovery_key,
};
use crate::directory::PASSWORD;
use crate::live::{ListedComputer, Listing};
use crate::names::{self, ParsedDn};
use crate::{DirectoryImporter, Entry, ImportResult, MergedImport};

/// Matches a recovery object only if the account may read its password, without transferring it.
const READABLE_KEY: &str = "(&(objectClass=msFVE-RecoveryInformation)(msFVE-RecoveryPassword=*))";
/// The interval between full comparisons, as a multiple of the duration of the last one.
const FULL_INTERVAL_FACTOR: u32 = 100;
const MIN_FULL_INTERVAL: Duration = Duration::from_secs(120);
const MAX_FULL_INTERVAL: Duration = Duration::from_secs(3600);
/// The same multiple while keys are or may be withheld.
const RECHECK_INTERVAL_FACTOR: u32 = 10;
/// Number of containers per pass in which one key is checked for readability.
const SAMPLES_PER_PASS: usize = 8;
/// Number of unreadable keys up to which each is checked again, because it may have been deleted or
/// moved between two searches.
const MAX_RECHECKED_KEYS: usize = 100;
const REMEDY: &str =
    "grant it \"read all properties\" and \"control access\" on msFVE-RecoveryInformation objects";

/// The identity of a controller's database. Update sequence numbers are valid only for one
/// database, and a restore gives it a new invocation id.
#[derive(Debug, Clone, PartialEq, Eq)]
struct DatabaseId {
    /// The controller's `dsServiceName`.
    service: String,
    /// The controller's `invocationId`.
    invocation: Vec<u8>,
}

/// When a full comparison ended, and how long its searches took.
#[derive(Clone, Copy)]
struct FullComparison {
    ended: Instant,
    took: Duration,
}

/// A position in the changes of one domain controller.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Cursor {
    database: DatabaseId,
    /// The `highestCommittedUSN` before the search.
    usn: u64,
}

impl Cursor {
    /// Returns true if the changes since this cursor can be listed at `now`.
    fn precedes(&self, now: &Self) -> bool {
        self.database == now.database && self.usn <= now.usn
    }
}

/// The state of a continuous import from one domain controller. It is kept only in memory, so the
/// first pass is a full comparison.
pub struct DirectoryFeed {
    config: LdapConfig,
    /// The connection of the current pass. Each pass logs in again, because the account's groups
    /// are evaluated at the login.
    session: Option<Session>,
    /// The position up to which all keys are stored.
    cursor: Option<Cursor>,
    /// The position of the current pass.
    listed_at: Option<Cursor>,
    /// The objects of the current pass. A key may be below several computers.
    objects: BTreeMap<ProtectorId, Vec<String>>,
    /// One readable key of each container, in the order of their next check.
    samples: VecDeque<String>,
    last_full: FullComparison,
    /// Whether a known key has disappeared or become unreadable since the last full comparison.
    is_in_doubt: bool,
    withheld: Option<String>,
}

impl DirectoryFeed {
    /// Creates the feed without connecting.
    pub fn new(config: LdapConfig) -> Result<Self, DirectoryError> {
        if !is_address(&config.address) {
            return Err(DirectoryError::Address(config.address));
        }

        Ok(Self {
            config,
            session: None,
            cursor: None,
            listed_at: None,
            objects: BTreeMap::new(),
            samples: VecDeque::new(),
            last_full: FullComparison { ended: Instant::now(), took: Duration::ZERO },
            is_in_doubt: false,
            withheld: None,
        })
    }

    /// Describes the keys that the account may not read; `None` if none are known.
    pub fn withheld(&self) -> Option<&str> {
        self.withheld.as_deref()
    }

    /// Begins a pass, and lists the keys that changed since the last finished pass, or all keys.
    ///
    /// # Errors
    /// Fails if the domain controller cannot be queried, or truncates its response.
    pub async fn list(&mut self) -> Result<Listing, DirectoryError> {
        self.session = None;
        let mut session = Session::open(&self.config).await?;
        let base = session.base().await?;
        let now = session.position().await?;

        for _ in 0..SAMPLES_PER_PASS.min(self.samples.len()) {
            self.samples.rotate_left(1);
            if let Some(dn) = self.samples.back() {
                self.is_in_doubt |= session.entry(dn, READABLE_KEY, NO_ATTRIBUTES).await?.is_none();
            }
        }

        let FullComparison { ended, took } = self.last_full;
        let interval = match self.is_in_doubt || self.withheld.is_some() {
            true => (took * RECHECK_INTERVAL_FACTOR).min(MAX_FULL_INTERVAL),
            false => (took * FULL_INTERVAL_FACTOR).clamp(MIN_FULL_INTERVAL, MAX_FULL_INTERVAL),
        };
        let since = self.cursor.as_ref().filter(|cursor| cursor.precedes(&now));
        let since = since.map(|cursor| cursor.usn).filter(|_| ended.elapsed() < interval);

        let entries = match since {
            Some(usn) => {
                let next = usn.saturating_add(1);
                let filter =
                    format!("(&(uSNChanged>={next})(objectClass=msFVE-RecoveryInformation))");
                session.all(&base, &filter, &["msFVE-RecoveryGuid"], |_| true).await?
            }
            None => self.compare_all(&mut session, &base).await?,
        };

        self.objects.clear();
        for entry in entries {
            self.objects.entry(key_id(&entry)).or_default().push(entry.dn);
        }

        let is_full = since.is_none();
        let computers = match is_full {
            true => Some(self.computers(&mut session, &base).await?),
            false => None,
        };

        self.session = Some(session);
        self.listed_at = Some(now);
        Ok(Listing { ids: self.objects.keys().copied().collect(), is_full, computers })
    }

    /// Returns the active Windows computers, each with the keys of this pass that are below it.
    /// Names are not compared, because they are neither unique nor permanent.
    async fn computers(
        &self,
        session: &mut Session,
        base: &str,
    ) -> Result<Vec<ListedComputer>, DirectoryError> {
        let mut keys: BTreeMap<&str, Vec<ProtectorId>> = BTreeMap::new();
        for (id, objects) in &self.objects {
            // Only one password is stored under an id, and any computer can copy another's id.
            if objects.len() == 1 || session.have_one_password(objects).await? {
                for dn in objects {
                    keys.entry(parent(dn)).or_default().push(*id);
                }
            }
        }

        let root = session.entry("", ANY_OBJECT, &["currentTime"]).await?;
        let filter = root
            .and_then(|root| computers::filter(root.text("currenttime")?))
            .ok_or_else(|| DirectoryError::NotActiveDirectory(Arc::clone(&session.server)))?;
        let mut entries = session.all(base, &filter, computers::ATTRIBUTES, |_| true).await?;

        // A paged search may return an object again if it changes in the meantime.
        entries.sort_by(|left, right| left.dn.cmp(&right.dn));
        entries.dedup_by(|left, right| left.dn == right.dn);

        let listed = entries.iter().map(|entry| {
            computers::listed_computer(entry, keys.remove(entry.dn.as_str()).unwrap_or_default())
        });
        Ok(listed.collect())
    }

    /// Returns all readable recovery objects, and records those of which only the name is visible.
    async fn compare_all(
        &mut self,
        session: &mut Session,
        base: &str,
    ) -> Result<Vec<Entry>, DirectoryError> {
        // If this pass fails, the next one has to be a full comparison again.
        self.cursor = None;

        let began = Instant::now();
        let named = session.all(base, ANY_OBJECT, NO_ATTRIBUTES, is_recovery_key).await?;
        let readable = session.all(base, READABLE_KEY, &["msFVE-RecoveryGuid"], |_| true).await?;

        let known: BTreeSet<&str> = readable.iter().map(|entry| entry.dn.as_str()).collect();
        let mut hidden: Vec<&str> = named.iter().map(|entry| entry.dn.as_str()).collect();
        hidden.retain(|dn| !known.contains(dn));
        if hidden.len() <= MAX_RECHECKED_KEYS {
            for dn in std::mem::take(&mut hidden) {
                if session.is_listed(dn).await? {
                    hidden.push(dn);
                }
            }
        }

        let user = &self.config.user;
        self.withheld = match hidden.first() {
            Some(dn) => Some(format!(
                "{user} may not read {} of {} recovery keys, such as that of {}: {REMEDY}",
                hidden.len(),
                named.len(),
                names::displayable(parent(dn)),
            )),
            None => readable.is_empty().then(|| {
                format!("{user} sees no recovery key in {base}. If there are any, {REMEDY}")
            }),
        };

        let containers: BTreeMap<_, _> = known.iter().map(|dn| (parent(parent(dn)), *dn)).collect();
        self.samples = containers.into_values().map(str::to_owned).collect();
        self.last_full = FullComparison { ended: Instant::now(), took: began.elapsed() };
        self.is_in_doubt = false;

        Ok(readable)
    }

    /// Reads listed keys of the current pass, with their computers.
    pub async fn read(&mut self, ids: &[ProtectorId]) -> Result<MergedImport, DirectoryError> {
        let server: Arc<str> = self.config.address.as_str().into();
        let session = self.session.as_mut();
        let session =
            session.ok_or_else(|| DirectoryError::Broken(Arc::clone(&server), "search"))?;

        let mut results = ImportResult::default();
        let mut importer = DirectoryImporter::new(server);
        let keys = ids.iter().filter_map(|id| self.objects.get(id)).flatten().map(String::as_str);
        let computers: BTreeSet<&str> = keys.clone().map(parent).collect();
        for dn in keys.chain(computers) {
            match session.entry(dn, ANY_OBJECT, ATTRIBUTES).await? {
                Some(entry) => importer.add_entry(entry, &mut results),
                // Moving a computer does not change the numbers of its keys.
                None => self.is_in_doubt = true,
            }
        }

        let results = crate::merge(results)?;
        if let Some(listed) = results.listed.iter().next().transpose()? {
            let user = &self.config.user;
            let id = listed.protector;
            let computer = &listed.computer.name;
            let problem =
                format!("{user} may not read the password of key {} of {computer}", id.prefix());
            self.withheld.get_or_insert(format!("{problem}: {REMEDY}"));
        }

        Ok(results)
    }

    /// Ends a pass whose keys are all stored, and advances the cursor.
    pub fn finish(&mut self) {
        self.cursor = self.listed_at.take();
        self.session = None;
        self.objects.clear();
    }
}

impl Session {
    async fn position(&mut self) -> Result<Cursor, DirectoryError> {
        let root = self.entry("", ANY_OBJECT, &["dsServiceName", "highestCommittedUSN"]).await?;
        let read = |root: Entry| {
            let usn = root.text("highestcommittedusn")?.parse().ok()?;
            Some((root.text("dsservicename")?.to_owned(), usn))
        };
        let (service, usn) = root
            .and_then(read)
            .ok_or_else(|| DirectoryError::NotActiveDirectory(Arc::clone(&self.server)))?;

        let settings = self.entry(&service, ANY_OBJECT, &["invocationId"]).await?;
        let invocation = settings.and_then(|entry| Some(entry.value("invocationid")?.to_vec()));
        let database = DatabaseId { service, invocation: invocation.unwrap_or_default() };
        Ok(Cursor { database, usn })
    }

    /// Returns the entries of a search whose names are wanted. A truncated response is an error.
    async fn all(
        &mut self,
        base: &str,
        filter: &str,
        attributes: &[&str],
        is_wanted: fn(&str) -> bool,
    ) -> Result<Vec<Entry>, DirectoryError> {
        let mut results = ImportResult::default();
        let mut entries = Vec::new();
        let on_item = |_: &mut ImportResult, item| match item {
            SearchItem::Entry(entry) if is_wanted(&entry.dn) => entries.push(entry),
            SearchItem::Entry(_) | SearchItem::Referral(_) => {}
        };
        self.search(base, filter, attributes, &mut results, on_item).await?;

        let cut = results.incomplete.iter().next().transpose()?;
        match cut {
            Some(cut) => {
                let problem = format!("{}. Needed: {}", cut.symptom, cut.remedy);
                Err(DirectoryError::Refused(Arc::clone(&self.server), "search", problem))
            }
            None => Ok(entries),
        }
    }

    /// Returns true if those of the recovery objects that are still readable have one password.
    async fn have_one_password(&mut self, objects: &[String]) -> Result<bool, DirectoryError> {
        let mut previous: Option<Entry> = None;
        for dn in objects {
            let Some(entry) = self.entry(dn, READABLE_KEY, &[PASSWORD]).await? else { continue };
            if previous.is_some_and(|previous| previous.value(PASSWORD) != entry.value(PASSWORD)) {
                return Ok(false);
            }
            previous = Some(entry);
        }

        Ok(true)
    }

    /// Returns true if the object is among the children of its parent.
    async fn is_listed(&mut self, dn: &str) -> Result<bool, DirectoryError> {
        let ldap = self.ldap.with_timeout(self.timeout);
        let search = ldap.search(parent(dn), ldap3::Scope::OneLevel, ANY_OBJECT, NO_ATTRIBUTES);
        let failed = |error| super::directory_error(&self.server, "search", error);
        let ldap3::SearchResult(children, result) = search.await.map_err(failed)?;

        let location = || crate::SourceLocation::of_record(&self.server, 1);
        let mut children = children.into_iter().filter_map(|raw| SearchItem::read(raw, location()));
        // Only a complete response, or a parent that is gone, proves that the object is gone.
        Ok(!matches!(result.rc, 0 | 32)
            || children.any(|child| matches!(child, SearchItem::Entry(child) if child.dn == dn)))
    }
}

/// Returns the id of a recovery object. An object without a valid id gets one that is never stored,
/// so that it is read and then refused with its reason.
fn key_id(entry: &Entry) -> ProtectorId {
    let attribute = || names::id_of_attribute(entry.value("msfve-recoveryguid")?);
    let id = ParsedDn::new(&entry.dn).id.or_else(attribute);
    id.unwrap_or_else(|| ProtectorId::new(DeviceId::of_name(&entry.dn).uuid()))
}

/// Returns a distinguished name without its first component.
fn parent(dn: &str) -> &str {
    let mut is_escaped = false;
    let is_separator = |c| {
        let is_comma = c == ',' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        is_comma
    };
    dn.split_once(is_separator).map_or("", |(_, parent)| parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_is_void_for_another_controller_and_after_a_restore() {
        let cursor = |name: &str, id, usn| Cursor {
            database: DatabaseId { service: name.to_owned(), invocation: vec![id] },
            usn,
        };
        let old = cursor("dc1", 1, 50);

        assert!(old.precedes(&old) && old.precedes(&cursor("dc1", 1, 51)));
        for other in [cursor("dc2", 1, 51), cursor("dc1", 2, 51), cursor("dc1", 1, 49)] {
            assert!(!old.precedes(&other), "{other:?}");
        }
    }

    #[test]
    fn parent_skips_escaped_commas() {
        assert_eq!(parent(r"CN=a\,b\\,OU=c,DC=d"), "OU=c,DC=d");
    }
}
