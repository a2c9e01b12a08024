//! The rule that decides which person a name selects.
//!
//! Many identity providers let people choose their own full name, user name and mail address. Such
//! a name only finds candidates, among which an administrator chooses by identity.

use std::collections::BTreeSet;

use holdfast_core::domain::{Actor, Grantee, SettingGroup, Settings, User};

use super::credentials::{configured_credentials, is_listed_as_denied};
use super::people::{credentials_from, is_current_login, known_login_from, select_logins};
use crate::query::settings_from;
use crate::records::KnownLogin;
use crate::{Store, StoreError};

/// The result of looking up the name of a person.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PersonLookup {
    /// The name proves that this credential is meant.
    Selected(Actor),
    /// The name selects nobody. These credentials, of which there may be none, have it.
    Candidates(BTreeSet<Actor>),
}

/// Looks up an identity, the name in a certificate, or a name of a login. The prefix `login/`
/// excludes certificates. This reads all logins, so it is not for the state machine.
pub fn look_up_person(store: &impl Store, text: &str) -> Result<PersonLookup, StoreError> {
    match text.parse::<Actor>() {
        Ok(identity) if Grantee::of(&identity).is_some() => {
            return Ok(PersonLookup::Selected(identity));
        }
        Ok(_) => return Ok(PersonLookup::Candidates(BTreeSet::new())),
        Err(_) => {}
    }

    let settings = settings_from(store, &[SettingGroup::Login])?;
    let name = text.strip_prefix(Grantee::LOGIN_PREFIX).unwrap_or(text);
    let domains: Vec<_> = settings.table("self_service.claims").into_keys().collect();
    let mut proven = select_logins(store, |actor, login| {
        has_trusted_name(&settings, &domains, actor, login, name)
    })?;

    // A chosen name cannot obstruct a login's trusted name. It does conflict with a certificate's,
    // because the holder may have an unlinked login, which a denial would miss.
    let mut candidates = match proven.is_empty() {
        true => select_logins(store, |_, login| !name.is_empty() && login.is_named(name))?,
        false => proven.clone(),
    };

    // While nobody can log in, any name is that of a certificate, which may be issued later.
    if let Ok(certificate) = text.parse().map(Actor::Operator)
        && (!settings.has_login() && candidates.is_empty() || is_known(store, &certificate)?)
    {
        proven.insert(certificate.clone());
        candidates.insert(certificate);
    }

    let Some(first) = proven.pop_first() else { return Ok(PersonLookup::Candidates(candidates)) };
    let person = credentials_from(store, &first)?;
    if !candidates.is_subset(&person) {
        return Ok(PersonLookup::Candidates(candidates));
    }

    // A denial is lifted under the identity that it names.
    for credential in candidates {
        if is_listed_as_denied(store, &credential)? {
            return Ok(PersonLookup::Selected(credential));
        }
    }

    Ok(PersonLookup::Selected(first))
}

fn is_known(store: &impl Store, certificate: &Actor) -> Result<bool, StoreError> {
    Ok(configured_credentials(store)?.contains(certificate)
        || is_listed_as_denied(store, certificate)?
        || known_login_from(store, certificate)?.is_some())
}

/// Returns whether `name` is one that a login of the configured provider cannot have chosen: its
/// subject, its account name in Active Directory, or its newest account in one of `domains`, for
/// which an administrator has named the claim.
fn has_trusted_name(
    settings: &Settings,
    domains: &[String],
    actor: &Actor,
    login: &KnownLogin,
    name: &str,
) -> bool {
    let Actor::Oidc(identity) = actor else { return false };

    let is_account = |wanted: User| {
        let domain = match (wanted.domain(), domains) {
            ("", [only]) => Some(only),
            (named, _) => {
                domains.iter().find(|domain_name| domain_name.eq_ignore_ascii_case(named))
            }
        };
        let is_in_domain =
            |account: &&User| domain.is_some_and(|domain_name| domain_name == account.domain());
        let newest = login.accounts.iter().find(is_in_domain);
        newest.is_some_and(|account| account.name().eq_ignore_ascii_case(wanted.name()))
    };

    let is_of_directory = identity.issuer().is_none();
    is_current_login(settings, actor) == Some(true)
        && (identity.subject() == name
            || is_of_directory && login.account_name.as_str().eq_ignore_ascii_case(name)
            || name.parse().is_ok_and(is_account))
}
