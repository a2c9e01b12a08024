//! Reads an account, its groups and its lockout policy from a domain controller.

use std::collections::BTreeSet;

use holdfast_core::domain::{LoginClaims, OidcSubject, Timestamp, User, limits};
use ldap3::ldap_escape;

use super::DirectoryRules;
use super::connection::{Connection, Entry};
use crate::Caller;

/// Maximum number of wrong passwords for one account at one port, however many the domain allows.
const MAX_ATTEMPTS: u32 = 5;
/// The number of attempts for an account whose fine-grained password policy cannot be read.
const ATTEMPTS_UNDER_UNREADABLE_POLICY: u32 = 2;
/// How long attempts are counted if the domain never locks accounts, in milliseconds.
const DEFAULT_WINDOW_MS: u64 = 15 * 60_000;
/// How much longer Holdfast counts an attempt than the domain does, in milliseconds. The margin
/// covers the time between counting a password and sending it.
const WINDOW_MARGIN_MS: u64 = 60_000;
/// Milliseconds from 1601, where the times of Active Directory begin, to the Unix epoch.
const WINDOWS_EPOCH_OFFSET_MS: u64 = 11_644_473_600_000;
/// Maximum number of groups in one search. A controller returns at most 1000 entries by default,
/// and an account can be in slightly more groups.
const GROUPS_PER_SEARCH: usize = 200;
/// Selects people, and excludes computers, trusts and contacts.
pub(super) const IS_PERSON: &str = "(sAMAccountType=805306368)";
/// The flag of `userAccountControl` for a disabled account.
const DISABLED: i64 = 0x2;
/// The flag of `msDS-User-Account-Control-Computed` for a locked account.
const LOCKED: i64 = 0x10;
const ACCOUNT_ATTRIBUTES: &[&str] = &[
    "objectSid",
    "sAMAccountName",
    "displayName",
    "userAccountControl",
    "accountExpires",
    "badPwdCount",
    "badPasswordTime",
    "tokenGroups",
    "msDS-User-Account-Control-Computed",
    "msDS-ResultantPSO",
];
/// The attributes with the lockout threshold and the observation window of a domain.
const DOMAIN_POLICY: [&str; 2] = ["lockoutThreshold", "lockOutObservationWindow"];
/// The same attributes of a fine-grained password policy.
const ACCOUNT_POLICY: [&str; 2] = ["msDS-LockoutThreshold", "msDS-LockoutObservationWindow"];

/// How an account is looked up.
#[derive(Debug, Clone, Copy)]
pub enum AccountQuery<'a> {
    /// Untrusted text: `name`, `DOMAIN\name`, `name@dns.domain` or a user principal name.
    Name(&'a str),
    /// The SID of a session's account.
    Sid(&'a str),
}

/// An account of a person. It does not show that anybody has authenticated.
#[derive(Debug, Clone)]
pub struct Account {
    pub(super) dn: String,
    /// The identity and the accounts that the person has after a login, and the names and SIDs of
    /// all groups that the account is in, directly or through other groups.
    pub caller: Caller,
    /// Whether the account is neither disabled nor expired.
    pub is_enabled: bool,
    pub lockout: Lockout,
}

/// The limit on wrong passwords that keeps an account below the domain's lockout threshold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lockout {
    /// The number of wrong passwords that locks the account; 0 if none does, and `None` if the
    /// account's fine-grained password policy cannot be read.
    pub threshold: Option<u32>,
    /// The number of passwords that one port may try without a successful login.
    pub limit: u32,
    /// The number of wrong passwords from all sources that the account is sure to survive.
    pub domain_limit: u32,
    /// The part of `domain_limit` that the self-service port leaves to the internal port.
    pub reserve: u32,
    /// The number of wrong passwords that the domain controller counts at present.
    pub domain_count: u32,
    /// Time after the last attempt at which the count starts again, in milliseconds.
    pub window_ms: u64,
    /// Whether the account is locked, or would be locked by one more wrong password because of
    /// attempts elsewhere.
    pub is_exhausted: bool,
}

impl Lockout {
    fn new(threshold: Option<u32>, domain_window_ms: u64) -> Self {
        let (domain_limit, window_ms) = match threshold {
            Some(0) => (u32::MAX, DEFAULT_WINDOW_MS),

            // Stay one attempt below the threshold, but always allow one attempt.
            Some(threshold) => ((threshold - 1).max(1), domain_window_ms),
            None => (ATTEMPTS_UNDER_UNREADABLE_POLICY, domain_window_ms.max(DEFAULT_WINDOW_MS)),
        };

        Self {
            threshold,
            limit: domain_limit.min(MAX_ATTEMPTS),
            domain_limit,
            reserve: domain_limit.div_ceil(2).min(MAX_ATTEMPTS),
            domain_count: 0,
            window_ms: window_ms.saturating_add(WINDOW_MARGIN_MS),
            is_exhausted: false,
        }
    }

    /// Returns the number of passwords that the self-service port may try.
    pub fn self_service_limit(&self) -> u32 {
        self.domain_limit.saturating_sub(self.reserve).min(self.limit)
    }
}

/// Reads the account that `query` names, or returns `None` unless exactly one matches.
pub(super) async fn read(
    connection: &mut Connection,
    rules: &DirectoryRules,
    query: AccountQuery<'_>,
    now: Timestamp,
) -> Result<Option<Account>, String> {
    let root = connection.read("", &["defaultNamingContext"]).await?;
    let base = root.text("defaultNamingContext").ok_or("it is not a domain controller")?;

    let mut matches = Vec::new();
    for filter in filters(query, base) {
        // The attribute list "1.1" requests no attributes (RFC 4511), since only the DN is needed.
        matches = connection.search(base, &format!("(&{IS_PERSON}{filter})"), &["1.1"]).await?;
        if !matches.is_empty() {
            break;
        }
    }
    let [Entry { dn, .. }] = matches.as_slice() else { return Ok(None) };

    // A controller computes `tokenGroups` only when a single object is read.
    let entry = connection.read(dn, ACCOUNT_ATTRIBUTES).await?;
    let read_error = |attribute: &str| {
        format!(
            "directory.user may not read {attribute} of {dn}: see \"Set up login with Active \
             Directory\" in the manual"
        )
    };
    let sid = entry.all("objectSid").find_map(format_sid).ok_or_else(|| read_error("objectSid"))?;
    let name = entry.text("sAMAccountName").ok_or_else(|| read_error("sAMAccountName"))?;
    let flags =
        entry.number("userAccountControl").ok_or_else(|| read_error("userAccountControl"))?;

    // Every account is at least in its primary group, so an empty list means that the attribute may
    // not be read.
    let member_of: BTreeSet<_> = entry.all("tokenGroups").filter_map(format_sid).collect();
    if member_of.is_empty() {
        return Err(read_error("tokenGroups"));
    }

    let names = group_names(connection, base, &member_of).await?;
    let groups = member_of.iter().chain(&names).map(String::as_str);
    let claims = LoginClaims::new(entry.text("displayName").unwrap_or_default(), name, groups);
    let claims = LoginClaims { login_digest: rules.login_digest, ..claims };

    let accounts = rules
        .account_domains
        .iter()
        .map(|domain| User::new(domain.as_str(), name))
        .collect::<Result<_, _>>()
        .map_err(|error| error.to_string())?;
    let subject = OidcSubject::of_directory(&sid).map_err(|error| error.to_string())?;

    let end = now.as_millis().saturating_add(limits::MAX_ACCESS_TOKEN_AGE_S * 1000);
    let caller = Caller::from_token(subject, Timestamp::from_millis(end), claims, None);

    let has_expired =
        time_ms(&entry, "accountExpires").is_some_and(|expiry_ms| expiry_ms <= now.as_millis());
    Ok(Some(Account {
        dn: dn.clone(),
        caller: caller.with_accounts(accounts),
        is_enabled: flags & DISABLED == 0 && !has_expired,
        lockout: read_lockout(connection, base, &entry, now).await?,
    }))
}

/// Returns the LDAP filters that may find the account, in the order in which they are tried.
fn filters(query: AccountQuery<'_>, base: &str) -> Vec<String> {
    let equality_filter =
        |attribute: &str, value: &str| format!("({attribute}={})", ldap_escape(value));
    let text = match query {
        AccountQuery::Sid(sid) => return vec![equality_filter("objectSid", sid)],
        AccountQuery::Name(text) => text.trim(),
    };
    let Ok(user) = text.parse::<User>() else { return Vec::new() };

    let by_account_name = equality_filter("sAMAccountName", user.name());
    if text.contains('\\') || user.domain().is_empty() {
        return vec![by_account_name];
    }

    // An account can log in as `name@dns.domain` even if its user principal name differs.
    let is_own_domain =
        format!("DC={}", user.domain().replace('.', ",DC=")).eq_ignore_ascii_case(base);
    let mut filters = vec![equality_filter("userPrincipalName", text)];
    if is_own_domain {
        filters.push(by_account_name);
    }
    filters
}

/// Returns the account names of the groups with these SIDs.
async fn group_names(
    connection: &mut Connection,
    base: &str,
    sids: &BTreeSet<String>,
) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    let sids: Vec<&String> = sids.iter().collect();
    for chunk in sids.chunks(GROUPS_PER_SEARCH) {
        let any_sid: String = chunk.iter().map(|sid| format!("(objectSid={sid})")).collect();
        let filter = format!("(&(objectClass=group)(|{any_sid}))");
        let groups = connection.search(base, &filter, &["sAMAccountName"]).await?;
        names.extend(
            groups.iter().filter_map(|group| group.text("sAMAccountName")).map(str::to_owned),
        );
    }

    // Drop names that look like a SID. Names and SIDs end up in one list, so a group with a SID as
    // its name could impersonate the group that has that SID.
    names.retain(|name| OidcSubject::of_directory(&name.to_uppercase()).is_err());
    Ok(names)
}

/// The lockout settings of a domain or of a fine-grained password policy.
#[derive(Clone, Copy)]
struct LockoutPolicy {
    /// The number of wrong passwords that locks an account; 0 if none does.
    threshold: u32,
    /// How long wrong passwords are counted, in milliseconds.
    window_ms: u64,
}

impl LockoutPolicy {
    /// Reads the attributes with these names; `None` if one is missing or invalid.
    fn parse(entry: &Entry, [threshold, window]: [&str; 2]) -> Option<Self> {
        // A duration is a negative number of units of 100 nanoseconds.
        let window_ms = entry.number(window)?.unsigned_abs() / 10_000;
        let threshold = u32::try_from(entry.number(threshold)?).ok()?;
        Some(Self { threshold, window_ms })
    }
}

/// Reads the lockout policy that applies to an account.
async fn read_lockout(
    connection: &mut Connection,
    base: &str,
    account: &Entry,
    now: Timestamp,
) -> Result<Lockout, String> {
    let domain_entry = connection.read(base, &DOMAIN_POLICY).await?;
    let domain_policy = LockoutPolicy::parse(&domain_entry, DOMAIN_POLICY)
        .ok_or("directory.user may not read the domain's lockout policy")?;
    let policy = match account.text("msDS-ResultantPSO") {
        Some(dn) => {
            let policy_entry = connection.read(dn, &ACCOUNT_POLICY).await?;
            LockoutPolicy::parse(&policy_entry, ACCOUNT_POLICY)
        }
        None => Some(domain_policy),
    };

    let threshold = policy.map(|policy| policy.threshold);
    let window_ms = policy.unwrap_or(domain_policy).window_ms;

    // Wrong passwords count only if the last one is still within the observation window.
    let has_recent_failure = time_ms(account, "badPasswordTime")
        .is_some_and(|failure_ms| now.as_millis() < failure_ms.saturating_add(window_ms));
    let wrong_passwords =
        if has_recent_failure { account.number("badPwdCount").unwrap_or_default() } else { 0 };

    let flags = account.number("msDS-User-Account-Control-Computed").unwrap_or_default();
    let is_exhausted = flags & LOCKED != 0
        || threshold
            .is_some_and(|threshold| threshold > 1 && wrong_passwords >= i64::from(threshold - 1));
    // Without a known threshold and window, the controller's count has no meaning.
    let domain_count =
        if threshold.is_some() { u32::try_from(wrong_passwords).unwrap_or_default() } else { 0 };
    Ok(Lockout { is_exhausted, domain_count, ..Lockout::new(threshold, window_ms) })
}

/// Returns a time attribute in milliseconds since the Unix epoch; `None` if it is unset.
fn time_ms(entry: &Entry, attribute: &str) -> Option<u64> {
    let ticks = entry.number(attribute).filter(|ticks| *ticks > 0)?;
    Some((ticks.unsigned_abs() / 10_000).saturating_sub(WINDOWS_EPOCH_OFFSET_MS))
}

/// Converts a binary SID to its text form ([MS-DTYP] 2.4.2).
pub(super) fn format_sid(bytes: &[u8]) -> Option<String> {
    // The header has the revision (1), the number of sub-authorities, and a big-endian authority of
    // six bytes. The sub-authorities follow as little-endian 32-bit numbers.
    let ([1, count, authority @ ..], rest) = bytes.split_first_chunk::<8>()? else { return None };
    let (parts, []) = rest.as_chunks::<4>() else { return None };

    let authority = authority.iter().fold(0_u64, |value, byte| (value << 8) | u64::from(*byte));
    let numbers: String =
        parts.iter().map(|part| format!("-{}", u32::from_le_bytes(*part))).collect();
    (parts.len() == usize::from(*count)).then(|| format!("S-1-{authority}{numbers}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_escaped_and_only_the_own_dns_domain_is_implicit() {
        let filters_for = |text: &str| filters(AccountQuery::Name(text), "DC=corp,DC=example");

        for text in ["hugo", " hugo ", "CORP\\hugo"] {
            assert_eq!(filters_for(text), ["(sAMAccountName=hugo)"]);
        }

        let both = ["(userPrincipalName=hugo@Corp.Example)", "(sAMAccountName=hugo)"];
        assert_eq!(filters_for("hugo@Corp.Example"), both);
        assert_eq!(filters_for("hugo@other.example"), ["(userPrincipalName=hugo@other.example)"]);

        assert_eq!(filters_for("*)(cn=*"), ["(sAMAccountName=\\2a\\29\\28cn=\\2a)"]);
        for text in ["", "hugo\0", "CORP\\", &"x".repeat(257)] {
            assert!(filters_for(text).is_empty(), "{text:?}");
        }
    }

    #[test]
    fn limit_is_below_the_threshold_and_at_most_five() {
        let limit = |threshold| Lockout::new(threshold, 1_800_000).limit;
        assert_eq!([0, 1, 2, 3, 6, 50].map(|threshold| limit(Some(threshold))), [5, 1, 1, 2, 5, 5]);
        assert_eq!(limit(None), 2);
        assert_eq!(Lockout::new(Some(3), 1_800_000).window_ms, 1_860_000);
        assert_eq!(Lockout::new(Some(0), 0).window_ms, 960_000);
    }

    #[test]
    fn self_service_port_leaves_half_of_the_attempts_to_the_internal_port() {
        let shares = |threshold| {
            let lockout = Lockout::new(threshold, 1_800_000);
            (lockout.self_service_limit(), lockout.reserve)
        };

        let by_threshold = [0, 1, 2, 3, 4, 5, 10, 50].map(|threshold| shares(Some(threshold)));
        assert_eq!(by_threshold, [(5, 5), (0, 1), (0, 1), (1, 1), (1, 2), (2, 2), (4, 5), (5, 5)]);
        assert_eq!(shares(None), (1, 1));
    }

    #[test]
    fn binary_sid_is_converted_only_if_it_is_complete() {
        let administrators = [1, 2, 0, 0, 0, 0, 0, 5, 32, 0, 0, 0, 32, 2, 0, 0];
        assert_eq!(format_sid(&administrators).unwrap(), "S-1-5-32-544");
        for length in 0..administrators.len() {
            assert_eq!(format_sid(&administrators[..length]), None);
        }
    }
}
