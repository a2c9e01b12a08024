//! Queries of the keyring and the seal status.

pub(super) mod sealed;

use super::{
    SCAN_RECORDS, Source, agent_cas_from, decode_records, key_successor, keys, read_record,
};
use crate::records::{Keyring, Seal};
use crate::{EpochRecord, Store, StoreError, Table};

/// Returns the keyring, or `None` before bootstrap.
pub fn keyring(store: &impl Store) -> Result<Option<Keyring>, StoreError> {
    keyring_from(store)
}

pub(crate) fn keyring_from(source: &impl Source) -> Result<Option<Keyring>, StoreError> {
    let Some((cluster, root_check)) = read_record(source, Table::Keyring, keys::ROOT)? else {
        return Ok(None);
    };

    let missing_record_error = || StoreError::Corrupt {
        table: Table::Keyring,
        problem: "the signer or the first epoch is missing".to_owned(),
    };
    let signer =
        read_record(source, Table::Keyring, keys::SIGNER)?.ok_or_else(missing_record_error)?;

    let mut epochs = Vec::new();
    let mut start = Vec::new();
    loop {
        let records = source.range(Table::Keyring, keys::EPOCH_PREFIX, &start, SCAN_RECORDS)?;
        epochs.extend(decode_records::<EpochRecord>(Table::Keyring, &records)?);
        match records.last() {
            Some((key, _)) if records.len() == SCAN_RECORDS => start = key_successor(key),
            _ => break,
        }
    }
    if epochs.is_empty() {
        return Err(missing_record_error());
    }

    let shares = read_record(source, Table::Keyring, keys::SHARES)?;
    let agent_cas = agent_cas_from(source)?;
    Ok(Some(Keyring { cluster, root_check, signer, epochs, shares, agent_cas }))
}

/// Returns the record of who sealed the cluster, or `None` if the cluster is not sealed.
pub fn seal(store: &impl Store) -> Result<Option<Seal>, StoreError> {
    read_record(store, Table::Keyring, keys::SEAL)
}
