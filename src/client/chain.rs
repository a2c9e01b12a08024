//! Verifies the audit log's hash chain as records stream in.
//!
//! Each record's hash is computed here from its fields, encoded as
//! `docs/reference/formats-audit.md` specifies. The server's hashes and canonical bytes are not
//! trusted: they must match the computed ones.

use std::net::IpAddr;

use holdfast_core::domain::{
    Actor, AuditPosition, AuditRecord, ChainError, FieldError, KeyVersion, Reason, Text, Timestamp,
    User, verify_hashed_record,
};
use holdfast_proto::v1;

use super::error::ClientError;

/// An incremental verifier of the audit log's hash chain.
#[derive(Debug, Clone, Default)]
pub struct ChainVerifier {
    head: AuditPosition,
    last_time: Timestamp,
}

impl ChainVerifier {
    /// Creates a verifier that starts at the beginning of the audit log's hash chain.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a verifier that continues the audit log's hash chain after the trusted position
    /// `head`.
    pub const fn after(head: AuditPosition) -> Self {
        Self { head, last_time: Timestamp::from_millis(0) }
    }

    /// Returns the sequence number and hash of the last verified audit record, or the starting
    /// position if none has been verified.
    pub const fn head(&self) -> AuditPosition {
        self.head
    }

    /// Verifies the next audit record against the hash chain, and advances the verifier.
    ///
    /// # Errors
    /// Fails if the record does not continue the chain, or its fields differ from the bytes that
    /// were hashed.
    pub fn verify_next(&mut self, record: &v1::AuditRecord) -> Result<(), ClientError> {
        self.verify_message(record).map(drop)
    }

    /// Verifies the next audit record against the hash chain, and returns it as a domain type.
    pub(super) fn verify_message(
        &mut self,
        record: &v1::AuditRecord,
    ) -> Result<AuditRecord, ClientError> {
        let broken = |what: String| broken(record.sequence, &what);
        let parse_record = parse_record(record).map_err(|error| broken(error.to_string()))?;
        if parse_record.canonical() != record.canonical {
            return Err(broken("its fields are not the bytes that were hashed".to_owned()));
        }
        let hash = record.hash.as_ref().try_into();
        let hash = hash.map_err(|_| broken("its hash is not 32 bytes long".to_owned()))?;
        self.verify_record(&parse_record, hash)?;
        Ok(parse_record)
    }

    /// Verifies the next audit record against the hash chain, given only its fields and its
    /// expected hash.
    pub(super) fn verify_record(
        &mut self,
        record: &AuditRecord,
        hash: [u8; 32],
    ) -> Result<(), ClientError> {
        let head = verify_hashed_record(self.head, self.last_time, record, hash);
        self.head = head.map_err(|error: ChainError| ClientError::AuditChain(error.to_string()))?;
        self.last_time = record.time;
        Ok(())
    }

    /// Checks that the verified audit records end at the head that a server reported, and returns
    /// that position.
    ///
    /// # Errors
    /// Fails if the hash chain ends elsewhere.
    pub fn finish(&self, head: &v1::AuditHead) -> Result<AuditPosition, ClientError> {
        if self.head.sequence == head.sequence && self.head.hash.as_slice() == head.hash.as_ref() {
            return Ok(self.head);
        }
        let what = format!(
            "it ends at record {}, but the server named record {} with hash {} as its head",
            self.head.sequence,
            head.sequence,
            hex::encode(&head.hash)
        );
        Err(ClientError::AuditChain(what))
    }
}

fn broken(number: u64, what: &str) -> ClientError {
    ClientError::AuditChain(format!("record {number}: {what}"))
}

fn optional<T: std::str::FromStr<Err = FieldError>>(text: &str) -> Result<Option<T>, FieldError> {
    if text.is_empty() { Ok(None) } else { text.parse().map(Some) }
}

fn address(text: &str) -> Result<Option<IpAddr>, FieldError> {
    let parsed = (!text.is_empty()).then(|| text.parse()).transpose();
    parsed.map_err(|_| FieldError::new("address", "must be an IP address"))
}

/// Converts a protobuf audit record to the domain type. The result is unverified until it has been
/// checked against the hash chain.
pub(super) fn parse_record(record: &v1::AuditRecord) -> Result<AuditRecord, FieldError> {
    let position = record.position.unwrap_or_default();
    let actor: Option<Actor> = optional(&record.actor)?;
    let reason = match &record.reason {
        Some(reason) if !reason.code.is_empty() || !reason.text.is_empty() => {
            Some(Reason::new(&reason.code, reason.text.clone())?)
        }
        Some(_) | None => None,
    };
    let user = match &record.user {
        Some(user) if !user.name.is_empty() || !user.domain.is_empty() => {
            Some(User::new(user.domain.clone(), user.name.clone())?)
        }
        Some(_) | None => None,
    };
    let previous_hash = record.previous_hash.as_ref().try_into();
    Ok(AuditRecord {
        sequence: record.sequence,
        time: Timestamp::from_millis(record.time_ms),
        log_term: position.term,
        log_index: position.index,
        count: record.count,
        actor,
        action: record.action.parse()?,
        outcome: record.outcome.as_str().into(),
        request_id: optional(&record.request_id)?,
        device: optional(&record.device_id)?,
        volume: optional(&record.volume_id)?,
        protector: optional(&record.protector_id)?,
        version: KeyVersion::new(record.version),
        reason,
        user,
        ticket: Text::name("ticket", record.ticket.clone())?,
        detail: Text::free("detail", record.detail.clone())?,
        address: address(&record.address)?,
        previous_hash: previous_hash
            .map_err(|_| FieldError::new("previous_hash", "must have 32 bytes"))?,
    })
}
