//! Volumes of Ubuntu's TPM-backed encryption. They are LUKS2 volumes whose key slots belong to
//! snapd, so the agent only reads the header, and snapd makes every change without a secret.
//!
//! snapd cannot remove a slot, only replace its key. The agent therefore uses one slot with a fixed
//! name. The header has no place for a key id, so a state file records which key is in that slot.

mod api;

use std::path::Path;

use holdfast_core::domain::{KeyVersion, ProtectorId, ProtectorKind, RecoveryKey, VolumeKind};
use holdfast_core::fs::private::create_private_dir;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use zeroize::Zeroizing;

use self::api::SnapdError;
use super::metadata::{Metadata, Token};
use super::{Luks2, Luks2Volume};
use crate::VolumeError;
use crate::platform::timeouts;
use crate::state::file::{State, StateFile};
use crate::state::fs::StateFs;
use crate::volume::{
    AgentKey, Fingerprint, KeyName, KeyStatus, KeyVerification, NewKey, ProtectorType, StaleTpm,
    TpmRepair, Volume,
};

/// The type of the token of a slot that the TPM unlocks (secboot, `internal/luksview/tokens.go`).
pub(super) const PLATFORM_TOKEN: &str = "ubuntu-fde";
/// The type of the token of a slot with a recovery key.
pub(super) const RECOVERY_TOKEN: &str = "ubuntu-fde-recovery";
/// The LUKS2 label of the volume that contains the root file system.
pub(super) const DATA_LABEL: &str = "ubuntu-data-enc";
/// The LUKS2 label of the small volume in which snapd keeps the device's identity. It receives the
/// same recovery key as the data volume.
pub(super) const SAVE_LABEL: &str = "ubuntu-save-enc";
/// The name of the agent's slot.
const SLOT_NAME: &str = "holdfast";

/// A key that snapd has generated, and has not necessarily stored in a slot yet.
#[derive(Debug, Clone)]
pub(super) struct PendingKey {
    id: ProtectorId,
    /// snapd's id for the key.
    snapd_id: String,
}

/// The key in the agent's slot.
#[derive(Serialize, Deserialize)]
struct SlotRecord {
    key_id: ProtectorId,
    version: KeyVersion,
    /// The slot's salt, which changes whenever another key is stored in the slot.
    salt: Option<String>,
}

impl State for SlotRecord {
    const FORMAT: &'static str = "holdfast agent snapd slot v1";
}

/// The agent's key on a volume that snapd manages.
struct SnapdKey {
    name: KeyName,
    slot: u8,
}

/// Returns true if snapd manages the key slots of this header.
pub(super) fn is_managed(metadata: &Metadata) -> bool {
    metadata.tokens().values().any(|token| token.kind == PLATFORM_TOKEN)
}

/// Returns the protector type of a token of the type [`PLATFORM_TOKEN`].
pub(super) fn protector_type(token: &Token) -> ProtectorType {
    let has_field =
        |name| token.rest.get("ubuntu_fde_data").is_some_and(|data| data.get(name).is_some());
    ProtectorType::SnapdTpm {
        needs_secret: has_field("pin_params") || has_field("passphrase_params"),
    }
}

fn agent_slot(metadata: &Metadata) -> Option<u8> {
    metadata
        .tokens()
        .values()
        .filter(|token: &&Token| {
            token.kind == RECOVERY_TOKEN
                && token.rest.get("ubuntu_fde_name").and_then(Value::as_str) == Some(SLOT_NAME)
        })
        .find_map(|token| token.slots().next())
}

fn snapd_error(path: &Path, reason: impl ToString) -> VolumeError {
    VolumeError::Snapd { path: path.to_owned(), reason: reason.to_string() }
}

impl Luks2 {
    fn slot_record(&self) -> StateFile<SlotRecord> {
        StateFile::new(StateFs, self.options.work_dir.with_file_name("snapd.json"))
    }

    /// Returns the key in the agent's slot. Returns `None` if there is no such slot or its key is
    /// unknown; the next key then replaces it.
    fn snapd_key(&self, metadata: &Metadata) -> Result<Option<SnapdKey>, VolumeError> {
        let file = self.slot_record();
        let record = match file.read() {
            Ok(record) => record,
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => None,
            Err(error) => return Err(VolumeError::io(file.path().display().to_string(), error)),
        };

        let (Some(record), Some(slot)) = (record, agent_slot(metadata)) else { return Ok(None) };
        if record.salt != metadata.salt(slot) {
            return Ok(None);
        }

        let name = KeyName { id: record.key_id, version: record.version };
        Ok(Some(SnapdKey { name, slot }))
    }

    /// Marks the agent's slot among the protectors of a volume that snapd manages.
    pub(super) fn mark_snapd_key(
        &self,
        volume: &mut Volume,
        metadata: &Metadata,
    ) -> Result<(), VolumeError> {
        let Some(key) = self.snapd_key(metadata)? else { return Ok(()) };
        for protector in &mut volume.protectors {
            if protector.slot == Some(key.slot) {
                protector.own = Some(AgentKey { name: key.name, status: KeyStatus::Present });
            }
        }
        Ok(())
    }

    /// Reports the TPM enrolment of the system volume as working only if it unlocked this boot.
    pub(super) async fn examine_snapd_tpm(&self, volume: &mut Volume) {
        let is_system = volume.kind == VolumeKind::OperatingSystem
            || self.options.snapd_test_volume.as_ref() == Some(&volume.path);
        let status = if is_system {
            self.with_timeout(api::activation_status(&self.options.snapd_socket)).await
        } else {
            Err(SnapdError::Other("the running system was not started from it".to_owned()))
        };

        for protector in &mut volume.protectors {
            let ProtectorType::SnapdTpm { needs_secret: has_pin } = protector.kind else {
                continue;
            };

            let untested_tpm_type = |reason| ProtectorType::UntestedTpm {
                has_pin,
                by_snapd: true,
                name: "token:ubuntu-fde",
                reason,
            };
            protector.kind = match status.as_deref() {
                Ok("active" | "degraded") => continue,
                Ok("recovery") => ProtectorType::StaleTpm(StaleTpm {
                    relies_on_secure_boot: false,
                    has_pin,
                    cause: "this boot needed a recovery key",
                    repair: TpmRepair::Snapd,
                }),
                Ok(_) => untested_tpm_type(
                    "snapd does not know how it was unlocked: update snapd".to_owned(),
                ),
                Err(error) => untested_tpm_type(format!("snapd: {error}")),
            };
        }
    }

    /// Reads a volume if snapd manages it; `None` for any other volume.
    pub(super) async fn snapd_volume(
        &self,
        path: &Path,
    ) -> Result<Option<Luks2Volume>, VolumeError> {
        let volume = match self.read_volume(path).await {
            Err(VolumeError::WrongState { .. }) => return Ok(None),
            other => other?,
        };
        if !is_managed(&volume.metadata) {
            return Ok(None);
        }

        // Any other volume is refused, because snapd always changes the running system's volumes,
        // regardless of which volume the agent means.
        let is_system = super::kind(&volume.disk) == VolumeKind::OperatingSystem
            || self.options.snapd_test_volume.as_deref() == Some(path);
        if !is_system {
            return Err(snapd_error(path, "the running system was not started from this volume"));
        }

        Ok(Some(volume))
    }

    async fn with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, SnapdError>>,
    ) -> Result<T, SnapdError> {
        let name = "snapd";
        let deadline = self.options.deadline;
        let to_snapd_error = |error: std::io::Error| SnapdError::Other(error.to_string());
        timeouts::check(name).map_err(to_snapd_error)?;

        tokio::time::timeout(deadline, call)
            .await
            .map_err(|_| to_snapd_error(timeouts::timed_out(name, deadline)))?
    }

    /// Has snapd generate the next key. The volume is not modified.
    pub(super) async fn new_snapd_key(
        &self,
        path: &Path,
        version: KeyVersion,
    ) -> Result<NewKey, VolumeError> {
        let generated_key = self
            .with_timeout(api::generate(&self.options.snapd_socket))
            .await
            .map_err(|error| snapd_error(path, error))?;

        let text = Zeroizing::new(generated_key.recovery_key);
        let key = RecoveryKey::parse(ProtectorKind::SnapdRecoveryKey, &text)
            .map_err(|_| snapd_error(path, "it returned a recovery key of an unknown format"))?;

        let name = KeyName { id: ProtectorId::new(uuid::Uuid::new_v4()), version };
        *self.snapd_pending.lock() =
            Some(PendingKey { id: name.id, snapd_id: generated_key.key_id });
        Ok(NewKey { name, key, package: None })
    }

    /// Has snapd store the key that it generated last. If snapd has forgotten the key, this fails
    /// with [`VolumeError::VerificationFailed`], so that the reconciler generates another one.
    pub(super) async fn add_snapd_key(
        &self,
        volume: &Luks2Volume,
        name: KeyName,
    ) -> Result<(), VolumeError> {
        let path = &volume.disk.path;
        let verification_error =
            || VolumeError::VerificationFailed { id: name.id, path: path.clone() };
        let key_id = self
            .snapd_pending
            .lock()
            .clone()
            .filter(|key| key.id == name.id)
            .ok_or_else(verification_error)?
            .snapd_id;

        let slot_exists = agent_slot(&volume.metadata).is_some();
        let install = api::install(&self.options.snapd_socket, &key_id, SLOT_NAME, slot_exists);
        match self.with_timeout(install).await {
            Err(SnapdError::InvalidKey) => return Err(verification_error()),
            other => other.map_err(|error| snapd_error(path, error))?,
        }

        let metadata = self.tool.metadata(path).await?;
        let slot = agent_slot(&metadata).ok_or_else(verification_error)?;
        let record =
            SlotRecord { key_id: name.id, version: name.version, salt: metadata.salt(slot) };

        let file = self.slot_record();
        let io_error =
            |error: std::io::Error| VolumeError::io(file.path().display().to_string(), error);
        create_private_dir(holdfast_core::fs::parent(file.path())).map_err(io_error)?;
        file.write(&record).map_err(io_error)
    }

    /// Has snapd check that the key in the agent's slot unlocks all system volumes.
    pub(super) async fn verify_snapd_key(
        &self,
        volume: &Luks2Volume,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<KeyVerification, VolumeError> {
        let path = &volume.disk.path;
        match self.with_timeout(api::check(&self.options.snapd_socket, key.expose_secret())).await {
            Err(SnapdError::InvalidKey) => {
                Err(VolumeError::VerificationFailed { id: name.id, path: path.clone() })
            }
            Err(error) => Err(snapd_error(path, error)),
            Ok(()) => {
                let fingerprint = self.fingerprint_snapd_key(volume, name.id).await?;
                Ok(KeyVerification::new(volume.id, name, fingerprint))
            }
        }
    }

    /// Returns the fingerprint of the agent's slot if it contains this key.
    pub(super) async fn fingerprint_snapd_key(
        &self,
        volume: &Luks2Volume,
        id: ProtectorId,
    ) -> Result<Fingerprint, VolumeError> {
        match self.snapd_key(&volume.metadata)? {
            Some(key) if key.name.id == id => self.fingerprint_slot(volume, key.slot).await,
            _ => Err(VolumeError::VerificationFailed { id, path: volume.disk.path.clone() }),
        }
    }
}
