//! Queries of the credentials of a person, and of the logins that were used.

use std::collections::BTreeSet;

use holdfast_core::domain::{Actor, SettingGroup, Settings};

use crate::query::{
    SCAN_RECORDS, Source, codec, corruption_error, key_successor, keys, read_record, settings_from,
};
use crate::records::{KnownLogin, Person};
use crate::{CodecError, Rejection, Store, StoreError, Table};

/// Returns the link of a credential, or `None` if it has none.
pub(crate) fn person_from(
    source: &impl Source,
    credential: &Actor,
) -> Result<Option<Person>, StoreError> {
    // Most calls come from devices. Devices have no links, so the read is skipped for them.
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
    match person_from(source, actor)? {
        Some(person) => Ok(person.credentials),
        None => Ok(BTreeSet::from([actor.clone()])),
    }
}

/// Returns whether the certificate has a link that states which logins its holder has at the
/// currently configured identity provider. A link to the logins of another issuer does not count.
pub(crate) fn is_linked_from(
    source: &impl Source,
    certificate: &Actor,
) -> Result<bool, StoreError> {
    let Some(person) = person_from(source, certificate)? else { return Ok(false) };
    let settings = settings_from(source, &[SettingGroup::Login])?;

    // One entry per linked login: whether it belongs to the configured provider. A link without any
    // login is valid, and states that the holder has no login.
    let logins: Vec<bool> = person
        .credentials
        .iter()
        .filter_map(|credential| is_current_login(&settings, credential))
        .collect();
    Ok(person.provider == settings.provider_digest()
        && (logins.is_empty() || logins.contains(&true)))
}

/// Returns whether a login is of the configured provider, or `None` if `actor` is no login.
pub(in crate::query) fn is_current_login(settings: &Settings, actor: &Actor) -> Option<bool> {
    let Actor::Oidc(login) = actor else { return None };
    Some(login.issuer().map(|issuer| issuer.as_str()) == settings.get("oidc.issuer"))
}

/// Returns false for a login whose provider is no longer configured, and true for any other actor.
pub(in crate::query) fn can_authenticate(settings: &Settings, actor: &Actor) -> bool {
    is_current_login(settings, actor).is_none_or(|is_current| is_current && settings.has_login())
}

/// Returns whether any two of the credentials count as two people.
pub(crate) fn has_two_people(
    source: &impl Source,
    credentials: &BTreeSet<Actor>,
) -> Result<bool, StoreError> {
    for (index, first) in credentials.iter().enumerate() {
        for second in credentials.iter().take(index) {
            if two_people_refusal(source, first, second)?.is_none() {
                return Ok(true);
            }
        }
    }

    Ok(false)
}

/// Returns the reason why two credentials do not count as two people, or `None` if they do. A
/// certificate and a login could belong to the same person. They therefore count as two people only
/// if the certificate has a link that states which logins its holder has.
pub(crate) fn two_people_refusal(
    source: &impl Source,
    first: &Actor,
    second: &Actor,
) -> Result<Option<Rejection>, StoreError> {
    if credentials_from(source, first)?.contains(second) {
        return Ok(Some(Rejection::SecondPersonRequired));
    }

    let certificate = match (first, second) {
        (Actor::Operator(_), Actor::Oidc(_)) => first,
        (Actor::Oidc(_), Actor::Operator(_)) => second,
        _ => return Ok(None),
    };

    if is_linked_from(source, certificate)? {
        return Ok(None);
    }
    Ok(Some(Rejection::CertificateNotLinked(certificate.clone())))
}

pub(crate) fn provider_digest_from(source: &impl Source) -> Result<[u8; 32], StoreError> {
    Ok(settings_from(source, &[SettingGroup::Login])?.provider_digest())
}

/// Returns what the provider asserted when a login was last used, or `None` if the login was never
/// used or was erased. For a certificate, the record holds only the time at which it last used a
/// login link.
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
pub(in crate::query) fn select_logins(
    store: &impl Store,
    is_selected: impl Fn(&Actor, &KnownLogin) -> bool,
) -> Result<BTreeSet<Actor>, StoreError> {
    let mut selected = BTreeSet::new();
    visit_logins(store, |actor, login| {
        if is_selected(&actor, &login) {
            selected.insert(actor);
        }
        Ok(())
    })?;
    Ok(selected)
}

/// Calls `visit` with each login that was ever used.
pub(super) fn visit_logins(
    store: &impl Store,
    mut visit: impl FnMut(Actor, KnownLogin) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let mut from = Vec::new();
    loop {
        let records = store.scan(Table::Logins, &[], &from, SCAN_RECORDS)?;
        let Some((last, _)) = records.last() else { return Ok(()) };
        from = key_successor(last);

        for (key, value) in &records {
            let actor = keys::parse_login(key)
                .ok_or(CodecError::Missing("login"))
                .map_err(corruption_error(Table::Logins))?;
            let login = codec::decode(key, value).map_err(corruption_error(Table::Logins))?;
            visit(actor, login)?;
        }
    }
}

/// Returns the logins that were last used with a group that had a grant at that time.
pub(in crate::query) fn group_members(source: &impl Source) -> Result<Vec<Actor>, StoreError> {
    let prefix = keys::GROUP_MEMBER_PREFIX;
    let records = source.range(Table::Controls, prefix, &[], usize::MAX)?;
    records
        .iter()
        .map(|(key, _)| keys::parse_login(key.strip_prefix(prefix)?))
        .collect::<Option<_>>()
        .ok_or(CodecError::Missing("login"))
        .map_err(corruption_error(Table::Controls))
}
