//! The audit log: its records, their canonical bytes, and verification of the hash chain.
//!
//! Each record's hash covers the previous hash, so no record can be changed, dropped or inserted
//! without changing all later ones. The canonical bytes are independent of the storage and wire
//! encodings: a third party can rebuild them from the record's fields alone.
//! `docs/reference/formats-audit.md` specifies them for implementations in other languages. This
//! module does not write or store records.

mod action;
mod chain;

use std::net::IpAddr;

use sha2::{Digest as _, Sha256};

use super::{
    Actor, DeviceId, KeyVersion, ProtectorId, Reason, RequestId, Text, Timestamp, User, VolumeId,
};

pub use action::{AuditAction, AuditOutcome};
pub use chain::{ChainError, ChainFault, verify_chain, verify_hashed_record};

/// Prefix of an audit record's canonical bytes: the name and version of the layout.
pub const AUDIT_LABEL: &[u8; 18] = b"holdfast audit v1\0";

/// A position in the audit log: the head of the hash chain after some record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AuditPosition {
    /// Sequence number of the audit record at this position, starting at 1; 0 for an empty log.
    pub sequence: u64,
    /// Hash of the audit record at this position; all zeros for an empty log.
    pub hash: [u8; 32],
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditRecord {
    /// The record's sequence number in the audit log, starting at 1, without gaps.
    pub sequence: u64,
    /// Time of the event; never earlier than the previous record's.
    pub time: Timestamp,
    /// Term of the Raft log entry that wrote the record.
    pub log_term: u64,
    /// Index of the Raft log entry that wrote the record.
    pub log_index: u64,
    /// Number of identical refusals aggregated in this record; 1 for all other records.
    pub count: u64,
    /// The caller who performed the audited action; `None` only if the command could not be
    /// decoded.
    pub actor: Option<Actor>,
    pub action: AuditAction,
    pub outcome: AuditOutcome,
    /// The id of the audited request; `None` only if the command could not be decoded.
    pub request_id: Option<RequestId>,
    /// The device that the audited action concerned, if any.
    pub device: Option<DeviceId>,
    /// The volume that the audited action concerned, if any.
    pub volume: Option<VolumeId>,
    /// The id of the recovery key that the audited action concerned, if any.
    pub protector: Option<ProtectorId>,
    /// Version of the affected key; [`KeyVersion::NONE`] if there is none.
    pub version: KeyVersion,
    /// The reason that the caller gave, if any.
    pub reason: Option<Reason>,
    /// The user for whom a key was disclosed, if named.
    pub user: Option<User>,
    /// The help desk ticket number that the caller gave; may be empty.
    pub ticket: Text,
    /// Human-readable details of the search, grant or change; may be empty.
    pub detail: Text,
    /// Client address, if the call came from outside the cluster. For aggregated refusals, the
    /// address of the last one.
    pub address: Option<IpAddr>,
    /// Hash of the previous record; all zeros for the first record.
    pub previous_hash: [u8; 32],
}

impl AuditRecord {
    /// The `detail` of a self-service disclosure record.
    pub const SELF_SERVICE: &str = "self-service";

    /// Returns true if a user obtained the key of their own device without the help desk.
    pub fn is_self_service(&self) -> bool {
        self.action == AuditAction::Disclose && self.detail.as_str() == Self::SELF_SERVICE
    }

    /// Returns the canonical bytes that are hashed, excluding the previous hash. The fields are
    /// concatenated in this order, without separators:
    ///
    /// | bytes | field |
    /// |---|---|
    /// | 18 | ASCII `holdfast audit v1` and a zero byte |
    /// | 8 | sequence |
    /// | 8 | time, milliseconds since the Unix epoch |
    /// | 8 | term of the log entry |
    /// | 8 | index of the log entry |
    /// | 8 | count |
    /// | 4 | version of the key, 0 for none |
    /// | 4+n | actor: `node/N`, `agent/UUID`, `operator/NAME`; empty for an undecodable command |
    /// | 4+n | action: its name, such as `disclose` |
    /// | 4+n | outcome: `ok`, `repeated`, or the reason of the refusal in UPPER_SNAKE |
    /// | 4+n | request id: 16 bytes in printed order, or empty |
    /// | 4+n | device: 16 bytes, or empty |
    /// | 4+n | volume: 16 bytes, or empty |
    /// | 4+n | key id: 16 bytes, or empty |
    /// | 4+n | reason code, or empty |
    /// | 4+n | reason text, or empty |
    /// | 4+n | user's domain, or empty |
    /// | 4+n | user's name, or empty |
    /// | 4+n | ticket, or empty |
    /// | 4+n | detail, or empty |
    /// | 4+n | client address: 4 or 16 bytes. Without an address, the length is omitted too |
    ///
    /// All numbers are unsigned and big-endian. `4+n` is a 4-byte length `n` followed by `n` bytes;
    /// text is UTF-8.
    pub fn canonical(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(320);
        out.extend_from_slice(AUDIT_LABEL);
        let numbers =
            [self.sequence, self.time.as_millis(), self.log_term, self.log_index, self.count];
        for number in numbers {
            out.extend_from_slice(&number.to_be_bytes());
        }
        out.extend_from_slice(&self.version.get().to_be_bytes());
        let actor = self.actor.as_ref().map(ToString::to_string).unwrap_or_default();
        let (domain, name) = self.user.as_ref().map_or(("", ""), |u| (u.domain(), u.name()));
        let (code, text) = self.reason.as_ref().map_or(("", ""), |r| (r.code(), r.text()));
        let fields: [&[u8]; 13] = [
            actor.as_bytes(),
            self.action.as_str().as_bytes(),
            self.outcome.as_str().as_bytes(),
            self.request_id.as_ref().map_or(&[], |id| id.as_bytes()),
            self.device.as_ref().map_or(&[], |id| id.as_bytes()),
            self.volume.as_ref().map_or(&[], |id| id.as_bytes()),
            self.protector.as_ref().map_or(&[], |id| id.as_bytes()),
            code.as_bytes(),
            text.as_bytes(),
            domain.as_bytes(),
            name.as_bytes(),
            self.ticket.as_str().as_bytes(),
            self.detail.as_str().as_bytes(),
        ];
        let address = self.address.map(address_bytes);
        for field in fields.into_iter().chain(address.as_deref()) {
            // Every field is bounded far below 4 GiB by the types above.
            let length = u32::try_from(field.len()).unwrap_or(u32::MAX);
            out.extend_from_slice(&length.to_be_bytes());
            out.extend_from_slice(field);
        }
        out
    }

    /// Returns the record's hash: SHA-256 over the previous hash (32 bytes) and
    /// [`AuditRecord::canonical`].
    pub fn hash(&self) -> [u8; 32] {
        let mut hash = Sha256::new();
        hash.update(self.previous_hash);
        hash.update(self.canonical());
        hash.finalize().into()
    }

    /// Returns the head of the hash chain when this record is the last one.
    pub fn head(&self) -> AuditPosition {
        AuditPosition { sequence: self.sequence, hash: self.hash() }
    }
}

/// Encodes an IP address as it is hashed and stored: 4 or 16 bytes.
pub fn address_bytes(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the two test vectors of `docs/reference/formats-audit.md`.
    fn vectors() -> [AuditRecord; 2] {
        let first = AuditRecord {
            sequence: 1,
            time: Timestamp::from_millis(1_700_000_000_000),
            log_term: 1,
            log_index: 3,
            count: 1,
            actor: Some("operator/alice".parse().unwrap()),
            action: AuditAction::Bootstrap,
            outcome: AuditOutcome::Ok,
            request_id: Some("00000000-0000-0000-0000-000000000001".parse().unwrap()),
            device: None,
            volume: None,
            protector: None,
            version: KeyVersion::NONE,
            reason: None,
            user: None,
            ticket: Text::default(),
            detail: Text::free("detail", "first administrator alice").unwrap(),
            address: None,
            previous_hash: [0; 32],
        };
        let second = AuditRecord {
            sequence: 2,
            time: Timestamp::from_millis(1_700_000_060_000),
            log_term: 1,
            log_index: 9,
            count: 1,
            actor: Some("operator/bob".parse().unwrap()),
            action: AuditAction::Disclose,
            outcome: AuditOutcome::Ok,
            request_id: Some("00000000-0000-0000-0000-000000000002".parse().unwrap()),
            device: Some("8c9d0e1f-2a3b-4c5d-6e7f-8091a2b3c4d5".parse().unwrap()),
            volume: Some("0b5a7c3e-1d2f-4a6b-8c9d-0e1f2a3b4c5d".parse().unwrap()),
            protector: Some("1854c11f-6b44-08b0-91db-121a2fbf9ac0".parse().unwrap()),
            version: KeyVersion::new(4),
            reason: Some(Reason::new("LOST_PIN", "").unwrap()),
            user: Some(User::new("CORP", "eve").unwrap()),
            ticket: Text::name("ticket", "INC-7").unwrap(),
            detail: Text::default(),
            address: None,
            previous_hash: first.hash(),
        };
        [first, second]
    }

    #[test]
    fn documented_test_vectors_match_the_canonical_bytes_and_hashes() {
        let documentation = include_str!("../../../docs/reference/formats-audit.md");
        let packed: String = documentation.split_whitespace().collect();
        for record in vectors() {
            let canonical = hex::encode(record.canonical());
            assert!(packed.contains(&canonical), "canonical {}: {canonical}", record.sequence);
            let hash = hex::encode(record.hash());
            assert!(packed.contains(&hash), "hash {}: {hash}", record.sequence);
        }
    }

    #[test]
    fn every_field_is_part_of_the_hash() {
        let [_, record] = vectors();
        let id: RequestId = "00000000-0000-0000-0000-000000000009".parse().unwrap();
        let changes: [fn(&mut AuditRecord); 16] = [
            |r| r.sequence = 3,
            |r| r.time = Timestamp::from_millis(1),
            |r| r.log_term = 2,
            |r| r.log_index = 1,
            |r| r.count = 2,
            |r| r.actor = None,
            |r| r.action = AuditAction::Find,
            |r| r.outcome = AuditOutcome::Repeated,
            |r| r.device = None,
            |r| r.volume = None,
            |r| r.protector = None,
            |r| r.version = KeyVersion::new(5),
            |r| r.reason = None,
            |r| r.user = None,
            |r| r.ticket = Text::default(),
            |r| r.previous_hash = [1; 32],
        ];
        let mut seen = std::collections::BTreeSet::from([record.hash()]);
        for change in changes {
            let mut other = record.clone();
            change(&mut other);
            assert!(seen.insert(other.hash()), "{other:?}");
        }
        let mut other = AuditRecord { request_id: Some(id), ..record.clone() };
        assert!(seen.insert(other.hash()));
        other = record;
        other.detail = Text::free("detail", "x").unwrap();
        assert!(seen.insert(other.hash()));
        for address in ["192.0.2.7", "2001:db8::7"] {
            other.address = Some(address.parse().unwrap());
            assert!(seen.insert(other.hash()));
        }
    }

    #[test]
    fn moving_text_between_adjacent_fields_changes_the_canonical_bytes() {
        let [record, _] = vectors();
        let ticket = AuditRecord { ticket: record.detail.clone(), ..record.clone() };
        let moved = AuditRecord { detail: Text::default(), ..ticket };
        assert_ne!(moved.canonical(), record.canonical());
        assert_eq!(moved.canonical().len(), record.canonical().len());
    }

    #[test]
    fn names_of_actions_and_outcomes_round_trip() {
        for action in AuditAction::ALL {
            assert_eq!(action.as_str().parse(), Ok(action));
        }
        for text in ["ok", "repeated", "NOT_GRANTED"] {
            assert_eq!(AuditOutcome::from(text).as_str(), text);
        }
        assert!("disclosed".parse::<AuditAction>().is_err());
    }
}
