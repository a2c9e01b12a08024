//! Queries of the tokens of service accounts. They do not check the expiry.

use holdfast_core::domain::{TokenId, limits};

use crate::query::{Source, decode_records, keys, read_record};
use crate::records::ServiceToken;
use crate::{Store, StoreError, Table};

/// Returns the token with this id, or `None` if it was revoked or never issued.
pub fn service_token(store: &impl Store, id: TokenId) -> Result<Option<ServiceToken>, StoreError> {
    service_token_from(store, id)
}

pub(crate) fn service_token_from(
    source: &impl Source,
    id: TokenId,
) -> Result<Option<ServiceToken>, StoreError> {
    read_record(source, Table::Controls, &keys::service_token(id))
}

/// Returns all tokens, ordered by id.
pub fn service_tokens(store: &impl Store) -> Result<Vec<ServiceToken>, StoreError> {
    service_tokens_from(store)
}

pub(crate) fn service_tokens_from(source: &impl Source) -> Result<Vec<ServiceToken>, StoreError> {
    let prefix = keys::SERVICE_TOKEN_PREFIX;
    let limit = limits::MAX_SERVICE_TOKENS;
    let records = source.range(Table::Controls, prefix, &[], limit)?;
    decode_records(Table::Controls, &records)
}
