//! Queries of agent CAs, enrolment tokens and enrolments.

pub(super) mod placement;
pub(super) mod renewal;

use holdfast_core::domain::{DeviceId, PresentedCertificate, TokenId};

use super::{SCAN_RECORDS, Source, decode_records, key_successor, keys, read_record};
use crate::records::{Enrolment, Token};
use crate::{AgentCa, Store, StoreError, Table};

/// Returns the agent CAs, oldest first.
pub fn agent_cas(store: &impl Store) -> Result<Vec<AgentCa>, StoreError> {
    agent_cas_from(store)
}

pub(crate) fn agent_cas_from(source: &impl Source) -> Result<Vec<AgentCa>, StoreError> {
    let records = source.range(Table::Keyring, keys::AGENT_CA_PREFIX, &[], SCAN_RECORDS)?;
    decode_records(Table::Keyring, &records)
}

/// Returns true if the device's certificate was issued by a CA other than the newest. The device
/// may then renew at any time, so that the older CA can be withdrawn.
pub fn needs_ca_migration(
    store: &impl Store,
    presented: Option<PresentedCertificate>,
) -> Result<bool, StoreError> {
    needs_ca_migration_from(store, presented)
}

pub(crate) fn needs_ca_migration_from(
    source: &impl Source,
    presented: Option<PresentedCertificate>,
) -> Result<bool, StoreError> {
    let Some(issuer_number) = presented.and_then(|presented| presented.agent_ca) else {
        return Ok(false);
    };
    let newest = agent_cas_from(source)?.pop();
    Ok(newest.is_some_and(|newest| issuer_number != newest.number))
}

/// Returns the number of agent CAs that the cluster has created, including withdrawn ones.
pub(crate) fn agent_ca_count(source: &impl Source) -> Result<u32, StoreError> {
    let records = source.range(Table::Keyring, keys::AGENT_CA_PREFIX, &[], SCAN_RECORDS)?;
    Ok(u32::try_from(records.len()).unwrap_or(u32::MAX))
}

/// Returns an enrolment token by id.
pub fn token(store: &impl Store, id: TokenId) -> Result<Option<Token>, StoreError> {
    token_from(store, id)
}

pub(crate) fn token_from(source: &impl Source, id: TokenId) -> Result<Option<Token>, StoreError> {
    read_record(source, Table::Tokens, &keys::token(id))
}

/// Returns at most `limit` enrolment tokens in id order, starting after `after_token` if given.
pub fn tokens(
    store: &impl Store,
    after_token: Option<TokenId>,
    limit: usize,
) -> Result<Vec<Token>, StoreError> {
    tokens_from(store, after_token, limit)
}

/// Returns all enrolment tokens in id order. There are at most `limits::MAX_TOKENS`.
pub fn all_tokens(store: &impl Store) -> Result<Vec<Token>, StoreError> {
    let mut all_pages: Vec<Token> = Vec::new();
    loop {
        let page = tokens(store, all_pages.last().map(|token| token.id), SCAN_RECORDS)?;
        if page.is_empty() {
            return Ok(all_pages);
        }
        all_pages.extend(page);
    }
}

pub(crate) fn tokens_from(
    source: &impl Source,
    after_token: Option<TokenId>,
    limit: usize,
) -> Result<Vec<Token>, StoreError> {
    let start = after_token.map(|id| key_successor(&keys::token(id))).unwrap_or_default();
    let records = source.range(Table::Tokens, &[], &start, limit)?;
    decode_records(Table::Tokens, &records)
}

/// Returns a device's enrolment record, which lists its certificates.
pub fn enrolment(store: &impl Store, device: DeviceId) -> Result<Option<Enrolment>, StoreError> {
    enrolment_from(store, device)
}

pub(crate) fn enrolment_from(
    source: &impl Source,
    device: DeviceId,
) -> Result<Option<Enrolment>, StoreError> {
    read_record(source, Table::Enrolments, &keys::device(device))
}
