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
/// How much longer than the domain Holdfast counts an attempt, in milliseconds. It covers the time
/// between counting a password and sending it.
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
        if matches.is_empty() {
            matches = connection.search(base, &format!("(&{IS_PERSON}{filter})"), &["1.1"]).await?;
        }
    }
    let [Entry { dn, .. }] = matches.as_slice() else { return Ok(None) };

    // A controller computes `tokenGroups` only when a single object is read.
    let entry = connection.read(dn, ACCOUNT_ATTRIBUTES).await?;
    let hidden = |attribute: &str| {
        format!(
            "directory.user may not read {attribute} of {dn}: see \"Set up login with Active \
             Directory\" in the manual"
        )
    };
    let sid = entry.all("objectSid").find_map(sid_text).ok_or_else(|| hidden("objectSid"))?;
    let name = entry.text("sAMAccountName").ok_or_else(|| hidden("sAMAccountName"))?;
    let flags = entry.number("userAccountControl").ok_or_else(|| hidden("userAccountControl"))?;

    // Every account is in its primary group at least.
    let member_of: BTreeSet<_> = entry.all("tokenGroups").filter_map(sid_text).collect();
    if member_of.is_empty() {
        return Err(hidden("tokenGroups"));
    }

    let names = group_names(connection, base, &member_of).await?;
    let groups = member_of.iter().chain(&names).map(String::as_str);
    let claims = LoginClaims::new(entry.text("displayName").unwrap_or_default(), name, groups);
    let claims = LoginClaims { login_digest: rules.login_digest, ..claims };

    let accounts = rules.account_domains.iter().map(|domain| User::new(domain.as_str(), name));
    let accounts = accounts.collect::<Result<_, _>>().map_err(|error| error.to_string())?;
    let subject = OidcSubject::of_directory(&sid).map_err(|error| error.to_string())?;

    let end = now.as_millis().saturating_add(limits::MAX_ACCESS_TOKEN_AGE_S * 1000);
    let caller = Caller::from_token(subject, Timestamp::from_millis(end), claims, None);

    let has_expired = time_ms(&entry, "accountExpires").is_some_and(|at| at <= now.as_millis());
    Ok(Some(Account {
        dn: dn.clone(),
        caller: caller.with_accounts(accounts),
        is_enabled: flags & DISABLED == 0 && !has_expired,
        lockout: lockout(connection, base, &entry, now).await?,
    }))
}

/// Returns the LDAP filters that may find the account, in the order in which they are tried.
fn filters(query: AccountQuery<'_>, base: &str) -> Vec<String> {
    let equals = |attribute: &str, value: &str| format!("({attribute}={})", ldap_escape(value));
    let text = match query {
        AccountQuery::Sid(sid) => return vec![equals("objectSid", sid)],
        AccountQuery::Name(text) => text.trim(),
    };
    let Ok(user) = text.parse::<User>() else { return Vec::new() };

    let by_account_name = equals("sAMAccountName", user.name());
    if text.contains('\\') || user.domain().is_empty() {
        return vec![by_account_name];
    }

    // An account can log in as `name@dns.domain` even if its user principal name differs.
    let is_own_domain =
        format!("DC={}", user.domain().replace('.', ",DC=")).eq_ignore_ascii_case(base);
    let by_principal_name = Some(equals("userPrincipalName", text));
    by_principal_name.into_iter().chain(is_own_domain.then_some(by_account_name)).collect()
}

/// Returns the account names of the groups with these SIDs.
async fn group_names(
    connection: &mut Connection,
    base: &str,
    sids: &BTreeSet<String>,
) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    for chunk in Vec::from_iter(sids).chunks(GROUPS_PER_SEARCH) {
        let any_sid: String = chunk.iter().map(|sid| format!("(objectSid={sid})")).collect();
        let filter = format!("(&(objectClass=group)(|{any_sid}))");
        let groups = connection.search(base, &filter, &["sAMAccountName"]).await?;
        let account_names = groups.iter().filter_map(|group| group.text("sAMAccountName"));
        names.extend(account_names.map(str::to_owned));
    }

    // A group must not be able to take the place of a SID by having it as its name.
    names.retain(|name| OidcSubject::of_directory(&name.to_uppercase()).is_err());
    Ok(names)
}

/// Reads the lockout policy that applies to an account.
async fn lockout(
    connection: &mut Connection,
    base: &str,
    account: &Entry,
    now: Timestamp,
) -> Result<Lockout, String> {
    let values = |entry: Entry, [threshold, window]: [&str; 2]| {
        // A duration is a negative number of units of 100 nanoseconds.
        let window_ms = entry.number(window)?.unsigned_abs() / 10_000;
        Some((u32::try_from(entry.number(threshold)?).ok()?, window_ms))
    };

    let domain = values(connection.read(base, &DOMAIN_POLICY).await?, DOMAIN_POLICY);
    let domain = domain.ok_or("directory.user may not read the domain's lockout policy")?;
    let policy = match account.text("msDS-ResultantPSO") {
        Some(dn) => values(connection.read(dn, &ACCOUNT_POLICY).await?, ACCOUNT_POLICY),
        None => Some(domain),
    };

    let (threshold, window_ms) = policy.unzip();
    let window_ms = window_ms.unwrap_or(domain.1);

    let is_recent = |at: u64| now.as_millis() < at.saturating_add(window_ms);
    let wrong_passwords = account.number("badPwdCount").unwrap_or_default();
    let wrong_passwords = if time_ms(account, "badPasswordTime").is_some_and(is_recent) {
        wrong_passwords
    } else {
        0
    };

    let flags = account.number("msDS-User-Account-Control-Computed").unwrap_or_default();
    let is_exhausted = flags & LOCKED != 0
        || threshold
            .is_some_and(|threshold| threshold > 1 && wrong_passwords >= i64::from(threshold - 1));
    // Without a known threshold and window, the controller's count has no meaning.
    let domain_count =
        threshold.and_then(|_| u32::try_from(wrong_passwords).ok()).unwrap_or_default();
    Ok(Lockout { is_exhausted, domain_count, ..Lockout::new(threshold, window_ms) })
}

/// Returns a time attribute in milliseconds since the Unix epoch; `None` if it is unset.
fn time_ms(entry: &Entry, attribute: &str) -> Option<u64> {
    let ticks = entry.number(attribute).filter(|ticks| *ticks > 0)?;
    Some((ticks.unsigned_abs() / 10_000).saturating_sub(WINDOWS_EPOCH_OFFSET_MS))
}

/// Converts a binary SID to its text form ([MS-DTYP] 2.4.2).
pub(super) fn sid_text(bytes: &[u8]) -> Option<String> {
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
        assert_eq!(sid_text(&administrators).unwrap(), "S-1-5-32-544");
        for length in 0..administrators.len() {
            assert_eq!(sid_text(&administrators[..length]), None);
        }
    }
}
