//! The commands with which the leader applies the retention periods.

use std::collections::BTreeSet;

use holdfast_core::domain::{AuditAction, AuditPosition, DeviceId};

/// A bounded step of retention. The actor is the leader, and the state machine checks each step
/// again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RetentionStep {
    /// Counts one day of the waiting periods, however far the clock has advanced.
    CountDay,
    /// Cancels a scheduled deletion that is no longer permitted, or deletes the next records of a
    /// device whose waiting period has ended.
    AdvanceDeletion(DeviceId),
    /// Drops the audit records that an archive holds.
    DropAudit(AuditArchive),
}

impl RetentionStep {
    /// Returns the action under which a refusal of the step is audited.
    pub(crate) const fn action(&self) -> AuditAction {
        match self {
            Self::CountDay | Self::AdvanceDeletion(_) => AuditAction::DeviceDelete,
            Self::DropAudit(_) => AuditAction::AuditArchive,
        }
    }
}

/// An archive of the oldest audit records, which the leader has stored, read back and verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditArchive {
    /// The sequence number of the archive's first record.
    pub first: u64,
    /// The sequence number and hash of the archive's last record.
    pub last: AuditPosition,
    /// The archive's file at the backup location.
    pub file: super::StoredFile,
    /// The destinations that the leader forwards to, which must have received the records.
    pub feeds: BTreeSet<Destination>,
}

holdfast_core::named_enum! {
    /// A destination that audit records are forwarded to.
    #[derive(PartialOrd, Ord)]
    pub enum Destination {
        /// Audit records are appended to a file.
        File = "file",
        /// Audit records are forwarded to a syslog server.
        Syslog = "syslog",
        /// Audit records are posted to a webhook.
        Webhook = "webhook",
        /// Disclosures in the audit log are notified by mail to the users of the affected devices.
        Mail = "mail",
    }
}
