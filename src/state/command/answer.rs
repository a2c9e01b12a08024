//! What apply answers.

use bytes::Bytes;
use holdfast_core::domain::{
    ApprovalId, DeviceId, KeyState, KeyVersion, OperatorName, ProtectorId, ProtectorKind, Text,
    Timestamp, User, VolumeId, VolumeKind,
};

use super::{AuditPosition, Position};
use crate::Rejection;
use crate::records::KeyRef;

/// What apply answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// The entry.
    pub position: Position,
    /// Head of the audit chain after the entry.
    pub audit: AuditPosition,
    /// Accepted or refused.
    pub outcome: Outcome,
}

/// Accepted or refused. A refusal by the state machine is no fault.
pub type Outcome = Result<Accepted, Rejection>;

/// An accepted command's answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Accepted {
    /// The keyring is made.
    Bootstrapped,
    /// The key is stored, now or by an earlier identical request.
    Escrowed(ReceiptBody),
    /// The report is stored; these volumes have to rotate.
    Reported {
        /// Volumes whose newest key was disclosed.
        rotation_due: Vec<VolumeId>,
        /// The newest key of each of the device's volumes; `None` if none was escrowed.
        newest: Vec<(VolumeId, Option<KeyRef>)>,
        /// Whether other machines go by the device's id as well.
        shared: bool,
        /// Recovery passwords on its volumes that were disclosed: to be removed.
        exposed: Vec<ProtectorId>,
    },
    /// What matched.
    Found {
        /// At most 200.
        keys: Vec<KeySummary>,
        /// Whether more matched.
        truncated: bool,
    },
    /// The key may be opened by the node that authenticated the caller.
    Disclosed {
        /// The key version after the disclosure.
        key: KeySummary,
        /// Whether this repeats an earlier answer.
        repeated: bool,
    },
    /// A grant, a revocation, a denial, a seal or the end of one is done.
    Done {
        /// Whether it changed anything.
        changed: bool,
    },
    /// Keys are sealed anew.
    Resealed {
        /// How many of those that were sent: what was no longer stored as expected stays as it is.
        count: u32,
    },
    /// The device has this certificate.
    Enrolled(Enrolled),
    /// The request for approval is made.
    ApprovalRequested {
        /// Its number.
        id: ApprovalId,
        /// Until when it waits for somebody to decide.
        expires_at: Timestamp,
    },
    /// A mass recovery is proposed.
    MassRecoveryProposed {
        /// Its number.
        number: u64,
    },
    /// The command was not applied: it is stored as a pending change.
    Held(Held),
    /// The record is written.
    Recorded,
    /// The entry holds no command: a blank or a membership.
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

/// What a device got.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Enrolled {
    /// Its certificate, DER.
    pub certificate: Bytes,
    /// Until when it is valid.
    pub not_after: Timestamp,
    /// Number of the CA that signed it.
    pub agent_ca: u32,
    /// Whether the device had enrolled before.
    pub again: bool,
    /// Whether this repeats an earlier answer.
    pub repeated: bool,
}

/// The facts of a receipt. The answering node signs them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceiptBody {
    /// Device that escrowed it.
    pub device: DeviceId,
    /// Volume that it opens.
    pub volume: VolumeId,
    /// The key's id.
    pub protector: ProtectorId,
    /// Version that it got.
    pub version: KeyVersion,
    /// SHA-256 of the sealed bytes as first received.
    pub sealed_digest: [u8; 32],
    /// Entry that first stored it.
    pub position: Position,
    /// Audit chain just after that entry's own record.
    pub audit: AuditPosition,
    /// When it was stored.
    pub escrowed_at: Timestamp,
}

/// A key version without its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeySummary {
    /// The key's id.
    pub protector: ProtectorId,
    /// Its version.
    pub version: KeyVersion,
    /// Device that escrowed it.
    pub device: DeviceId,
    /// Volume that it opens.
    pub volume: VolumeId,
    /// What kind of secret it is.
    pub protector_kind: ProtectorKind,
    /// What the volume is used for.
    pub volume_kind: VolumeKind,
    /// Where it is in its life.
    pub state: KeyState,
    /// When it was escrowed.
    pub escrowed_at: Timestamp,
    /// When it was last disclosed.
    pub disclosed_at: Option<Timestamp>,
    /// Whether a key package was escrowed with it.
    pub has_package: bool,
    /// The host name that the key's installation last reported.
    pub host_name: Text,
    /// The users that the key's installation last reported.
    pub users: Vec<User>,
    /// Whether the device, or a certificate of the key's installation, is on the deny-list.
    pub device_denied: bool,
    /// Whether several machines go by the device's id, or did: name and users may be another one's than the volume's.
    pub device_shared: bool,
    /// Who imported it; `None` if the device escrowed it itself.
    pub imported_by: Option<OperatorName>,
}
