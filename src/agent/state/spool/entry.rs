//! The format of a spool file: a 16-byte header followed by a protobuf message.
//!
//! ```text
//! 0   4  "HFSP"
//! 4   2  format version, little-endian
//! 6   1  kind: 1 for an escrow, 2 for a report
//! 7   1  zero
//! 8   4  message length, little-endian
//! 12  4  CRC-32C of the preceding twelve bytes and the message, little-endian
//! 16     the message
//! ```

use bytes::Bytes;
use holdfast_client::SealedEscrow;
use holdfast_core::domain::{ClusterId, DeviceId, FieldError, Timestamp};
use holdfast_proto::v1;
use prost::Message;

use super::error::Damage;

/// The version of the spool file format that is written, and the newest that can be read.
pub(super) const FORMAT: u16 = 1;
const MAGIC: &[u8; 4] = b"HFSP";
const HEADER_BYTES: usize = 16;
const CHECKSUMMED_HEADER_BYTES: usize = 12;
const ESCROW: u8 = 1;
const REPORT: u8 = 2;

/// The on-disk form of an escrow entry.
#[derive(Clone, PartialEq, Message)]
struct EscrowMessage {
    /// The 16-byte id of the cluster that the key is encrypted for.
    #[prost(bytes = "bytes", tag = "1")]
    cluster: Bytes,
    /// When the key was added to the spool, in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "2")]
    created_at_ms: u64,
    /// The escrow request, which is resent byte for byte on every attempt.
    #[prost(message, optional, tag = "3")]
    request: Option<v1::EscrowRecoveryKeyRequest>,
}

/// The on-disk form of a compliance report.
#[derive(Clone, PartialEq, Message)]
struct ReportMessage {
    /// The report's sequence number in this spool.
    #[prost(uint64, tag = "1")]
    number: u64,
    /// When the report was added to the spool, in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "2")]
    created_at_ms: u64,
    #[prost(message, optional, tag = "3")]
    request: Option<v1::ReportComplianceRequest>,
}

/// An encrypted key that is waiting for its receipt.
#[derive(Debug, Clone, PartialEq)]
pub struct SpooledEscrow {
    /// The spool entry's sequence number, in order of creation.
    pub number: u64,
    /// The time at which the key was added to the spool.
    pub created_at: Timestamp,
    /// The encrypted key to send.
    pub sealed: SealedEscrow,
}

/// The compliance report that is pending delivery.
#[derive(Debug, Clone, PartialEq)]
pub struct SpooledReport {
    /// The report's sequence number in this spool. A later report replaces an earlier one.
    pub number: u64,
    /// The time at which the report was added to the spool.
    pub created_at: Timestamp,
    pub request: v1::ReportComplianceRequest,
}

impl SpooledEscrow {
    /// Encodes an encrypted key as the contents of a spool file. The sequence number is stored in
    /// the file name.
    pub(super) fn encode(sealed: &SealedEscrow, created_at: Timestamp) -> Vec<u8> {
        let message = EscrowMessage {
            cluster: Bytes::copy_from_slice(sealed.cluster().as_bytes()),
            created_at_ms: created_at.as_millis(),
            request: Some(sealed.message().clone()),
        };
        encode_frame(ESCROW, &message)
    }

    /// Decodes and validates the spool file of an encrypted key. Fails if the file is damaged or
    /// belongs to another device.
    pub(super) fn decode(number: u64, bytes: &[u8], device: DeviceId) -> Result<Self, Damage> {
        let message: EscrowMessage = decode_frame(ESCROW, bytes)?;
        let cluster = ClusterId::from_slice(&message.cluster).map_err(malformed)?;
        let request = message.request.ok_or_else(|| missing("request"))?;
        let sealed = SealedEscrow::from_message(cluster, request).map_err(malformed)?;

        if sealed.device() != device {
            return Err(Damage::ForeignDevice(sealed.device()));
        }

        Ok(Self { number, created_at: Timestamp::from_millis(message.created_at_ms), sealed })
    }
}

impl SpooledReport {
    /// Encodes the compliance report as the contents of a spool file.
    pub(super) fn encode(&self) -> Vec<u8> {
        let message = ReportMessage {
            number: self.number,
            created_at_ms: self.created_at.as_millis(),
            request: Some(self.request.clone()),
        };
        encode_frame(REPORT, &message)
    }

    /// Decodes and validates the spool file of a compliance report. Fails if the file is damaged or
    /// belongs to another device.
    pub(super) fn decode(bytes: &[u8], device: DeviceId) -> Result<Self, Damage> {
        let message: ReportMessage = decode_frame(REPORT, bytes)?;
        let request = message.request.ok_or_else(|| missing("request"))?;
        let stated_device: DeviceId = request.device_id.parse().map_err(malformed)?;

        if stated_device != device {
            return Err(Damage::ForeignDevice(stated_device));
        }

        let created_at = Timestamp::from_millis(message.created_at_ms);
        Ok(Self { number: message.number, created_at, request })
    }
}

fn malformed(error: FieldError) -> Damage {
    Damage::Malformed(error.to_string())
}

fn missing(name: &str) -> Damage {
    Damage::Malformed(format!("{name} is missing"))
}

fn encode_frame(kind: u8, message: &impl Message) -> Vec<u8> {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(HEADER_BYTES.saturating_add(length));

    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&FORMAT.to_le_bytes());
    bytes.extend_from_slice(&[kind, 0]);
    // The length always fits, because requests are at most 1 MiB.
    bytes.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes());

    let payload = message.encode_to_vec();
    let sum = crc32c::crc32c_append(crc32c::crc32c(&bytes), &payload);
    bytes.extend_from_slice(&sum.to_le_bytes());
    bytes.extend_from_slice(&payload);
    bytes
}

fn decode_frame<M: Message + Default>(kind: u8, bytes: &[u8]) -> Result<M, Damage> {
    let (header, payload) = bytes.split_at_checked(HEADER_BYTES).ok_or(Damage::NoEntry)?;
    let (covered, sum) =
        header.split_at_checked(CHECKSUMMED_HEADER_BYTES).ok_or(Damage::NoEntry)?;
    let &[m0, m1, m2, m3, f0, f1, stated_kind, _, l0, l1, l2, l3] = covered else {
        return Err(Damage::NoEntry);
    };
    if [m0, m1, m2, m3] != *MAGIC {
        return Err(Damage::NoEntry);
    }

    let format = u16::from_le_bytes([f0, f1]);
    let computed_sum = crc32c::crc32c_append(crc32c::crc32c(covered), payload);
    // Check the version first: a later format may store its checksum elsewhere.
    if format > FORMAT {
        return Err(Damage::Newer(format));
    }

    let length = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
    if sum != computed_sum.to_le_bytes() || length != payload.len() || format != FORMAT {
        return Err(Damage::Corrupt);
    }
    if stated_kind != kind {
        return Err(Damage::Malformed(format!("it is of kind {stated_kind} and not {kind}")));
    }

    M::decode(payload).map_err(|error| Damage::Malformed(error.to_string()))
}
