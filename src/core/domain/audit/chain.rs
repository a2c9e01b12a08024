//! Verification of the audit log's hash chain.

use std::collections::BTreeMap;

use super::{AuditAction, AuditPosition, AuditRecord, Commitment, Detail, PersonalPart};
use crate::domain::Timestamp;

/// The error for a break in the audit log's hash chain: the record at which it occurs, and why.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("audit record {sequence} does not continue the chain: {fault}")]
pub struct ChainError {
    /// The expected sequence number of the first invalid record.
    pub sequence: u64,
    pub fault: ChainFault,
}

/// The way in which a record breaks the hash chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChainFault {
    /// The sequence number is unexpected: a record is missing, duplicated or out of order.
    #[error("its number is {0}")]
    Sequence(u64),
    /// The record's previous hash differs from the hash of the preceding record: one of the two was
    /// modified.
    #[error("its previous hash is not the hash of the record before")]
    PreviousHash,
    /// The record is older than the preceding record, and does not state that the clock was set
    /// back.
    #[error("it is older than the record before")]
    Time,
    /// The record's content does not match a hash known from elsewhere (a receipt or a chain head).
    #[error("its content does not match its hash")]
    KnownHash,
    /// A part of the record is marked as erased but has content. No hash covers that content, so it
    /// could be forged.
    #[error("a part that is marked as erased has content")]
    ErasedField,
    /// A part of the record is marked as erased by the record with this number, but that record
    /// does not list the part. The part was therefore removed without a recorded erasure.
    #[error("it is marked as erased by record {0}, which is not an erasure of it")]
    Unlisted(u64),
}

/// An incremental check that every erased part of the audit log is listed by an `erasure` record.
/// The hash chain alone cannot show this, because erasing a part changes no hash.
#[derive(Debug, Clone, Default)]
pub struct ErasureVerifier {
    /// The erased parts whose `erasure` record has not been read yet, by that record's number.
    awaited: BTreeMap<u64, Vec<AwaitedPart>>,
    erased: u64,
    newest_erasure: u64,
}

/// An erased part of a record that a later `erasure` record must list.
#[derive(Debug, Clone)]
struct AwaitedPart {
    /// The sequence number of the record whose part was erased.
    sequence: u64,
    part: PersonalPart,
}

impl ErasureVerifier {
    /// Checks the next record of a chain without gaps.
    ///
    /// # Errors
    /// Returns the first record with an erased part that its `erasure` record does not list.
    pub fn verify_next(&mut self, record: &AuditRecord) -> Result<(), ChainError> {
        let unlisted_error =
            |sequence, by| ChainError { sequence, fault: ChainFault::Unlisted(by) };

        // Earlier records may name this record as the one that erased their parts. It must then be
        // an `erasure` record and list each of those parts.
        let awaited_parts = self.awaited.remove(&record.sequence).unwrap_or_default();
        for AwaitedPart { sequence, part } in awaited_parts {
            if record.action != AuditAction::Erasure || !record.erased.of(part).contains(&sequence)
            {
                return Err(unlisted_error(sequence, record.sequence));
            }
        }

        // A part can only be erased by a later record. Remember each erased part of this record, to
        // check it when that later record is read.
        for part in PersonalPart::ALL {
            let Commitment::Erased { by, .. } = record.commitment(part) else { continue };
            if by <= record.sequence {
                return Err(unlisted_error(record.sequence, by));
            }

            self.awaited
                .entry(by)
                .or_default()
                .push(AwaitedPart { sequence: record.sequence, part });
            self.newest_erasure = self.newest_erasure.max(by);
        }

        if record.caller.is_erased() || record.subject.is_erased() {
            self.erased = self.erased.saturating_add(1);
        }

        Ok(())
    }

    /// Returns the number of records so far that have an erased part.
    pub const fn erased(&self) -> u64 {
        self.erased
    }

    /// Returns the sequence number of the newest `erasure` record that an erased part names; 0 if
    /// nothing is erased.
    pub const fn newest_erasure(&self) -> u64 {
        self.newest_erasure
    }

    /// Returns the sequence number up to which the chain must be read to confirm every erased part
    /// so far; `None` if all are confirmed.
    pub fn awaited(&self) -> Option<u64> {
        self.awaited.last_key_value().map(|(by, _)| *by)
    }
}

/// Verifies that `records` continue the chain after `start` without a gap, and returns the
/// resulting head. Compare the head with a trusted one (from a receipt or another node): only that
/// comparison authenticates the last record.
///
/// # Errors
/// Returns the first record that does not continue the chain. A modified record is reported as a
/// fault of its successor, so a modification of the last record shows only in the head.
pub fn verify_chain<'a>(
    start: AuditPosition,
    records: impl IntoIterator<Item = &'a AuditRecord>,
) -> Result<AuditPosition, ChainError> {
    let mut head = start;
    let mut time = Timestamp::default();
    for record in records {
        head = verify_link(head, time, record)?;
        time = record.time;
    }

    Ok(head)
}

/// Verifies one record that comes with its hash, as the API sends it, and returns the new head.
/// `previous_time` is the time of the record at `head`. Unlike [`verify_chain`], reports a record
/// whose content does not match its hash directly.
///
/// # Errors
/// Fails if the record does not continue the chain or does not match `hash`.
pub fn verify_hashed_record(
    head: AuditPosition,
    previous_time: Timestamp,
    record: &AuditRecord,
    hash: [u8; 32],
) -> Result<AuditPosition, ChainError> {
    let head = verify_link(head, previous_time, record)?;
    if head.hash != hash {
        return Err(ChainError { sequence: record.sequence, fault: ChainFault::KnownHash });
    }

    Ok(head)
}

fn verify_link(
    head: AuditPosition,
    previous_time: Timestamp,
    record: &AuditRecord,
) -> Result<AuditPosition, ChainError> {
    let sequence = head.sequence.saturating_add(1);
    let fault = if record.sequence != sequence {
        ChainFault::Sequence(record.sequence)
    } else if record.previous_hash != head.hash {
        ChainFault::PreviousHash
    } else if record.time < previous_time && !record.details.has(Detail::ClockSetBack) {
        ChainFault::Time
    } else if record.has_unhashed_fields() {
        ChainFault::ErasedField
    } else {
        return Ok(record.head());
    };

    Err(ChainError { sequence, fault })
}
