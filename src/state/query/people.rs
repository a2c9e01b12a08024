//! Queries of the credentials of a person, and of the logins that were used.

use std::collections::BTreeSet;

use holdfast_core::domain::{Actor, SettingGroup};

use super::{
    SCAN_RECORDS, Source, codec, corruption_error, key_successor, keys, read_record, settings_from,
};
use crate::records::{KnownLogin, Person};
use crate::{CodecError, Store, StoreError, Table};

/// Returns the link of a credential, or `None` if it has none.
pub(crate) fn person_from(
    source: &impl Source,
    credential: &Actor,
) -> Result<Option<Person>, StoreError> {
    // Devices make most calls, and have no links.
    if !credential.is_operator() {
        return Ok(None);
    }
    read_record(source, Table::Controls, &keys::person(credential))
}

/// Returns all credentials of the person who has `actor`, including `actor`.
pub fn credentials_of(store: &impl Store, actor: &Actor) -> Result<BTreeSet<Actor>, StoreError> {
    credentials_from(store, actor)
}

pub(crate) fn credentials_from(
    source: &impl Source,
    actor: &Actor,
) -> Result<BTreeSet<Actor>, StoreError> {
    let person = person_from(source, actor)?;
    Ok(person.map_or_else(|| [actor.clone()].into(), |person| person.credentials))
}

/// Returns whether a link states which logins the holder of a certificate has at the identity
/// provider that is configured now. A link to logins of another issuer does not state that.
pub(crate) fn is_linked_from(
    source: &impl Source,
    certificate: &Actor,
) -> Result<bool, StoreError> {
    let Some(person) = person_from(source, certificate)? else { return Ok(false) };
    let settings = settings_from(source, &[SettingGroup::Login])?;
    let is_current = |one: &Actor| match one {
        Actor::Oidc(login) => {
            Some(login.issuer().map(|issuer| issuer.as_str()) == settings.get("oidc.issuer"))
        }
        Actor::Operator(_) | Actor::Agent(_) | Actor::Node(_) => None,
    };
    let logins: Vec<bool> = person.credentials.iter().filter_map(is_current).collect();
    Ok(person.provider == settings.provider_digest()
        && (logins.is_empty() || logins.contains(&true)))
}

pub(crate) fn provider_digest_from(source: &impl Source) -> Result<[u8; 32], StoreError> {
    Ok(settings_from(source, &[SettingGroup::Login])?.provider_digest())
}

/// Returns what was asserted when a login was last used, or `None` if it never was, if it was
/// erased, or if `actor` is no login.
pub fn known_login(store: &impl Store, actor: &Actor) -> Result<Option<KnownLogin>, StoreError> {
    known_login_from(store, actor)
}

pub(crate) fn known_login_from(
    source: &impl Source,
    actor: &Actor,
) -> Result<Option<KnownLogin>, StoreError> {
    read_record(source, Table::Logins, &keys::login(actor))
}

/// Returns the logins that `is_selected` accepts. This reads all logins, so it is not for the state
/// machine.
pub(super) fn select_logins(
    store: &impl Store,
    is_selected: impl Fn(&Actor, &KnownLogin) -> bool,
) -> Result<BTreeSet<Actor>, StoreError> {
    let (mut found, mut from) = (BTreeSet::new(), Vec::new());
    loop {
        let records = store.scan(Table::Logins, &[], &from, SCAN_RECORDS)?;
        let Some((last, _)) = records.last() else { return Ok(found) };
        from = key_successor(last);
        for (key, value) in &records {
            let actor = keys::parse_login(key).ok_or(CodecError::Missing("login"));
            let actor = actor.map_err(corruption_error(Table::Logins))?;
            let login = codec::decode(key, value).map_err(corruption_error(Table::Logins))?;
            if is_selected(&actor, &login) {
                found.insert(actor);
            }
        }
    }
}
