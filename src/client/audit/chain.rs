//! Verifies the audit log's hash chain as records stream in.
//!
//! Each record's hash is computed here from its fields, encoded as
//! `docs/reference/formats-audit.md` specifies. The server's hashes and canonical bytes are not
//! trusted: they must match the computed ones.

use std::net::IpAddr;

use bytes::Bytes;
use holdfast_core::domain::{
    Actor, AuditDetails, AuditPosition, AuditRecord, ChainError, Commitment, CommitmentFields,
    ErasedParts, ErasureVerifier, FieldError, KeyVersion, Reason, Text, Timestamp, User,
    verify_hashed_record,
};
use holdfast_proto::v1;

use crate::error::ClientError;

/// An incremental verifier of the audit log's hash chain.
#[derive(Debug, Clone, Default)]
pub struct ChainVerifier {
    head: AuditPosition,
    last_time: Timestamp,
    erasures: ErasureVerifier,
}

impl ChainVerifier {
    /// Creates a verifier that starts at the beginning of the audit log's hash chain.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a verifier that continues the audit log's hash chain after the trusted position
    /// `head`.
    pub fn after(head: AuditPosition) -> Self {
        Self { head, ..Self::default() }
    }

    /// Returns the sequence number and hash of the last verified audit record, or the starting
    /// position if none has been verified.
    pub const fn head(&self) -> AuditPosition {
        self.head
    }

    /// Returns the erasure state of the verified records: how many are erased, and which records of
    /// their erasures are still expected.
    pub const fn erasures(&self) -> &ErasureVerifier {
        &self.erasures
    }

    /// Verifies the next audit record against the hash chain, and advances the verifier.
    ///
    /// # Errors
    /// Fails if the record does not continue the chain, or its fields differ from the bytes that
    /// were hashed.
    pub fn verify_next(&mut self, record: &v1::AuditRecord) -> Result<(), ClientError> {
        self.verify_message(record)?;
        Ok(())
    }

    /// Verifies the next audit record against the hash chain, and returns it as a domain type.
    pub(crate) fn verify_message(
        &mut self,
        record: &v1::AuditRecord,
    ) -> Result<AuditRecord, ClientError> {
        let record_error = |problem: String| broken(record.sequence, &problem);
        let parsed_record =
            parse_record(record).map_err(|error| record_error(error.to_string()))?;
        if parsed_record.canonical() != record.canonical {
            return Err(record_error("its fields are not the bytes that were hashed".to_owned()));
        }

        let hash = record
            .hash
            .as_ref()
            .try_into()
            .map_err(|_| record_error("its hash is not 32 bytes long".to_owned()))?;

        self.verify_record(&parsed_record, hash)?;
        Ok(parsed_record)
    }

    /// Verifies the next audit record against the hash chain, given only its fields and its
    /// expected hash.
    pub(crate) fn verify_record(
        &mut self,
        record: &AuditRecord,
        hash: [u8; 32],
    ) -> Result<(), ClientError> {
        let chain_error = |error: ChainError| ClientError::AuditChain(error.to_string());
        let head =
            verify_hashed_record(self.head, self.last_time, record, hash).map_err(chain_error)?;
        self.erasures.verify_next(record).map_err(chain_error)?;

        self.head = head;
        self.last_time = record.time;
        Ok(())
    }

    /// Checks that the verified audit records end at the head that a server reported, and returns
    /// that position.
    pub fn finish(&self, head: &v1::AuditHead) -> Result<AuditPosition, ClientError> {
        if self.head.sequence == head.sequence && self.head.hash.as_slice() == head.hash.as_ref() {
            return Ok(self.head);
        }

        let problem = format!(
            "it ends at record {}, but the server named record {} with hash {} as its head",
            self.head.sequence,
            head.sequence,
            hex::encode(&head.hash)
        );
        Err(ClientError::AuditChain(problem))
    }
}

fn broken(sequence: u64, problem: &str) -> ClientError {
    ClientError::AuditChain(format!("record {sequence}: {problem}"))
}

fn parse_optional<T: std::str::FromStr<Err = FieldError>>(
    text: &str,
) -> Result<Option<T>, FieldError> {
    if text.is_empty() { Ok(None) } else { text.parse().map(Some) }
}

fn parse_address(text: &str) -> Result<Option<IpAddr>, FieldError> {
    if text.is_empty() {
        return Ok(None);
    }

    text.parse().map(Some).map_err(|_| FieldError::new("address", "must be an IP address"))
}

/// Converts a protobuf audit record to the domain type. The result is unverified until it has been
/// checked against the hash chain.
pub fn parse_record(record: &v1::AuditRecord) -> Result<AuditRecord, FieldError> {
    let position = record.position.unwrap_or_default();
    let actor: Option<Actor> = parse_optional(&record.actor)?;
    let reason = record.reason.clone().unwrap_or_default();
    let reason = Reason::recorded(&reason.code, reason.text)?;
    let user = match &record.user {
        Some(user) if !user.name.is_empty() || !user.domain.is_empty() => {
            Some(User::new(user.domain.clone(), user.name.clone())?)
        }
        Some(_) | None => None,
    };

    Ok(AuditRecord {
        sequence: record.sequence,
        time: Timestamp::from_millis(record.time_ms),
        log_term: position.term,
        log_index: position.index,
        count: record.count,
        actor,
        actor_name: Text::name("actor_name", record.actor_name.clone())?,
        caller_kind: record.caller_kind.parse()?,
        action: record.action.parse()?,
        outcome: record.outcome.as_str().into(),
        request_id: parse_optional(&record.request_id)?,
        device: parse_optional(&record.device_id)?,
        host_name: Text::name("host_name", record.host_name.clone())?,
        volume: parse_optional(&record.volume_id)?,
        protector: parse_optional(&record.protector_id)?,
        version: KeyVersion::new(record.version),
        reason,
        user,
        ticket: Text::name("ticket", record.ticket.clone())?,
        details: parse_details(&record.details)?,
        address: parse_address(&record.address)?,
        caller: parse_commitment("caller", record.caller.as_ref())?,
        subject: parse_commitment("subject", record.subject.as_ref())?,
        erased: ErasedParts {
            callers: record.erased_callers.clone(),
            subjects: record.erased_subjects.clone(),
        },
        previous_hash: record
            .previous_hash
            .as_ref()
            .try_into()
            .map_err(|_| FieldError::new("previous_hash", "must have 32 bytes"))?,
    })
}

/// Converts the details of a protobuf audit record to the domain type.
fn parse_details(details: &[v1::AuditDetail]) -> Result<AuditDetails, FieldError> {
    AuditDetails::from_pairs(details.iter().map(|detail| (&detail.name, detail.value.clone())))
}

pub(crate) fn encode_details(details: &AuditDetails) -> Vec<v1::AuditDetail> {
    details
        .pairs()
        .into_iter()
        .map(|(detail, value)| v1::AuditDetail {
            name: detail.name().to_owned(),
            value: value.to_owned(),
        })
        .collect()
}

fn parse_commitment(
    field: &'static str,
    message: Option<&v1::Commitment>,
) -> Result<Commitment, FieldError> {
    let message = message.ok_or_else(|| FieldError::new(field, "is missing"))?;
    Commitment::from_fields(field, &message.salt, &message.digest, message.erased_by)
}

fn encode_commitment(commitment: &Commitment) -> v1::Commitment {
    let CommitmentFields { salt, digest, erased_by } = commitment.fields();
    let [salt, digest] = [salt, digest].map(Bytes::copy_from_slice);
    v1::Commitment { salt, digest, erased_by }
}

/// Converts an audit record to the message that the API sends.
pub fn encode_record(record: &AuditRecord) -> v1::AuditRecord {
    fn text(value: Option<impl ToString>) -> String {
        value.map(|value| value.to_string()).unwrap_or_default()
    }

    v1::AuditRecord {
        sequence: record.sequence,
        time_ms: record.time.as_millis(),
        actor: text(record.actor.as_ref()),
        action: record.action.to_string(),
        outcome: record.outcome.as_str().to_owned(),
        request_id: text(record.request_id),
        device_id: text(record.device),
        volume_id: text(record.volume),
        protector_id: text(record.protector),
        version: record.version.get(),
        reason: record.reason.as_ref().map(|reason| v1::Reason {
            code: reason.code().to_owned(),
            text: reason.text().to_owned(),
        }),
        user: record.user.as_ref().map(|user| v1::User {
            domain: user.domain().to_owned(),
            name: user.name().to_owned(),
        }),
        ticket: record.ticket.to_string(),
        details: encode_details(&record.details),
        count: record.count,
        position: Some(v1::LogPosition { term: record.log_term, index: record.log_index }),
        previous_hash: Bytes::copy_from_slice(&record.previous_hash),
        hash: Bytes::copy_from_slice(&record.hash()),
        canonical: Bytes::from(record.canonical()),
        address: text(record.address),
        host_name: record.host_name.to_string(),
        actor_name: record.actor_name.to_string(),
        caller_kind: record.caller_kind.as_str().to_owned(),
        caller: Some(encode_commitment(&record.caller)),
        subject: Some(encode_commitment(&record.subject)),
        erased_callers: record.erased.callers.clone(),
        erased_subjects: record.erased.subjects.clone(),
    }
}
