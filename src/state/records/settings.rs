//! Stored records of the settings and of their history.

use holdfast_core::domain::SettingEdit;

/// The settings of one group that differ from their defaults. A group without any has no record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct GroupSettings {
    pub(crate) values: Vec<SettingEdit>,
}

/// The most recent changes of settings. Only references to the audit log are stored, so that the
/// erasure of a user and the retention period need not know this record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SettingHistory {
    /// The sequence numbers of the audit records, oldest first.
    pub(crate) sequences: Vec<u64>,
}
