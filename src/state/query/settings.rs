//! Queries of the replicated settings.

use std::collections::BTreeSet;

use holdfast_core::domain::{AuditRecord, ServiceSettings, SettingGroup, Settings};

use super::{Source, audit_records, keys, read_record};
use crate::records::{GroupSettings, SettingHistory};
use crate::{Destination, Store, StoreError, Table};

/// Returns the cluster's settings. A setting that was never changed has its default value.
pub fn settings(store: &impl Store) -> Result<Settings, StoreError> {
    settings_from(store)
}

pub(crate) fn settings_from(source: &impl Source) -> Result<Settings, StoreError> {
    Ok(read_record(source, Table::Controls, keys::SETTINGS)?.unwrap_or_default())
}

/// Returns the service settings of these groups.
pub fn service_settings(
    store: &impl Store,
    groups: &[SettingGroup],
) -> Result<ServiceSettings, StoreError> {
    service_settings_from(store, groups)
}

pub(crate) fn service_settings_from(
    source: &impl Source,
    groups: &[SettingGroup],
) -> Result<ServiceSettings, StoreError> {
    let mut settings = ServiceSettings::default();
    for group in groups {
        let stored: Option<GroupSettings> =
            read_record(source, Table::Controls, &keys::service_settings(*group))?;
        settings = settings.with(&stored.unwrap_or_default().values);
    }
    Ok(settings)
}

/// Returns the configured destinations of audit records.
pub fn feeds(store: &impl Store) -> Result<BTreeSet<Destination>, StoreError> {
    let mut feeds = BTreeSet::new();
    for (group, destination) in [
        (SettingGroup::RecordsFile, Destination::File),
        (SettingGroup::Syslog, Destination::Syslog),
        (SettingGroup::Webhook, Destination::Webhook),
        (SettingGroup::Mail, Destination::Mail),
    ] {
        if store.value(Table::Controls, &keys::service_settings(group))?.is_some() {
            feeds.insert(destination);
        }
    }
    Ok(feeds)
}

/// Returns the revision of the settings: the sequence number of the audit record of their last
/// change, or 0 if they were never changed.
pub fn settings_revision(store: &impl Store) -> Result<u64, StoreError> {
    Ok(setting_history_from(store)?.sequences.last().copied().unwrap_or_default())
}

/// Returns the audit records of the most recent changes of settings, oldest first. Records that
/// were archived are left out.
pub fn setting_history(store: &impl Store) -> Result<Vec<AuditRecord>, StoreError> {
    let mut records = Vec::new();
    for sequence in setting_history_from(store)?.sequences {
        records.extend(audit_records(store, sequence, sequence, 1)?);
    }
    Ok(records)
}

pub(crate) fn setting_history_from(source: &impl Source) -> Result<SettingHistory, StoreError> {
    Ok(read_record(source, Table::Controls, keys::SETTING_HISTORY)?.unwrap_or_default())
}
