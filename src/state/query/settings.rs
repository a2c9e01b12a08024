//! Queries of the replicated settings.

use holdfast_core::domain::Settings;

use super::{Source, keys, read_record};
use crate::{Store, StoreError, Table};

/// Returns the cluster's settings. A setting that was never changed has its default value.
///
/// # Errors
/// Returns an error if the store cannot be read.
pub fn settings(store: &impl Store) -> Result<Settings, StoreError> {
    settings_from(store)
}

pub(crate) fn settings_from(source: &impl Source) -> Result<Settings, StoreError> {
    Ok(read_record(source, Table::Controls, keys::SETTINGS)?.unwrap_or_default())
}
