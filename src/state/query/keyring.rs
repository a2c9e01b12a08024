//! The escrow keys, and whether the cluster is sealed.

use super::{SCAN_RECORDS, Source, after, agent_cas_from, decoded, keys, record};
use crate::records::{Keyring, Seal};
use crate::{EpochRecord, Store, StoreError, Table};

/// The keyring; `None` before the bootstrap.
///
/// # Errors
/// A local fault of the store; a keyring without signer or epoch is one.
pub fn keyring(store: &impl Store) -> Result<Option<Keyring>, StoreError> {
    keyring_from(store)
}

pub(crate) fn keyring_from(source: &impl Source) -> Result<Option<Keyring>, StoreError> {
    let Some((cluster, root_check)) = record(source, Table::Keyring, keys::ROOT)? else {
        return Ok(None);
    };
    let missing = || StoreError::Corrupt {
        table: Table::Keyring,
        what: "the signer or the first epoch is missing".to_owned(),
    };
    let signer = record(source, Table::Keyring, keys::SIGNER)?.ok_or_else(missing)?;
    let mut epochs = Vec::new();
    let mut from = Vec::new();
    loop {
        let records = source.range(Table::Keyring, keys::EPOCH_PREFIX, &from, SCAN_RECORDS)?;
        epochs.extend(decoded::<EpochRecord>(Table::Keyring, &records)?);
        match records.last() {
            Some((key, _)) if records.len() == SCAN_RECORDS => from = after(key),
            _ => break,
        }
    }
    if epochs.is_empty() {
        return Err(missing());
    }
    let shares = record(source, Table::Keyring, keys::SHARES)?;
    let agent_cas = agent_cas_from(source)?;
    Ok(Some(Keyring { cluster, root_check, signer, epochs, shares, agent_cas }))
}

/// Who sealed the cluster; `None` if it is not sealed.
///
/// # Errors
/// A local fault of the store.
pub fn seal(store: &impl Store) -> Result<Option<Seal>, StoreError> {
    record(store, Table::Keyring, keys::SEAL)
}
