//! The values stored in the tables. The codec defines their encoding.

mod backups;
mod compliance;
mod controls;
mod enrolment;
mod installation;
pub(super) mod keys;
mod pending;
mod session;

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_core::domain::{
    Actor, ApprovalId, ClusterId, DenialSubject, DeviceId, DeviceScope, KeyState, KeyVersion,
    NodeId, OperatorName, ProtectorId, ProtectorKind, RequestId, Role, Sealed, ShareSet, Text,
    Timestamp, User, VolumeCompliance, VolumeId, VolumeKind,
};

use super::{
    Accepted, AgentCa, AuditPosition, EpochRecord, Held, KeySummary, Position, ReceiptBody, Signer,
    StoredBackup,
};
pub use backups::BackupRecord;
pub use compliance::{ExemptionRecord, ExemptionState, PolicyVersion};
pub use controls::{Approval, ApprovalState, Decision, MassRecovery, PolicyRecord};
pub(super) use controls::{QuotaWindow, Tallies, Tally};
pub(super) use enrolment::Replaced;
pub use enrolment::{Enrolment, Membership, Token};
pub use installation::InstallationId;
pub(super) use installation::{Claim, Installation};
pub use pending::PendingChange;
pub use session::Session;

/// The stored record of a device: its reported attributes, its users and its volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    pub id: DeviceId,
    /// The most recently reported host name.
    pub host_name: Text,
    /// The most recently reported operating system; empty before the first report.
    pub operating_system: Text,
    /// The most recently reported manufacturer; empty before the first report.
    pub manufacturer: Text,
    /// The most recently reported model; empty before the first report.
    pub model: Text,
    /// The device's most recently reported users, at most 32.
    pub users: Vec<User>,
    /// The device's volumes in ascending id order: at most 64 with a key and 64 without.
    pub volumes: Vec<Volume>,
    /// The time of the device's first write, or of the first import of a key for it.
    pub first_seen: Timestamp,
    /// The time of the device's last escrow or report; zero if only operators have imported keys
    /// for it.
    pub last_contact: Timestamp,
    /// Whether the device id belongs to a single machine.
    pub identity: Identity,
    /// Whether the device has a TPM; `None` if not reported.
    pub has_tpm: Option<bool>,
    /// Whether the device is portable; `None` if not reported.
    pub is_portable: Option<bool>,
    /// For a device that an import knew only by host name, the device into which it was merged and
    /// which now has its keys; `None` if it was not merged.
    pub joined: Option<DeviceId>,
    /// The group membership that this imported device's keys received when it was merged
    /// ([`Membership::since`]), if any. Keys that are imported under its name later receive the
    /// same one.
    pub joined_membership: Option<u64>,
    /// The installation that last escrowed or reported for the device, which is the source of
    /// `host_name` and `users`; `None` if none has.
    pub installation: Option<InstallationId>,
}

/// Whether a device id belongs to a single machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Identity {
    /// The id belongs to one machine, as far as is known.
    #[default]
    Own,
    /// The device has enrolled more than once: it was reinstalled, or another machine has the same
    /// id.
    EnrolledAgain,
    /// Several active machines use the id, or once did. The device's data may come from any of
    /// them.
    Shared,
}

/// The stored record of one volume of a device: its newest key, rotation status and last reported
/// compliance state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// The volume id, which is unique only within its device.
    pub id: VolumeId,
    pub kind: VolumeKind,
    /// The id and version of the volume's newest recovery key; `None` if none was escrowed.
    pub key: Option<KeyRef>,
    /// Whether the newest key must be rotated, because it was disclosed or an administrator ordered
    /// a rotation.
    pub rotation_due: bool,
    /// The volume's last reported compliance state and when it was received; `None` if never
    /// reported.
    pub compliance: Option<(VolumeCompliance, Timestamp)>,
    /// Other recovery passwords on the volume that were disclosed. The agent removes them, because
    /// each one unlocks the volume.
    pub exposed: BTreeSet<ProtectorId>,
}

/// A reference to one version of a stored recovery key: its key id and version number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyRef {
    pub protector: ProtectorId,
    pub version: KeyVersion,
}

impl Device {
    /// Returns the volume with this id.
    pub fn volume(&self, id: VolumeId) -> Option<&Volume> {
        let at = self.volumes.binary_search_by_key(&id, |volume| volume.id).ok()?;
        self.volumes.get(at)
    }

    pub(super) fn volume_mut(&mut self, id: VolumeId) -> Option<&mut Volume> {
        let at = self.volumes.binary_search_by_key(&id, |volume| volume.id).ok()?;
        self.volumes.get_mut(at)
    }

    /// Returns the volume with this id, inserting it in sorted order if it does not exist.
    pub(super) fn volume_or_insert(
        &mut self,
        id: VolumeId,
        new: impl FnOnce() -> Volume,
    ) -> &mut Volume {
        let at = match self.volumes.binary_search_by_key(&id, |volume| volume.id) {
            Ok(at) => at,
            Err(at) => {
                self.volumes.insert(at, new());
                at
            }
        };
        #[allow(clippy::indexing_slicing, reason = "the index was found or inserted just above")]
        &mut self.volumes[at]
    }

    /// Returns the volume whose last report lists this recovery password.
    pub(super) fn volume_with(&self, protector: ProtectorId) -> Option<VolumeId> {
        let has = |volume: &&Volume| {
            let report = volume.compliance.as_ref().map(|(report, _)| report);
            report.is_some_and(|report| report.recovery_keys.contains(&protector))
        };
        self.volumes.iter().find(has).map(|volume| volume.id)
    }

    /// Returns the volumes whose newest key must be rotated.
    pub fn rotation_due(&self) -> Vec<VolumeId> {
        self.volumes.iter().filter(|volume| volume.rotation_due).map(|volume| volume.id).collect()
    }
}

impl Volume {
    /// Returns the version of the newest key, or [`KeyVersion::NONE`] if none was escrowed.
    pub fn key_version(&self) -> KeyVersion {
        self.key.map_or(KeyVersion::NONE, |key| key.version)
    }

    /// Returns whether the volume's newest key is active or due for rotation; `None` if no key was
    /// escrowed.
    pub fn key_state(&self) -> Option<KeyState> {
        let state = if self.rotation_due { KeyState::RotationDue } else { KeyState::Active };
        self.key.map(|_| state)
    }
}

/// One version of a stored recovery key, as a query returns it: the ciphertext, summary and receipt
/// fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredKey {
    /// The key's metadata, as a key search shows it.
    pub summary: KeySummary,
    /// The encrypted recovery key.
    pub sealed: Sealed,
    /// The fields of the key's receipt.
    pub receipt: ReceiptBody,
    /// The id of the request that stored the key.
    pub request_id: RequestId,
    /// The volume's key that this one superseded; `None` if there was none.
    pub previous: Option<KeyRef>,
    /// The device's users at the time when the key was stored.
    pub users_at_escrow: Vec<User>,
}

/// A key version with its current ciphertext, for decryption, re-encryption or checking that it can
/// be decrypted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedKey {
    /// The id and version of the encrypted key.
    pub at: KeyRef,
    /// The device for which the key is encrypted.
    pub device: DeviceId,
    /// The volume for which the key is encrypted.
    pub volume: VolumeId,
    pub protector_kind: ProtectorKind,
    /// The encrypted recovery key.
    pub sealed: Sealed,
    /// The encrypted key package, if any.
    pub package: Option<Sealed>,
}

/// The record of a key version. A newer version does not modify it: whether a key is superseded is
/// derived from the volume, so that an escrow writes one key record instead of two.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KeyRecord {
    pub(super) at: KeyRef,
    pub(super) device: DeviceId,
    pub(super) volume: VolumeId,
    pub(super) protector_kind: ProtectorKind,
    pub(super) volume_kind: VolumeKind,
    pub(super) sealed: Sealed,
    pub(super) has_package: bool,
    pub(super) sealed_digest: [u8; 32],
    pub(super) position: Position,
    pub(super) audit: AuditPosition,
    pub(super) escrowed_at: Timestamp,
    pub(super) request_id: RequestId,
    pub(super) disclosed_at: Option<Timestamp>,
    pub(super) disclosed_superseded: bool,
    pub(super) previous: Option<KeyRef>,
    /// The operator who imported the key; `None` if the device escrowed it.
    pub(super) imported_by: Option<OperatorName>,
    /// For a key imported from another system, the device id for which it was encrypted; `None` for
    /// any other key.
    pub(super) sealed_for: Option<DeviceId>,
    /// The installation that escrowed the key. For an imported key, the installation that had
    /// written last when the key was imported or joined, if any.
    pub(super) installation: Option<InstallationId>,
    /// The token-created group membership of the device that covers this key
    /// ([`Membership::since`]); `None` if none does.
    pub(super) membership: Option<u64>,
    /// The device's host name at the time when the key was stored.
    pub(super) host_name: Text,
    /// The device's users at the time when the key was stored. They are notified of every
    /// disclosure.
    pub(super) users: Vec<User>,
}

impl KeyRecord {
    /// Returns the fields of the key's receipt, which never change.
    pub(super) fn receipt(&self) -> ReceiptBody {
        ReceiptBody {
            device: self.device,
            volume: self.volume,
            protector: self.at.protector,
            version: self.at.version,
            sealed_digest: self.sealed_digest,
            position: self.position,
            audit: self.audit,
            escrowed_at: self.escrowed_at,
        }
    }

    /// Returns true if an operator supplied the key, and not the device.
    pub(super) const fn is_imported(&self) -> bool {
        self.imported_by.is_some() || self.sealed_for.is_some()
    }

    /// Returns the device and volume for which the key is encrypted. An imported key may since have
    /// been assigned to a different device or volume.
    pub(super) fn encrypted_for(&self) -> (DeviceId, VolumeId) {
        match self.sealed_for {
            Some(device) => (device, VolumeId::new(self.at.protector.uuid())),
            None => (self.device, self.volume),
        }
    }

    /// Returns true if this is the newest key of its volume.
    pub(super) fn is_newest(&self, device: &Device) -> bool {
        device.volume(self.volume).is_some_and(|volume| volume.key == Some(self.at))
    }

    /// Returns true if the key was imported for a machine that has no agent yet, so that no newer
    /// key is known.
    pub(super) fn is_import_without_escrow(&self, device: &Device) -> bool {
        self.sealed_for.is_some() && device.volumes.iter().all(|volume| volume.key.is_none())
    }

    /// Returns the key's lifecycle state, given its device.
    pub(super) fn state(&self, device: &Device) -> KeyState {
        let newest = device.volume(self.volume).filter(|volume| volume.key == Some(self.at));
        match (newest, self.disclosed_superseded) {
            (Some(volume), _) if volume.rotation_due => KeyState::RotationDue,
            (Some(_), _) => KeyState::Active,
            (None, false) if self.is_import_without_escrow(device) => KeyState::Active,
            (None, true) => KeyState::Disclosed,
            (None, false) => KeyState::Superseded,
        }
    }
}

/// The record of an accepted request, kept so that a retry is recognised and gets the same
/// response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RequestRecord {
    pub(super) actor: Actor,
    pub(super) request_id: RequestId,
    pub(super) body_digest: [u8; 32],
    pub(super) time: Timestamp,
    pub(super) answer: RememberedResponse,
}

impl RequestRecord {
    /// Returns the response to a repeated change request.
    pub(super) const fn repeated_change_response(&self) -> Accepted {
        if let RememberedResponse::Held(held) = self.answer {
            return Accepted::Held(held);
        }
        Accepted::Done { changed: matches!(self.answer, RememberedResponse::GrantedChanged(true)) }
    }
}

/// The data, in addition to the request body, that is needed to answer a repeated request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RememberedResponse {
    /// No extra data is remembered: the request body is sufficient to answer a retry.
    Body,
    /// The key version that the remembered request stored or disclosed.
    Key(KeyRef),
    /// Whether a change, such as a grant, revocation, denial, seal or unseal, modified the state.
    GrantedChanged(bool),
    /// The number of re-encrypted keys that the remembered request stored.
    Resealed(u32),
    /// The id of the approval request that the remembered request created.
    Approval(ApprovalId),
    /// The number of the mass recovery that the remembered request proposed.
    MassRecovery(u64),
    /// The pending change that the request was stored as.
    Held(Held),
}

/// A role granted to an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    pub operator: OperatorName,
    pub role: Role,
    /// The devices to which the grant applies.
    pub reach: DeviceScope,
    pub granted_by: Actor,
    pub granted_at: Timestamp,
}

/// An entry of the deny-list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denial {
    /// The identity, certificate or CA that is blocked.
    pub subject: DenialSubject,
    pub denied_by: Actor,
    pub denied_at: Timestamp,
    pub reason: Text,
    /// The invited server whose certificate is denied until it has joined the cluster; `None` for
    /// an ordinary denial.
    pub joining_node: Option<NodeId>,
}

/// The cluster's keyring: the escrow key epochs, the escrow signer and the agent CAs. Private keys
/// are encrypted with the root key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyring {
    pub cluster: ClusterId,
    /// The check value derived from the root key, which distinguishes the correct root key from a
    /// wrong one.
    pub root_check: [u8; 32],
    /// The certificate chain and wrapped private key that sign the public escrow keys.
    pub signer: Signer,
    /// All epochs of the escrow key in ascending order; the last is the current one.
    pub epochs: Vec<EpochRecord>,
    /// How the root key is split into key shares; `None` if it is not split and each node has it in
    /// a file.
    pub shares: Option<ShareSet>,
    /// The agent CAs in ascending order; the last one signs. Empty until an administrator creates
    /// one.
    pub agent_cas: Vec<AgentCa>,
}

/// The record of who sealed the cluster, when and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seal {
    pub sealed_by: Actor,
    pub sealed_at: Timestamp,
    pub reason: Text,
}
