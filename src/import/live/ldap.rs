//! Active Directory over LDAP: recovery keys and computers, as [`Entry`]s.
//!
//! Nothing is sent without TLS (`ldap://` begins with StartTLS). A directory hides what an account may not read and calls that success, so
//! the names of all objects are counted too: whoever may not read a recovery key still sees that there is one.

mod tls;

use std::sync::Arc;
use std::time::Duration;

use holdfast_core::domain::Fingerprint;
use http::Uri;
use ldap3::adapters::PagedResults;
use ldap3::controls::RawControl;
use ldap3::{Ldap, LdapConnAsync, LdapConnSettings, LdapError, ResultEntry, Scope};
use rustls_pki_types::CertificateDer;
use tokio::task::JoinSet;
use zeroize::Zeroizing;

use crate::names::other_domain;
use crate::{Entry, Harvest, Place, Shortfall};

/// Entries in one answer; a domain controller gives no more.
const PAGE: i32 = 1000;
/// Longest time for a connection with TLS.
const CONNECT: Duration = Duration::from_secs(10);
/// Shows deleted objects (LDAP_SERVER_SHOW_DELETED_OID).
const SHOW_DELETED: &str = "1.2.840.113556.1.4.417";
const WANTED: &str = "(|(objectClass=msFVE-RecoveryInformation)(objectClass=computer))";
const ATTRIBUTES: &[&str] = &[
    "objectClass",
    "name",
    "whenCreated",
    "isDeleted",
    "lastKnownParent",
    "sAMAccountName",
    "dNSHostName",
    "netbootGUID",
    "managedBy",
    "msFVE-RecoveryGuid",
    "msFVE-VolumeGuid",
    "msFVE-RecoveryPassword",
    "msFVE-KeyPackage",
];
/// Asks for names alone (RFC 4511, 4.5.1.8).
const NO_ATTRIBUTES: &[&str] = &["1.1"];

/// A domain controller, and how it is asked.
pub struct Directory {
    /// `ldaps://host[:port]`, or `ldap://host[:port]` for StartTLS.
    pub address: String,
    /// `name@domain` or `DOMAIN\name`.
    pub user: String,
    /// The user's password.
    pub password: Zeroizing<String>,
    /// Which certificate the domain controller may show.
    pub trust: Trust,
    /// Whether deleted computers and their keys are wanted too.
    pub deleted: bool,
    /// Longest time for an answer. A domain controller itself gives up after two minutes.
    pub patience: Duration,
}

/// Which certificate a domain controller may show.
pub enum Trust {
    /// One that ends at one of these CAs and has the name that was dialled.
    Cas(Vec<CertificateDer<'static>>),
    /// This one, whatever it says.
    Pinned(Fingerprint),
}

/// Why a directory can't be read. The first of each is the server's address, and a step is what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// It is not asked at such an address.
    #[error(
        "{0} must be ldaps://HOST or ldap://HOST, with a port if it is another than 636 or 389; an IPv6 address needs a name"
    )]
    Address(String),
    /// An empty name or password would be taken as a login of nobody.
    #[error("{0} is read by a user (name@domain or DOMAIN\\name) with a password")]
    Nobody(String),
    /// No CA to trust.
    #[error(
        "{0}: no CA is known for its certificate: give that of the domain, or pin the certificate"
    )]
    NoCa(Arc<str>),
    /// No connection, and why.
    #[error("{0}: no connection: {1}")]
    Connection(Arc<str>, String),
    /// The certificate isn't trusted: why, and which one it is.
    #[error(
        "{0}: its certificate is refused: {1}. If the domain controller itself shows the same fingerprint, give --pin {2}"
    )]
    Certificate(Arc<str>, String, Fingerprint),
    /// Somebody can't log in, and why.
    #[error("{0} doesn't let {1} in: {2}")]
    Login(Arc<str>, String, &'static str),
    /// It doesn't do a step, and why.
    #[error("{0} refuses the {1}: {2}")]
    Refused(Arc<str>, &'static str, String),
    /// A step took too long.
    #[error("{0}: no answer to the {1} in time")]
    Timeout(Arc<str>, &'static str),
    /// The connection ended within a step, or what came makes no sense.
    #[error("{0}: the connection broke during the {1}: start again")]
    Broken(Arc<str>, &'static str),
    /// Something else than Active Directory.
    #[error("{0} names no defaultNamingContext: it is no domain controller")]
    NotActiveDirectory(Arc<str>),
}

/// Reads all recovery keys and computers of a domain, and gives each to `take` as it comes. What the account may not read, and what stands
/// on other servers, is put into the harvest.
///
/// # Errors
/// If the domain controller can't be asked, or stops in the middle.
pub async fn read(
    directory: &Directory,
    harvest: &mut Harvest,
    mut take: impl FnMut(&mut Harvest, Entry),
) -> Result<(), DirectoryError> {
    let mut session = Session::open(directory).await?;
    let base = session.base().await?;
    let mut named: u64 = 0;
    let mut elsewhere = Vec::new();
    session
        .search(&base, "(objectClass=*)", NO_ATTRIBUTES, harvest, |_, item| match item {
            Item::Entry(entry) => named += u64::from(is_recovery_key(&entry.dn)),
            Item::Elsewhere(url) => elsewhere.extend(other_domain(&url)),
        })
        .await?;
    let mut read: u64 = 0;
    session
        .search(&base, WANTED, ATTRIBUTES, harvest, |harvest, item| {
            if let Item::Entry(entry) = item {
                read += u64::from(is_recovery_key(&entry.dn));
                take(harvest, entry);
            }
        })
        .await?;
    if read < named {
        harvest.short.push(Shortfall {
            source: Arc::clone(&session.server),
            what: format!(
                "{} of {named} recovery keys are hidden from {}",
                named.saturating_sub(read),
                directory.user
            ),
            wanted: "an account that may read msFVE-RecoveryInformation objects (read all properties, and control access); by default \
                     only domain admins may"
                .to_owned(),
        });
    }
    for domain in elsewhere {
        harvest.notes.push(format!(
            "{} has no keys of {domain}: ask a domain controller there too",
            session.server
        ));
    }
    Ok(())
}

/// Whether a name is that of a recovery key: the time, and the key's id in braces. Deleted ones have more behind it.
fn is_recovery_key(dn: &str) -> bool {
    let name = dn.get(3..).unwrap_or_default();
    let time = |at: usize, c: u8| name.as_bytes().get(at) == Some(&c);
    let id = name.split_once('{').and_then(|(_, rest)| rest.split_once('}'));
    time(4, b'-') && time(10, b'T') && id.is_some_and(|(id, _)| uuid::Uuid::try_parse(id).is_ok())
}

/// What an answer to a search is made of.
enum Item {
    Entry(Entry),
    /// Another server has more: its URL.
    Elsewhere(String),
}

impl Item {
    /// `None` if it is none.
    fn read(raw: ResultEntry, place: Place) -> Option<Self> {
        let reference = raw.is_ref();
        let mut parts = raw.0.expect_constructed()?.into_iter();
        let first = String::from_utf8(parts.next()?.expect_primitive()?).ok()?;
        if reference {
            return Some(Self::Elsewhere(first));
        }
        let mut attributes = Vec::new();
        for attribute in parts.next()?.expect_constructed()? {
            let mut attribute = attribute.expect_constructed()?.into_iter();
            let name = String::from_utf8(attribute.next()?.expect_primitive()?).ok()?;
            let name = name.split(';').next()?.to_ascii_lowercase();
            for value in attribute.next()?.expect_constructed()? {
                attributes.push((name.clone(), Zeroizing::new(value.expect_primitive()?)));
            }
        }
        Some(Self::Entry(Entry { place, dn: first, attributes }))
    }
}

/// A connection on which somebody has logged in.
struct Session {
    server: Arc<str>,
    ldap: Ldap,
    deleted: bool,
    patience: Duration,
    /// Moves the bytes; ends with the session.
    _driver: JoinSet<()>,
}

impl Session {
    async fn open(directory: &Directory) -> Result<Self, DirectoryError> {
        let Directory { address, user, password, patience, .. } = directory;
        if !is_address(address) {
            return Err(DirectoryError::Address(address.clone()));
        }
        if user.is_empty() || password.is_empty() {
            return Err(DirectoryError::Nobody(address.clone()));
        }
        let server: Arc<str> = address.as_str().into();
        let settings = LdapConnSettings::new()
            .set_config(
                tls::config(&directory.trust)
                    .ok_or_else(|| DirectoryError::NoCa(Arc::clone(&server)))?,
            )
            .set_starttls(true)
            .set_conn_timeout(CONNECT.min(*patience));
        let (connection, ldap) = LdapConnAsync::with_settings(settings, address)
            .await
            .map_err(|error| failed(&server, "connection", error))?;
        let mut driver = JoinSet::new();
        driver.spawn(async move { drop(connection.drive().await) });
        let mut session =
            Self { server, ldap, deleted: directory.deleted, patience: *patience, _driver: driver };
        let bound = session.ldap.with_timeout(*patience).simple_bind(user, password).await;
        match bound.and_then(ldap3::LdapResult::success) {
            Ok(_) => Ok(session),
            Err(LdapError::LdapResult { result }) if result.rc == 49 => {
                Err(DirectoryError::Login(session.server, user.clone(), no_login(&result.text)))
            }
            Err(error) => Err(failed(&session.server, "login", error)),
        }
    }

    /// The domain's own distinguished name.
    async fn base(&mut self) -> Result<String, DirectoryError> {
        let asked = self.ldap.with_timeout(self.patience).search(
            "",
            Scope::Base,
            "(objectClass=*)",
            vec!["defaultNamingContext"],
        );
        let found = asked.await.and_then(ldap3::SearchResult::success);
        let (found, _) = found.map_err(|error| failed(&self.server, "search", error))?;
        let place = || Place { source: Arc::clone(&self.server), line: 1 };
        let mut found = found.into_iter().filter_map(|raw| match Item::read(raw, place())? {
            Item::Entry(entry) => entry.attributes.into_iter().next(),
            Item::Elsewhere(_) => None,
        });
        let base = found.next().and_then(|(_, base)| String::from_utf8(base.to_vec()).ok());
        base.ok_or_else(|| DirectoryError::NotActiveDirectory(Arc::clone(&self.server)))
    }

    /// Asks page by page for all below `base`. An answer that the server cuts off is a shortfall.
    async fn search(
        &mut self,
        base: &str,
        filter: &str,
        attributes: &[&str],
        harvest: &mut Harvest,
        mut each: impl FnMut(&mut Harvest, Item),
    ) -> Result<(), DirectoryError> {
        const STEP: &str = "search";
        let fail = |error| failed(&self.server, STEP, error);
        let control = RawControl { ctype: SHOW_DELETED.to_owned(), crit: true, val: None };
        self.ldap.with_timeout(self.patience);
        self.ldap.with_controls(if self.deleted { vec![control] } else { Vec::new() });
        let pages = PagedResults::new(PAGE);
        let search =
            self.ldap.streaming_search_with(pages, base, Scope::Subtree, filter, attributes);
        let mut search = search.await.map_err(fail)?;
        let mut line = 0;
        while let Some(raw) = search.next().await.map_err(fail)? {
            line += 1;
            let place = Place { source: Arc::clone(&self.server), line };
            let broken = || DirectoryError::Broken(Arc::clone(&self.server), STEP);
            each(harvest, Item::read(raw, place).ok_or_else(broken)?);
        }
        let result = search.finish().await;
        match result.rc {
            0 => Ok(()),
            // Time, size, and an administrator's limit.
            3 | 4 | 11 => {
                harvest.short.push(Shortfall {
                    source: Arc::clone(&self.server),
                    what: format!("the answer was cut off after {line} entries (result {})", result.rc),
                    wanted: "a higher limit for this account there (MaxQueryDuration, MaxPageSize), or another domain controller".to_owned(),
                });
                Ok(())
            }
            _ => Err(fail(result.into())),
        }
    }
}

/// Whether it is a host that can be asked.
fn is_address(address: &str) -> bool {
    let Ok(uri) = address.parse::<Uri>() else { return false };
    let plain = uri.authority().is_some_and(|authority| {
        let port = authority.port_u16().map_or(String::new(), |port| format!(":{port}"));
        !authority.host().starts_with('[')
            && authority.as_str() == format!("{}{port}", authority.host())
    });
    matches!(uri.scheme_str(), Some("ldap" | "ldaps"))
        && plain
        && matches!(uri.path(), "" | "/")
        && uri.query().is_none()
}

/// What Active Directory means with the number that it adds to "invalid credentials". Windows tells a wrong name from a wrong password,
/// Samba doesn't.
fn no_login(text: &str) -> &'static str {
    let data = text.split("data ").nth(1).and_then(|data| data.split([',', ' ']).next());
    match data {
        Some("525") => "there is no such user",
        Some("530" | "531") => "the account may not log in now, or not from here",
        Some("532" | "773") => "the password has expired and must be changed first",
        Some("533") => "the account is disabled",
        Some("701") => "the account has expired",
        Some("775") => "the account is locked",
        _ => "the name or the password is wrong (names are name@domain or DOMAIN\\name)",
    }
}

/// Puts an error of the LDAP library into words.
fn failed(server: &Arc<str>, step: &'static str, error: LdapError) -> DirectoryError {
    let server = Arc::clone(server);
    match error {
        LdapError::Timeout { .. } => DirectoryError::Timeout(server, step),
        LdapError::LdapResult { result } => {
            let hint = match result.rc {
                // Only StartTLS is asked for that early.
                _ if step == "connection" => {
                    "it can't begin TLS, perhaps for lack of a certificate"
                }
                1 => "perhaps nobody is logged in",
                8 | 13 => "it wants a safer connection",
                50 => "the account has no right to it",
                51 | 52 => "it is busy, try again later",
                _ => "see RFC 4511",
            };
            let said = result.text.trim_end_matches('\0');
            DirectoryError::Refused(server, step, format!("result {}, {hint}: {said}", result.rc))
        }
        LdapError::Io { source } => match tls::refused(&source) {
            Some((why, fingerprint)) => DirectoryError::Certificate(server, why, fingerprint),
            None => DirectoryError::Connection(server, source.to_string()),
        },
        LdapError::EndOfStream | LdapError::ResultRecv { .. } | LdapError::OpSend { .. } => {
            DirectoryError::Broken(server, step)
        }
        error => DirectoryError::Connection(server, error.to_string()),
    }
}

#[cfg(test)]
mod tests;
