//! Reads of the CAs of devices, of enrolment tokens and of enrolments.

use holdfast_core::domain::{DeviceId, ShownCertificate, TokenId};

use super::{SCAN_RECORDS, Source, after, decoded, keys, record};
use crate::records::{Enrolment, Token};
use crate::{AgentCa, Store, StoreError, Table};

/// The CAs of devices, the first one first.
///
/// # Errors
/// A local fault of the store.
pub fn agent_cas(store: &impl Store) -> Result<Vec<AgentCa>, StoreError> {
    agent_cas_from(store)
}

pub(crate) fn agent_cas_from(source: &impl Source) -> Result<Vec<AgentCa>, StoreError> {
    let records = source.range(Table::Keyring, keys::AGENT_CA_PREFIX, &[], SCAN_RECORDS)?;
    decoded(Table::Keyring, &records)
}

/// Whether a device comes with a certificate of another CA than the newest: so that one can be withdrawn, it gets one of the newest at any
/// time.
///
/// # Errors
/// A local fault of the store.
pub fn moves(store: &impl Store, shown: Option<ShownCertificate>) -> Result<bool, StoreError> {
    moves_from(store, shown)
}

pub(crate) fn moves_from(
    source: &impl Source,
    shown: Option<ShownCertificate>,
) -> Result<bool, StoreError> {
    let Some(signed_by) = shown.and_then(|shown| shown.agent_ca) else { return Ok(false) };
    let newest = agent_cas_from(source)?.pop();
    Ok(newest.is_some_and(|newest| signed_by != newest.number))
}

/// How many there are.
pub(crate) fn agent_ca_count(source: &impl Source) -> Result<u32, StoreError> {
    let records = source.range(Table::Keyring, keys::AGENT_CA_PREFIX, &[], SCAN_RECORDS)?;
    Ok(u32::try_from(records.len()).unwrap_or(u32::MAX))
}

/// An enrolment token.
///
/// # Errors
/// A local fault of the store.
pub fn token(store: &impl Store, id: TokenId) -> Result<Option<Token>, StoreError> {
    token_from(store, id)
}

pub(crate) fn token_from(source: &impl Source, id: TokenId) -> Result<Option<Token>, StoreError> {
    record(source, Table::Tokens, &keys::token(id))
}

/// At most `limit` enrolment tokens in the order of their ids; the first, or those after one.
///
/// # Errors
/// A local fault of the store.
pub fn tokens(
    store: &impl Store,
    after_token: Option<TokenId>,
    limit: usize,
) -> Result<Vec<Token>, StoreError> {
    tokens_from(store, after_token, limit)
}

pub(crate) fn tokens_from(
    source: &impl Source,
    after_token: Option<TokenId>,
    limit: usize,
) -> Result<Vec<Token>, StoreError> {
    let start = after_token.map(|id| after(&keys::token(id)));
    let records = source.range(Table::Tokens, &[], start.as_deref().unwrap_or_default(), limit)?;
    decoded(Table::Tokens, &records)
}

/// What is known of a device's certificates.
///
/// # Errors
/// A local fault of the store.
pub fn enrolment(store: &impl Store, device: DeviceId) -> Result<Option<Enrolment>, StoreError> {
    enrolment_from(store, device)
}

pub(crate) fn enrolment_from(
    source: &impl Source,
    device: DeviceId,
) -> Result<Option<Enrolment>, StoreError> {
    record(source, Table::Enrolments, &keys::device(device))
}
