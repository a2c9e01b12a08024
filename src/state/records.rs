//! What the tables hold, as values. How they are stored is the codec's affair.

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
    Actor, ApprovalId, ClusterId, DenialSubject, DeviceId, KeyState, KeyVersion, NodeId,
    OperatorName, ProtectorId, ProtectorKind, Reach, RequestId, Role, Sealed, ShareSet, Text,
    Timestamp, User, VolumeCompliance, VolumeId, VolumeKind,
};

use super::{
    Accepted, AgentCa, AuditPosition, EpochRecord, Held, KeySummary, Position, ReceiptBody, Signer,
    StoredBackup,
};
pub use backups::BackupRecord;
pub use compliance::{ExemptionRecord, ExemptionState, PolicyVersion};
pub use controls::{Approval, ApprovalState, Decision, MassRecovery, PolicyRecord};
pub(super) use controls::{Tallies, Tally, Window};
pub(super) use enrolment::Replaced;
pub use enrolment::{Enrolment, Membership, Token};
pub use installation::InstallationId;
pub(super) use installation::{Claim, Installation};
pub use pending::PendingChange;
pub use session::Session;

/// A device with its volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    /// Its id.
    pub id: DeviceId,
    /// Name that it last gave itself.
    pub host_name: Text,
    /// Operating system that it last reported; empty before the first report.
    pub operating_system: Text,
    /// Manufacturer that it last reported; empty before the first report.
    pub manufacturer: Text,
    /// Model that it last reported; empty before the first report.
    pub model: Text,
    /// Users that it last reported, at most 32.
    pub users: Vec<User>,
    /// Its volumes, ascending by id, at most 64.
    pub volumes: Vec<Volume>,
    /// When it first wrote, or a key was imported for it.
    pub first_seen: Timestamp,
    /// When it last wrote; zero if only others have for it.
    pub last_contact: Timestamp,
    /// Whether its id is one machine's alone.
    pub identity: Identity,
    /// Whether it has a TPM; `None` if it has not said so.
    pub has_tpm: Option<bool>,
    /// Whether it is a portable computer; `None` if it has not said so.
    pub is_portable: Option<bool>,
    /// The device that it turned out to be, if an import alone knew it, by its name. That one has its keys now.
    pub joined: Option<DeviceId>,
    /// The membership that its keys received when it was joined ([`Membership::since`]). Keys that
    /// are imported under its name later receive the same one.
    pub joined_membership: Option<u64>,
    /// The installation that wrote last, which is the source of `host_name` and `users`.
    pub installation: Option<InstallationId>,
}

/// Whether a device id is one machine's alone.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Identity {
    /// As far as anybody knows.
    #[default]
    Own,
    /// It has enrolled more than once: installed anew, or another machine that has the same id.
    EnrolledAgain,
    /// Several machines that are at work go by it, or did: what is known of the device may be of any of them.
    Shared,
}

/// A volume of a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// Its id; unique within its device only.
    pub id: VolumeId,
    /// What it is used for.
    pub kind: VolumeKind,
    /// Its newest key; `None` if none was escrowed.
    pub key: Option<KeyRef>,
    /// Whether its newest key has to be replaced by a new one: it was disclosed, or an administrator has ordered it.
    pub rotation_due: bool,
    /// Its last report and when that came.
    pub compliance: Option<(VolumeCompliance, Timestamp)>,
    /// Other recovery passwords on it that were disclosed. The agent removes them: each opens the volume.
    pub exposed: BTreeSet<ProtectorId>,
}

/// Names a key version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyRef {
    /// The key's id.
    pub protector: ProtectorId,
    /// Its version.
    pub version: KeyVersion,
}

impl Device {
    /// A volume.
    pub fn volume(&self, id: VolumeId) -> Option<&Volume> {
        let at = self.volumes.binary_search_by_key(&id, |volume| volume.id).ok()?;
        self.volumes.get(at)
    }

    pub(super) fn volume_mut(&mut self, id: VolumeId) -> Option<&mut Volume> {
        let at = self.volumes.binary_search_by_key(&id, |volume| volume.id).ok()?;
        self.volumes.get_mut(at)
    }

    /// A volume; put in its place if there is none.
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
        #[allow(clippy::indexing_slicing, reason = "found or inserted at this place just above")]
        &mut self.volumes[at]
    }

    /// The volume on which it has last reported this recovery password.
    pub(super) fn volume_with(&self, protector: ProtectorId) -> Option<VolumeId> {
        let has = |volume: &&Volume| {
            let report = volume.compliance.as_ref().map(|(report, _)| report);
            report.is_some_and(|report| report.recovery_keys.contains(&protector))
        };
        self.volumes.iter().find(has).map(|volume| volume.id)
    }

    /// Volumes whose newest key has to be replaced.
    pub fn rotation_due(&self) -> Vec<VolumeId> {
        self.volumes.iter().filter(|volume| volume.rotation_due).map(|volume| volume.id).collect()
    }
}

impl Volume {
    /// Version of its newest key; [`KeyVersion::NONE`] if none was escrowed.
    pub fn key_version(&self) -> KeyVersion {
        self.key.map_or(KeyVersion::NONE, |key| key.version)
    }

    /// State of its newest key.
    pub fn key_state(&self) -> Option<KeyState> {
        let state = if self.rotation_due { KeyState::RotationDue } else { KeyState::Active };
        self.key.map(|_| state)
    }
}

/// A key version with its secret still sealed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredKey {
    /// What a search shows of it.
    pub summary: KeySummary,
    /// The sealed key.
    pub sealed: Sealed,
    /// The facts of its receipt.
    pub receipt: ReceiptBody,
    /// Request that stored it.
    pub request_id: RequestId,
    /// The volume's key before it.
    pub previous: Option<KeyRef>,
    /// The users who were known when the key was stored.
    pub users_at_escrow: Vec<User>,
}

/// A key version as it is sealed at the moment, for who opens it, seals it anew or tests whether it opens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedKey {
    /// Which one.
    pub at: KeyRef,
    /// Device that it is sealed for.
    pub device: DeviceId,
    /// Volume that it is sealed for.
    pub volume: VolumeId,
    /// What kind of secret it is.
    pub protector_kind: ProtectorKind,
    /// The key.
    pub sealed: Sealed,
    /// Its package, if it has one.
    pub package: Option<Sealed>,
}

/// The record of a key version. It never changes with its successors: whether it is superseded follows from the volume, so
/// that an escrow writes one key record and not two.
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
    /// Who imported it; `None` if the device escrowed it itself.
    pub(super) imported_by: Option<OperatorName>,
    /// The device that it was sealed for, if it came from another system.
    pub(super) sealed_for: Option<DeviceId>,
    /// The installation that escrowed the key. For an imported key, the installation that had
    /// written last when the key was imported or joined, if any.
    pub(super) installation: Option<InstallationId>,
    /// The one token-created membership of the device that the key is in ([`Membership::since`]).
    pub(super) membership: Option<u64>,
    /// The host name when the key was stored.
    pub(super) host_name: Text,
    /// The users who were known when the key was stored. They are notified of every disclosure.
    pub(super) users: Vec<User>,
}

impl KeyRecord {
    /// The facts of its receipt, the same for ever.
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

    /// The device and the volume that it is sealed for. A key from another system may belong to others by now.
    pub(super) fn sealed_as(&self) -> (DeviceId, VolumeId) {
        match self.sealed_for {
            Some(device) => (device, VolumeId::new(self.at.protector.uuid())),
            None => (self.device, self.volume),
        }
    }

    /// Whether it is the newest key of its volume.
    pub(super) fn is_newest(&self, device: &Device) -> bool {
        device.volume(self.volume).is_some_and(|volume| volume.key == Some(self.at))
    }

    /// Whether it was imported for a machine that has no agent yet: nobody knows a newer one.
    pub(super) fn is_alone(&self, device: &Device) -> bool {
        self.sealed_for.is_some() && device.volumes.iter().all(|volume| volume.key.is_none())
    }

    /// Where it is in its life, given its device.
    pub(super) fn state(&self, device: &Device) -> KeyState {
        let newest = device.volume(self.volume).filter(|volume| volume.key == Some(self.at));
        match (newest, self.disclosed_superseded) {
            (Some(volume), _) if volume.rotation_due => KeyState::RotationDue,
            (Some(_), _) => KeyState::Active,
            (None, false) if self.is_alone(device) => KeyState::Active,
            (None, true) => KeyState::Disclosed,
            (None, false) => KeyState::Superseded,
        }
    }
}

/// A remembered request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RequestRecord {
    pub(super) actor: Actor,
    pub(super) request_id: RequestId,
    pub(super) body_digest: [u8; 32],
    pub(super) time: Timestamp,
    pub(super) answer: Remembered,
}

impl RequestRecord {
    /// The answer to a change that is asked for again.
    pub(super) const fn change(&self) -> Accepted {
        if let Remembered::Held(held) = self.answer {
            return Accepted::Held(held);
        }
        Accepted::Done { changed: matches!(self.answer, Remembered::GrantedChanged(true)) }
    }
}

/// What is needed to answer a request again, beside its body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Remembered {
    /// The body is enough.
    Body,
    /// The key that was stored or disclosed.
    Key(KeyRef),
    /// Whether a grant, a revocation, a denial, a seal or the end of one changed anything.
    GrantedChanged(bool),
    /// How many keys were sealed anew.
    Resealed(u32),
    /// The request for approval that was made.
    Approval(ApprovalId),
    /// The mass recovery that was proposed.
    MassRecovery(u64),
    /// The pending change that the request was stored as.
    Held(Held),
}

/// A role that an operator has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// Who has it.
    pub operator: OperatorName,
    /// What they have.
    pub role: Role,
    /// For which devices.
    pub reach: Reach,
    /// Who granted it.
    pub granted_by: Actor,
    /// When.
    pub granted_at: Timestamp,
}

/// An entry of the deny-list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denial {
    /// Whom or what it shuts out.
    pub subject: DenialSubject,
    /// Who denied it.
    pub denied_by: Actor,
    /// When.
    pub denied_at: Timestamp,
    /// Why, in words.
    pub reason: Text,
    /// The new server that the certificate was issued to, if its admission has denied it.
    pub joining_node: Option<NodeId>,
}

/// All that is stored about the escrow keys. Private parts are encrypted by the root key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyring {
    /// The cluster.
    pub cluster: ClusterId,
    /// What a right root key derives to.
    pub root_check: [u8; 32],
    /// The signer of escrow keys.
    pub signer: Signer,
    /// All epochs, ascending; the last is the current one.
    pub epochs: Vec<EpochRecord>,
    /// How the root key is split; `None` if it is not, so that each node has it in a file.
    pub shares: Option<ShareSet>,
    /// The CAs of devices, ascending; the last one signs. None before an administrator has made one.
    pub agent_cas: Vec<AgentCa>,
}

/// Who sealed the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seal {
    /// Who.
    pub sealed_by: Actor,
    /// When.
    pub sealed_at: Timestamp,
    /// Why, in words.
    pub reason: Text,
}
