//! The values stored in the tables. The codec defines their encoding.

mod assigned_keys;
mod backups;
mod bindings;
mod claims;
mod clones;
mod compliance;
mod controls;
mod deletion;
mod enrolment;
mod erasure;
mod fence;
mod findings;
mod groups;
mod inheritance;
mod key_status;
pub(super) mod keys;
mod listed_dates;
mod mark;
mod name_history;
mod pending;
mod people;
mod primary_user;
mod removed_users;
mod runs;
mod service_token;
mod session;
mod settings;
mod sync;
mod users;

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_core::domain::{
    Actor, ApprovalId, ClusterId, ComputerId, DenialSubject, DeviceId, Fingerprint, FirmwareUuid,
    Grantee, KeyVersion, NodeId, ProtectorId, ProtectorKind, RequestId, Rules, Sealed, ShareSet,
    Text, Timestamp, User, VolumeCompliance, VolumeId, VolumeKind,
};
use sha2::{Digest as _, Sha256};

use super::{
    Accepted, AgentCa, AuditPosition, EpochRecord, Held, KeySummary, Position, ReceiptBody, Signer,
    StoredFile,
};
use crate::bounds::MAX_FORMER_VOLUMES;
pub(crate) use assigned_keys::AssignedKey;
pub use backups::{BackupFailure, BackupRecord};
pub use bindings::{AuditedRequest, NetworkBinding, UnlockAddress};
pub(super) use bindings::{DeviceBindings, UnlockAddresses};
pub(super) use claims::{Claim, DeviceClaims, LastUnlockChange};
pub use clones::RunKey;
pub(super) use clones::record_run_key;
pub use compliance::{ExemptionRecord, ExemptionState, PolicyVersion};
pub use controls::{Approval, ApprovalState, Decision, MassRecovery, PolicyRecord};
pub(super) use controls::{QuotaWindow, Tallies, Tally};
pub use deletion::{DeletedKey, Deletion};
pub use enrolment::{Enrolment, Token};
pub use erasure::{Erasure, ErasureStage};
pub use fence::{FenceStep, FormerServer, FormerServers};
pub use findings::FindingRecord;
pub(super) use groups::DeviceGroups;
pub(super) use inheritance::{Extent, Inheritance, MarkKind};
pub(super) use listed_dates::ListedDates;
pub use mark::{DeviceState, Loss, Mark, RemoteLock};
pub(super) use name_history::{NameHistory, NameReuse, dns_domain, may_share_domain};
pub use pending::PendingChange;
pub use people::{Grant, KnownLogin, Person};
pub(super) use primary_user::ActiveDays;
pub(super) use removed_users::{RemovedUser, RemovedUsers};
pub use runs::AgentRun;
pub(super) use runs::record_run;
pub use service_token::ServiceToken;
pub use session::Session;
pub(crate) use session::{AttemptCounter, LoginAttempts};
pub(crate) use settings::{GroupSettings, SettingHistory};
pub(super) use sync::Syncs;
pub use sync::{Computer, ComputerCounts, SyncOutcome, SyncReport, SyncStatus};
pub use users::DeviceUser;
pub(super) use users::{DeviceUsers, ListedUsers, ObservedDomains, ReportInput, is_computer_name};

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
    /// The version of the device's agent; empty if none was reported.
    pub agent_version: Text,
    /// The most recently reported model; empty before the first report.
    pub model: Text,
    /// The most recently reported serial number; empty if the device has none.
    pub serial_number: Text,
    /// The device's earlier host names, most recent first, at most 8.
    pub former_host_names: Vec<Text>,
    /// The agent runs that have reported recently, most recent first, at most 8.
    pub runs: Vec<AgentRun>,
    /// When several running machines were last found to act as this device; `None` if they never
    /// were, or the conflict has ended.
    pub id_conflict_at: Option<Timestamp>,
    /// The device's users, at most 32, with its main users first.
    pub users: Vec<User>,
    /// How many of the last entries of `users` are not main users.
    pub occasional_users: u32,
    /// The device's volumes in ascending id order: at most 64 present ones with a key, 64 gone ones
    /// with a key, and 64 without. Older volumes with keys are in
    /// [`super::Table::ArchivedVolumes`].
    pub volumes: Vec<Volume>,
    /// The foreign key that the device escrowed last. Each foreign key refers to the previous one.
    pub foreign_key: Option<KeyRef>,
    /// Whether an imported or foreign key of the device has ever been disclosed. Reports read a
    /// device's imported and foreign keys only if this is set.
    pub has_disclosed_import: bool,
    /// The time of the device's first write, or of the first import of a key for it.
    pub first_seen: Timestamp,
    /// The time of the device's enrolment, last escrow or last report; zero if it was only
    /// imported or registered.
    pub last_contact: Timestamp,
    /// The firmware UUID from the enrolment or registration, which never changes. Read it with
    /// [`Device::firmware`].
    pub firmware_uuid: Option<FirmwareUuid>,
    /// Whether several machines that enrolled with version 0.1.0 have shared this record. Its data
    /// may come from any of them, so it accepts no agent and has no self-service.
    pub is_shared: bool,
    /// The log index of the last rotation order in a restored cluster, which also applies to the
    /// keys that the device sends again; zero if there was none.
    pub rotation_order_index: u64,
    /// Whether the device has a TPM; `None` if not reported.
    pub has_tpm: Option<bool>,
    /// Whether the device is portable; `None` if not reported.
    pub is_portable: Option<bool>,
    /// The device into which an administrator merged this record; `None` if it is not merged.
    pub merged_into: Option<DeviceId>,
    /// The time of the merge into `merged_into`; zero if the record is not merged.
    pub merged_at: Timestamp,
    /// The records that were merged directly into this one.
    pub merged_from: BTreeSet<DeviceId>,
    /// Set while the device is retired, which leaves it out of the compliance figures. The next
    /// check-in clears the mark, unless the device is lost.
    pub retired: Option<Mark>,
    /// Set while the device is lost: its agent is refused, and each disclosure needs an approval.
    pub lost: Option<Mark>,
    /// Set while the device is under a legal hold, which blocks self-service, erasure and deletion.
    pub hold: Option<Mark>,
    /// The periods in which the device was lost, oldest first. The present one is listed only once
    /// the device has called in it, or has a lock order.
    pub losses: Vec<Loss>,
    /// The DNS domain under which an import created the record, which never changes. If it is empty,
    /// the record's name matches in every domain.
    pub dns_domain: Text,
    /// The directory's computer whose renaming this imported record has followed.
    pub renamed_with: Option<ComputerId>,
}

/// Returns true if merging `old` into `new` moves the imported keys of `old`. It does if `old` is
/// known only by its host name and `new` is a device on which an agent can run.
pub(super) fn moves_imports(old: DeviceId, new: DeviceId) -> bool {
    old.is_name_derived() && !new.is_name_derived()
}

/// Returns true if a volume's id is derived from a name, such as its drive letter.
pub(super) fn is_label(id: VolumeId) -> bool {
    DeviceId::new(id.uuid()).is_name_derived()
}

/// The stored record of one volume of a device: its newest key, rotation status and last reported
/// compliance state.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "the facts are independent of each other")]
pub struct Volume {
    /// The volume id, which is unique only within its device.
    pub id: VolumeId,
    pub kind: VolumeKind,
    /// The id and version of the volume's newest recovery key; `None` if none was escrowed.
    pub key: Option<KeyRef>,
    /// Whether the newest key must be rotated, because it was disclosed or an administrator ordered
    /// a rotation.
    pub rotation_due: bool,
    /// Whether the only reason for the due rotation is a disclosure, after which the user may still
    /// need the key.
    pub rotation_deferrable: bool,
    /// Whether the rotation is deferred only if the policy sets `disclosed_key_hours`. This is the
    /// case if the user cannot set a new passphrase or PIN with the key.
    pub deferral_needs_rule: bool,
    /// When the device first reported the volume after the disclosure; zero until then.
    pub rotation_deferred_at: Timestamp,
    /// Whether an administrator has ordered a new TPM enrolment for the state that `compliance`
    /// reports. A report of any other state ends the order.
    pub tpm_ordered: bool,
    /// The volume's present findings, and the most recent earlier ones.
    pub findings: Vec<FindingRecord>,
    /// Whether the volume is gone, and still counts for the verdict because it had a finding.
    pub is_remembered: bool,
    /// The last hash of the volume key that was reported for this built-in volume; 0 if none was.
    pub volume_key_hash: u64,
    /// Whether another machine has begun to report `volume_key_hash` since this device's last
    /// report.
    pub is_key_contested: bool,
    /// Whether the volume has a binding for network unlock that is not revoked.
    pub is_bound: bool,
    /// The volume's last reported compliance state and when it was received; `None` if never
    /// reported.
    pub compliance: Option<(VolumeCompliance, Timestamp)>,
    /// Other recovery passwords on the volume that were disclosed. The agent removes them, because
    /// each one unlocks the volume.
    pub exposed: BTreeSet<ProtectorId>,
    /// Whether the device's latest report omits the volume, and no key was escrowed for it since.
    /// The volume was reformatted, or its drive is disconnected.
    pub gone: bool,
    /// Whether an operator imported the newest key.
    pub key_imported: bool,
    /// Whether the device that escrowed the newest key has since reported that the key is not
    /// on the volume.
    pub key_missing: bool,
    /// The device that has claimed the volume since this device last reported it. That device
    /// replaces the volume's keys, so the keys of this record can no longer be relied on.
    pub moved_to: Option<DeviceId>,
    /// The keys that other runs of the agent last verified, most recent first, at most 16.
    pub run_keys: Vec<RunKey>,
    /// Whether several running machines acted as the device at its last report. The keys in
    /// `run_keys` then unlock the other machines' copies of the volume.
    pub has_clones: bool,
}

/// A reference to one version of a stored recovery key: its key id and version number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyRef {
    pub protector: ProtectorId,
    pub version: KeyVersion,
}

impl Device {
    /// Creates the empty record of a device that no agent has contacted the servers for.
    pub(super) fn new(id: DeviceId, now: Timestamp) -> Self {
        Self {
            id,
            host_name: Default::default(),
            operating_system: Default::default(),
            manufacturer: Default::default(),
            agent_version: Default::default(),
            model: Default::default(),
            serial_number: Default::default(),
            former_host_names: Vec::new(),
            runs: Vec::new(),
            id_conflict_at: None,
            users: Vec::new(),
            occasional_users: 0,
            volumes: Vec::new(),
            foreign_key: None,
            has_disclosed_import: false,
            first_seen: now,
            last_contact: Timestamp::default(),
            firmware_uuid: None,
            is_shared: false,
            rotation_order_index: 0,
            has_tpm: None,
            is_portable: None,
            merged_into: None,
            merged_at: Default::default(),
            merged_from: Default::default(),
            retired: None,
            lost: None,
            hold: None,
            losses: Vec::new(),
            dns_domain: Text::default(),
            renamed_with: None,
        }
    }

    /// Returns the firmware UUID. If none is stored and Holdfast has not derived the device id, the
    /// id counts as the firmware UUID, because version 0.1.0, imports and the configured agent CA
    /// identify machines by that UUID.
    pub fn firmware(&self) -> Option<FirmwareUuid> {
        let id = self.id.uuid();
        let is_derived_id = id.get_version_num() == 8;
        if self.firmware_uuid.is_some() || is_derived_id {
            return self.firmware_uuid;
        }
        FirmwareUuid::new(id).unless_placeholder()
    }

    /// Returns true if an agent has ever called for this record, which is not so for an import.
    pub fn has_agent(&self) -> bool {
        self.last_contact.is_set()
    }

    /// Returns true if the record is merged into another one and has not checked in since. Lists
    /// and reports omit such a record, but a merge never hides a machine that is still running.
    pub fn is_replaced_by_merge(&self) -> bool {
        self.merged_into.is_some() && self.last_contact <= self.merged_at
    }

    /// Returns true if the record is neither retired nor replaced by a merge.
    pub(crate) fn is_in_service(&self) -> bool {
        self.retired.is_none() && !self.is_replaced_by_merge()
    }

    /// Returns a 63-bit digest of the whole record, which is never zero. A check-in must present
    /// it, so any change to the record makes the device send a full report. The digest is not a
    /// secret and grants nothing.
    pub fn digest(&self) -> u64 {
        let hash = Sha256::digest(super::codec::encode(self));

        // Read the first eight bytes as a big-endian number. Setting the lowest bit makes it
        // nonzero.
        hash.iter().take(8).fold(0, |digest, byte| digest << 8 | u64::from(*byte)) | 1
    }

    /// Returns the users whose device this is: the assigned, the configured or the primary user.
    pub fn main_users(&self) -> &[User] {
        let count = self.users.len().saturating_sub(self.occasional_users as usize);

        // The fallback is unreachable, because `count` is at most the length of the list.
        self.users.get(..count).unwrap_or_default()
    }

    /// Returns the volume with this id.
    pub fn volume(&self, id: VolumeId) -> Option<&Volume> {
        let index = self.volumes.binary_search_by_key(&id, |volume| volume.id).ok()?;
        self.volumes.get(index)
    }

    pub(super) fn volume_mut(&mut self, id: VolumeId) -> Option<&mut Volume> {
        let index = self.volumes.binary_search_by_key(&id, |volume| volume.id).ok()?;
        self.volumes.get_mut(index)
    }

    /// Returns the volume with this id, inserting it in sorted order if it does not exist.
    pub(super) fn volume_or_insert(
        &mut self,
        id: VolumeId,
        new: impl FnOnce() -> Volume,
    ) -> &mut Volume {
        let index = match self.volumes.binary_search_by_key(&id, |volume| volume.id) {
            Ok(index) => index,
            Err(index) => {
                self.volumes.insert(index, new());
                index
            }
        };

        #[allow(clippy::indexing_slicing, reason = "the index was found or inserted just above")]
        &mut self.volumes[index]
    }

    /// Returns the key ids in the last report of each volume, including the gone ones.
    pub(super) fn listed_key_ids(&self) -> impl Iterator<Item = ProtectorId> {
        self.volumes
            .iter()
            .filter_map(|volume| volume.compliance.as_ref())
            .flat_map(|(report, _)| &report.recovery_keys)
            .copied()
    }

    /// Returns the key ids in the last report of one volume.
    pub(super) fn listed_key_ids_of(&self, id: VolumeId) -> impl Iterator<Item = ProtectorId> {
        let last_report = self.volume(id).and_then(|volume| volume.compliance.as_ref());
        last_report.into_iter().flat_map(|(report, _)| &report.recovery_keys).copied()
    }

    /// Returns the ids of the volumes that are not on removable drives.
    pub(super) fn built_in_volume_ids(&self) -> impl Iterator<Item = VolumeId> {
        let built_in =
            self.volumes.iter().filter(|volume| volume.kind != VolumeKind::RemovableData);
        built_in.map(|volume| volume.id)
    }

    /// Returns true if the device has reported a volume, but could not list all its keys.
    pub(super) fn may_have_unlisted_keys(&self, id: VolumeId) -> bool {
        let last_report = self.volume(id).and_then(|volume| volume.compliance.as_ref());
        last_report.is_some_and(|(report, _)| !report.recovery_keys_complete)
    }

    /// Returns the volume whose last report lists this recovery password.
    pub fn volume_with(&self, protector: ProtectorId) -> Option<VolumeId> {
        self.volumes
            .iter()
            .find(|volume| {
                volume
                    .compliance
                    .as_ref()
                    .is_some_and(|(report, _)| report.recovery_keys.contains(&protector))
            })
            .map(|volume| volume.id)
    }

    /// Returns the volumes whose newest key must be rotated.
    pub fn rotation_due(&self) -> Vec<VolumeId> {
        self.volumes.iter().filter(|volume| volume.rotation_due).map(|volume| volume.id).collect()
    }
}

impl Volume {
    /// Creates the record of a present volume that has neither a key nor a report.
    pub(super) const fn new(id: VolumeId, kind: VolumeKind) -> Self {
        Self {
            id,
            kind,
            key: None,
            rotation_due: false,
            rotation_deferrable: false,
            deferral_needs_rule: false,
            rotation_deferred_at: Timestamp::from_millis(0),
            tpm_ordered: false,
            findings: Vec::new(),
            is_remembered: false,
            volume_key_hash: 0,
            is_key_contested: false,
            is_bound: false,
            compliance: None,
            exposed: BTreeSet::new(),
            moved_to: None,
            run_keys: Vec::new(),
            has_clones: false,
            gone: false,
            key_imported: false,
            key_missing: false,
        }
    }

    /// Returns true if the device itself has escrowed the newest key.
    pub(super) const fn has_own_key(&self) -> bool {
        self.key.is_some() && !self.key_imported
    }

    /// Sets whether the newest key must be rotated, without any deferral. Returns true if that
    /// changed the record.
    pub(super) const fn set_rotation_due(&mut self, is_due: bool) -> bool {
        let changed = self.rotation_due != is_due || self.rotation_deferrable;

        self.rotation_due = is_due;
        self.rotation_deferrable = false;
        self.deferral_needs_rule = false;
        self.rotation_deferred_at = Timestamp::from_millis(0);

        changed
    }

    /// Returns the hours for which `rules` defer the due rotation; 0 if they do not.
    pub fn deferral_hours(&self, rules: &Rules) -> u16 {
        let lacks_rule = self.deferral_needs_rule && rules.disclosed_key_hours.is_none();
        if self.rotation_deferrable && !lacks_rule {
            rules.effective_disclosed_key_hours()
        } else {
            0
        }
    }

    /// Returns when the deferral of the rotation ends under `rules`; `None` if the rotation is not
    /// deferred, or the device has not reported since the disclosure.
    pub fn rotation_deferred_until(&self, rules: &Rules) -> Option<Timestamp> {
        let hours = self.deferral_hours(rules);
        let start_ms = self.rotation_deferred_at.as_millis();
        let end_ms = start_ms.saturating_add(u64::from(hours) * 3_600_000);
        let has_started = start_ms > 0;
        let is_deferred = hours > 0;
        (has_started && is_deferred).then_some(Timestamp::from_millis(end_ms))
    }

    /// Returns the reported digest of the stale TPM enrolments; `None` if the agent can replace
    /// none.
    pub(super) fn stale_tpm_digest(&self) -> Option<u64> {
        let (report, _) = self.compliance.as_ref()?;
        Some(report.stale_tpm_digest).filter(|digest| *digest != 0)
    }

    /// Returns the version of the newest key, or [`KeyVersion::NONE`] if none was escrowed.
    pub fn key_version(&self) -> KeyVersion {
        self.key.map_or(KeyVersion::NONE, |key| key.version)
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
    /// The digest of the ciphertexts as they were first received, before any re-encryption.
    pub received_digest: [u8; 32],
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
    /// When the key was first disclosed, which bounds the search for its disclosures in the audit
    /// log; `None` if it never was.
    pub(super) first_disclosed_at: Option<Timestamp>,
    pub(super) disclosed_at: Option<Timestamp>,
    pub(super) previous: Option<KeyRef>,
    /// The operator who imported the key; `None` if the device escrowed it.
    pub(super) imported_by: Option<Grantee>,
    /// For a key imported from another system, the device id for which it was encrypted; `None` for
    /// any other key.
    pub(super) sealed_for: Option<DeviceId>,
    /// The device that a repeated import has named in place of `sealed_for`. Read it with
    /// [`Self::imported_as`].
    pub(super) corrected_to: Option<DeviceId>,
    /// Whether `sealed_for` is the record of another machine with the same name, which never had the
    /// key.
    pub(super) has_reused_name: bool,
    /// The records from which corrections have moved an imported key.
    pub(super) former_devices: BTreeSet<DeviceId>,
    /// The host names that an imported key had before corrections.
    pub(super) former_host_names: Vec<Text>,
    /// The volumes that an imported key had before a correction, or before a report of its id on
    /// another volume.
    pub(super) former_volumes: BTreeSet<VolumeId>,
    /// The further dates of an imported key. Write them with [`Self::note_listing`].
    pub(super) listed_dates: Vec<ListedDates>,
    /// The other id of a password that was imported both without and with its own id.
    pub(super) other_id: Option<ProtectorId>,
    /// Whether, since its last disclosure, an imported key was replaced on its device or stored
    /// again under its real id.
    pub(super) is_replaced: bool,
    /// Whether the source of an imported key has stated no time.
    pub(super) is_undated: bool,
    /// Whether an imported key came in an envelope, which anybody can create or copy.
    pub(super) is_from_envelope: bool,
    /// The volume of an imported key in its source system; `None` if the source names none.
    pub(super) source_volume: Option<SourceVolume>,
    /// The certificate with which the device escrowed the key. If that certificate is denied, the
    /// key is no longer available through self-service.
    pub(super) certificate: Option<Fingerprint>,
    /// The device's host name at the time when the key was stored.
    pub(super) host_name: Text,
    /// The device's users at the time when the key was stored. They are notified of every
    /// disclosure.
    pub(super) users: Vec<User>,
}

/// The volume of an imported key, as the source system records it. An agent may use another id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SourceVolume {
    pub(super) id: VolumeId,
    /// When the source system received the key; `None` if unknown.
    pub(super) created: Option<Timestamp>,
    /// Whether a newer key of this volume was imported.
    pub(super) superseded: bool,
}

impl KeyRecord {
    /// Returns true if `keys` contains this version of the key.
    pub(crate) fn is_among(&self, keys: &[Self]) -> bool {
        keys.iter().any(|key| key.at == self.at)
    }

    /// Returns the volume of an imported key while no agent has reported the key.
    pub(super) fn unreported_volume(&self) -> VolumeId {
        self.source_volume.map_or(VolumeId::new(self.at.protector.uuid()), |volume| volume.id)
    }

    /// Returns the id under which a volume that the source states is stored. The machines with one
    /// name have the same drive letters, which must not connect them.
    pub(super) fn own_volume(&self, stated: VolumeId) -> VolumeId {
        match self.imported_as() {
            Some(record) if self.has_reused_name && is_label(stated) => {
                VolumeId::new(DeviceId::of_name(&format!("{record}/volume/{stated}")).uuid())
            }
            _ => stated,
        }
    }

    /// Assigns an imported key to the volume on which its device reports it. The earlier volume is
    /// remembered, so that the devices with that volume remain holders: the new report may be
    /// false.
    pub(super) fn move_to_volume(&mut self, volume: VolumeId) {
        let was_reported = self.volume != self.unreported_volume();
        let has_room = self.former_volumes.len() < MAX_FORMER_VOLUMES;
        if was_reported && has_room && self.volume != volume {
            self.former_volumes.insert(self.volume);
        }

        self.volume = volume;
    }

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

    /// Returns all host names under which the key is or was stored.
    pub(super) fn host_names(&self) -> impl Iterator<Item = &Text> {
        std::iter::once(&self.host_name).chain(&self.former_host_names)
    }

    /// Returns the volumes for which the key is or was stored.
    pub(super) fn volumes(&self) -> BTreeSet<VolumeId> {
        let mut volumes = self.former_volumes.clone();
        volumes.insert(self.volume);
        volumes.extend(self.source_volume.map(|volume| volume.id));
        volumes
    }

    /// Returns all records under which the key is or was stored.
    pub(super) fn records(&self) -> BTreeSet<DeviceId> {
        let mut records = self.former_devices.clone();
        records.insert(self.device);
        records.extend(self.sealed_for.filter(|_| !self.has_reused_name));
        records.extend(self.corrected_to);
        records
    }

    pub(super) fn is_of_mac(&self) -> bool {
        self.protector_kind == ProtectorKind::FileVaultRecoveryKey
    }

    /// Returns false for a key from Apple's envelope. That envelope names no Mac, so a user could
    /// have copied it from another Mac to their own.
    pub(super) fn is_assignable(&self) -> bool {
        !(self.is_of_mac() && self.is_from_envelope)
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
    pub(super) fn repeated_change_response(&self) -> Accepted {
        if let RememberedResponse::Held(held) = &self.answer {
            return Accepted::Held(held.clone());
        }

        Accepted::Done { changed: matches!(self.answer, RememberedResponse::GrantedChanged(true)) }
    }
}

/// The data, in addition to the request body, that is needed to answer a repeated request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RememberedResponse {
    /// No extra data is remembered: the request body is sufficient to answer a retry.
    Body,
    /// The key version that the remembered request stored.
    Key(KeyRef),
    /// The key versions that the remembered request disclosed, starting with the requested one.
    Keys(Vec<KeyRef>),
    /// Whether a change, such as a grant, revocation, denial, seal or unseal, modified the state.
    GrantedChanged(bool),
    /// The number of re-encrypted keys that the remembered request stored.
    Resealed(u32),
    /// The id of the approval request that the remembered request created.
    Approval(ApprovalId),
    /// The pending change that the request was stored as.
    Held(Held),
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
    /// The administrator's reason; empty after a restore or a start from disk copies.
    pub reason: Text,
}

impl Seal {
    /// Returns the reason for a reader.
    pub fn shown_reason(&self) -> &str {
        if matches!(self.sealed_by, Actor::Node(_)) {
            "started from disk copies"
        } else if self.reason.is_empty() {
            "restored from a backup"
        } else {
            self.reason.as_str()
        }
    }
}
