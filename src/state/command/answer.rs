//! The responses of the state machine.

use bytes::Bytes;
use holdfast_core::domain::{
    ApprovalId, DeviceId, KeyState, KeyVersion, OperatorName, ProtectorId, ProtectorKind, Text,
    Timestamp, User, VolumeId, VolumeKind,
};

use super::{AuditPosition, Position};
use crate::Rejection;
use crate::records::KeyRef;

/// The result of applying one log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    pub position: Position,
    /// The head of the audit log after the entry.
    pub audit: AuditPosition,
    pub outcome: Outcome,
}

/// The outcome of a command. A rejection by the state machine is not a fault.
pub type Outcome = Result<Accepted, Rejection>;

/// The response to an accepted command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Accepted {
    /// The keyring was created.
    Bootstrapped,
    /// The key is stored, now or by an earlier identical request.
    Escrowed(ReceiptBody),
    /// The report was stored. The lists cover only the volumes that the report names or whose
    /// newest key the reporting installation escrowed.
    Reported {
        /// The volumes that must rotate because their newest key was disclosed or a rotation was
        /// ordered.
        rotation_due: Vec<VolumeId>,
        /// The newest key of each volume; `None` if none was escrowed.
        newest: Vec<(VolumeId, Option<KeyRef>)>,
        /// Whether other machines share the device id.
        shared: bool,
        /// Disclosed recovery passwords on the device's volumes, which the agent must remove.
        exposed: Vec<ProtectorId>,
    },
    /// The results of a key search.
    Found {
        /// The matching keys, at most 200.
        keys: Vec<KeySummary>,
        /// Whether more keys matched.
        truncated: bool,
    },
    /// The node that authenticated the caller may decrypt the key.
    Disclosed {
        /// The key version after the disclosure.
        key: KeySummary,
        /// Whether this repeats an earlier response.
        repeated: bool,
    },
    /// A change, such as a grant, revocation, denial, seal or unseal, was applied.
    Done {
        /// Whether the command changed the state.
        changed: bool,
    },
    /// Keys were re-encrypted.
    Resealed {
        /// The number of submitted keys that were replaced. A key that was no longer stored as
        /// expected is left unchanged.
        count: u32,
    },
    /// A certificate was issued to the device.
    Enrolled(Enrolled),
    /// The approval request was created.
    ApprovalRequested {
        id: ApprovalId,
        /// The deadline for a decision.
        expires_at: Timestamp,
    },
    /// A mass recovery was proposed.
    MassRecoveryProposed { number: u64 },
    /// The command was not applied: it is stored as a pending change.
    Held(Held),
    /// The audit record was written.
    Recorded,
    /// The entry is a blank or a membership entry, not a command.
    Nothing,
}

/// The pending change that a command was stored as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Held {
    /// Number of the pending change.
    pub id: u64,
    /// When the change takes effect unless it is approved or cancelled first.
    pub effective_at: Timestamp,
}

/// The result of an enrolment or a renewal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Enrolled {
    /// The device's DER certificate.
    pub certificate: Bytes,
    pub not_after: Timestamp,
    /// The number of the issuing CA.
    pub agent_ca: u32,
    /// Whether the device had enrolled before.
    pub again: bool,
    /// Whether this repeats an earlier response.
    pub repeated: bool,
}

/// The fields of a receipt, which the responding node signs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceiptBody {
    /// The device that escrowed the key.
    pub device: DeviceId,
    /// The volume that the key unlocks.
    pub volume: VolumeId,
    pub protector: ProtectorId,
    /// The version assigned to the key.
    pub version: KeyVersion,
    /// The SHA-256 of the ciphertext as first received.
    pub sealed_digest: [u8; 32],
    /// The log entry that first stored the key.
    pub position: Position,
    /// The head of the audit log immediately after that entry's audit record.
    pub audit: AuditPosition,
    pub escrowed_at: Timestamp,
}

/// A key version without its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeySummary {
    pub protector: ProtectorId,
    pub version: KeyVersion,
    /// The device that escrowed the key.
    pub device: DeviceId,
    /// The volume that the key unlocks.
    pub volume: VolumeId,
    pub protector_kind: ProtectorKind,
    pub volume_kind: VolumeKind,
    /// The key's lifecycle state.
    pub state: KeyState,
    pub escrowed_at: Timestamp,
    /// The time of the most recent disclosure, if any.
    pub disclosed_at: Option<Timestamp>,
    /// Whether a key package was escrowed with the key.
    pub has_package: bool,
    /// The host name that the key's installation last reported.
    pub host_name: Text,
    /// The users that the key's installation last reported.
    pub users: Vec<User>,
    /// Whether the device, or a certificate of the key's installation, is on the deny-list.
    pub device_denied: bool,
    /// Whether several machines share the device id, or once did. If so, the host name and users
    /// may belong to a different machine than the volume.
    pub device_shared: bool,
    /// The operator who imported the key; `None` if the device escrowed it.
    pub imported_by: Option<OperatorName>,
}
