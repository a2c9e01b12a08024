//! Stored records of erasures.

use holdfast_core::domain::Timestamp;

use crate::DataSubject;

/// The progress of the erasure of one user's personal data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Erasure {
    /// Sequence number of the `user-erase` audit record. The erasure covers the audit log up to and
    /// including that record.
    pub number: u64,
    /// Whose data is erased; `None` once the erasure has finished.
    pub person: Option<DataSubject>,
    pub stage: ErasureStage,
    /// Sequence number of the last audit record that the current stage has read.
    pub read: u64,
    /// The number of audit records of which a part was erased.
    pub erased: u64,
    /// The number of audit records that were kept because their device is under a legal hold.
    pub held: u64,
    /// The number of records of privileged actions in which the person's name was kept.
    pub privileged: u64,
    pub begun_at: Timestamp,
    /// When the erasure finished; zero until then.
    pub finished_at: Timestamp,
}

/// The stages of an erasure, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErasureStage {
    /// The user is removed from the tables other than the audit log.
    Devices,
    /// The audit records are erased.
    AuditLog,
    /// Nothing is left to do.
    Finished,
}
