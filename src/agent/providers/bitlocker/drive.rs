//! A single BitLocker volume: lookup by name, and its current state.

use std::path::{Path, PathBuf};

use holdfast_core::domain::{VolumeId, VolumeKind};

use super::api::{Conversion, EncryptableVolumes, Instance};
use super::code::{BitLockerError, Code};
use super::names::guid;
use super::own::{ProtectorInfo, protectors};
use crate::VolumeError;
use crate::volume::{EncryptionBlocker, Progress, Slots, Unsupported, Volume, VolumeState};

/// `VolumeType` values of the operating system volume and of a removable volume.
const SYSTEM: u32 = 0;
const REMOVABLE: u32 = 2;

/// Whether a volume is decrypted, encrypted or in transition, as returned by `GetConversionStatus`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConversionStatus {
    FullyDecrypted,
    FullyEncrypted,
    Encrypting { percentage: u32, paused: bool },
    Decrypting,
}

impl ConversionStatus {
    fn of(conversion: Conversion) -> Result<Self, BitLockerError> {
        let percentage = conversion.percentage;
        match conversion.status {
            0 => Ok(Self::FullyDecrypted),
            1 => Ok(Self::FullyEncrypted),
            2 => Ok(Self::Encrypting { percentage, paused: false }),
            4 => Ok(Self::Encrypting { percentage, paused: true }),
            3 | 5 => Ok(Self::Decrypting),
            other => {
                Err(BitLockerError::UnexpectedResponse(format!("a conversion status of {other}")))
            }
        }
    }
}

/// A BitLocker volume, with the WMI interface used to query it.
pub(super) struct Drive<'a, W> {
    pub(super) windows: &'a W,
    instance: Instance,
    path: PathBuf,
}

impl<'a, W: EncryptableVolumes> Drive<'a, W> {
    pub(super) fn new(windows: &'a W, instance: Instance) -> Self {
        let name = instance.drive_letter.as_ref().unwrap_or(&instance.device_id);
        let path = PathBuf::from(name);
        Self { windows, instance, path }
    }

    /// Finds a volume by its drive letter (`C:`, `c:\`) or by its volume GUID path.
    pub(super) fn find(windows: &'a W, path: &Path) -> Result<Self, VolumeError> {
        let requested = path.to_string_lossy();
        let requested = requested.trim_end_matches('\\');
        let instances =
            windows.instances().map_err(|fault| volume_error(path, "list the volumes", fault))?;

        let is_match = |name: &str| name.trim_end_matches('\\').eq_ignore_ascii_case(requested);
        let matching = instances.into_iter().find(|instance| {
            is_match(&instance.device_id) || instance.drive_letter.as_deref().is_some_and(is_match)
        });

        let gone = || VolumeError::Unreachable { path: path.to_owned() };
        matching.map(|instance| Self::new(windows, instance)).ok_or_else(gone)
    }

    /// Returns the `DeviceID` that identifies the volume in WMI calls.
    pub(super) fn name(&self) -> &str {
        &self.instance.device_id
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Converts a WMI error into a [`VolumeError`] that names the volume and the attempted
    /// operation.
    pub(super) fn with_context<T>(
        &self,
        operation: &'static str,
        result: Result<T, BitLockerError>,
    ) -> Result<T, VolumeError> {
        result.map_err(|fault| volume_error(&self.path, operation, fault))
    }

    /// Returns the GUID from the volume's path. Unlike BitLocker's persistent id, an unencrypted
    /// volume has this GUID too.
    pub(super) fn id(&self) -> Result<VolumeId, VolumeError> {
        let device = &self.instance.device_id;
        let garbled = || BitLockerError::UnexpectedResponse(format!("{device:?} for a volume"));
        self.with_context("determine the volume id", guid(device).ok_or_else(garbled))
    }

    pub(super) const fn kind(&self) -> VolumeKind {
        match self.instance.volume_type {
            SYSTEM => VolumeKind::OperatingSystem,
            REMOVABLE => VolumeKind::RemovableData,
            _ => VolumeKind::FixedData,
        }
    }

    pub(super) fn conversion_status(&self) -> Result<ConversionStatus, VolumeError> {
        let conversion = self.windows.get_conversion_status(self.name());
        self.with_context("read its encryption status", conversion.and_then(ConversionStatus::of))
    }

    pub(super) fn protectors(&self) -> Result<Vec<ProtectorInfo>, VolumeError> {
        let mut protectors =
            self.with_context("list its key protectors", protectors(self.windows, self.name()))?;

        for protector in &mut protectors {
            protector.is_for_recovery |= match self.kind() {
                // Windows does not start with a smart card.
                VolumeKind::OperatingSystem => protector.is_certificate(),
                VolumeKind::FixedData => {
                    protector.is_external_key() && !self.unlocks_automatically()?
                }
                VolumeKind::RemovableData => false,
            };
        }

        Ok(protectors)
    }

    /// Returns true if the operating system volume has a key of this data volume.
    pub(super) fn unlocks_automatically(&self) -> Result<bool, VolumeError> {
        match self.windows.is_auto_unlock_enabled(self.name()) {
            Err(BitLockerError::Code(Code::FVE_E_LOCKED_VOLUME)) => Ok(false),
            enabled => self.with_context("read its automatic unlocking", enabled),
        }
    }

    /// Returns true if protection is off, that is, the volume's key is stored on it in the clear.
    fn is_protection_off(&self) -> Result<bool, VolumeError> {
        let status = self.windows.get_protection_status(self.name());
        Ok(self.with_context("read its protection status", status)? == 0)
    }

    pub(super) fn is_locked(&self) -> Result<bool, VolumeError> {
        let status = self.windows.get_lock_status(self.name());
        Ok(self.with_context("read its lock status", status)? == 1)
    }

    pub(super) fn progress(&self, percentage: u32) -> Progress {
        let total = self.instance.capacity.unwrap_or(0).max(100);
        // The percentage is rounded, so 0 may mean some progress. An encryption that has started
        // must report more than zero bytes.
        let done = total / 100 * u64::from(percentage.min(100));
        Progress { done: done.max(1), total }
    }

    pub(super) fn state(&self) -> Result<VolumeState, VolumeError> {
        if self.is_locked()? {
            return Ok(VolumeState::Locked);
        }

        Ok(match self.conversion_status()? {
            ConversionStatus::FullyDecrypted => VolumeState::Plain { blocker: self.blocker()? },
            ConversionStatus::Encrypting { percentage, .. } => {
                VolumeState::Encrypting(self.progress(percentage))
            }
            ConversionStatus::Decrypting => VolumeState::Unsupported(Unsupported::Decrypting),
            ConversionStatus::FullyEncrypted if self.is_protection_off()? => VolumeState::Suspended,
            ConversionStatus::FullyEncrypted => VolumeState::Protected,
        })
    }

    /// Returns what prevents an unencrypted volume from being encrypted, if anything. Conditions
    /// that only Windows knows (file system, Group Policy) are reported when the encryption is
    /// attempted.
    fn blocker(&self) -> Result<Option<EncryptionBlocker>, VolumeError> {
        Ok(match self.kind() {
            VolumeKind::RemovableData => Some(EncryptionBlocker::Removable),
            _ if self.instance.drive_letter.is_none() => Some(EncryptionBlocker::NoDriveLetter),
            VolumeKind::FixedData
                if !self.system_is_protected()?
                    && !self.protectors()?.iter().any(ProtectorInfo::is_regular_unlock) =>
            {
                Some(EncryptionBlocker::SystemFirst)
            }
            VolumeKind::FixedData | VolumeKind::OperatingSystem => None,
        })
    }

    /// Returns true if the operating system volume is protected or being encrypted. A data volume
    /// without a password requires this, because the key that unlocks it is stored there
    /// (`EnableAutoUnlock`, `FVE_E_OS_NOT_PROTECTED`).
    fn system_is_protected(&self) -> Result<bool, VolumeError> {
        let instances = self.with_context("find the Windows volume", self.windows.instances())?;
        let system = instances.into_iter().find(|instance| instance.volume_type == SYSTEM);
        let Some(system) = system.map(|instance| Drive::new(self.windows, instance)) else {
            return Ok(false);
        };

        Ok(matches!(system.conversion_status()?, ConversionStatus::Encrypting { .. })
            || !system.is_protection_off()?)
    }

    pub(super) fn describe(&self) -> Result<Volume, VolumeError> {
        let protectors = self.protectors()?;
        let method = self.windows.get_encryption_method(self.name());
        let (cipher, key_bits) = cipher(self.with_context("read its cipher", method)?);
        let letter = self.instance.drive_letter.iter();

        Ok(Volume {
            path: self.path.clone(),
            id: Some(self.id()?),
            kind: self.kind(),
            bytes: self.instance.capacity.unwrap_or(0),
            mount_points: letter.map(|letter| PathBuf::from(format!("{letter}\\"))).collect(),
            state: self.state()?,
            cipher: cipher.map(str::to_owned),
            key_bits,
            protectors: protectors.iter().map(ProtectorInfo::describe).collect(),
            findings: Vec::new(),
            volume_key_hash: None,
            is_foreign: false,
            // BitLocker has no key slots.
            slots: Slots::default(),
        })
    }

    /// Like [`Self::describe`], but returns [`VolumeState::Unknown`] with the reason if the volume
    /// cannot be inspected.
    pub(super) fn describe_or_unknown(&self) -> Volume {
        self.describe().unwrap_or_else(|error| Volume {
            path: self.path.clone(),
            id: self.id().ok(),
            kind: self.kind(),
            bytes: self.instance.capacity.unwrap_or(0),
            mount_points: Vec::new(),
            state: VolumeState::Unknown(error.to_string()),
            cipher: None,
            key_bits: None,
            protectors: Vec::new(),
            findings: Vec::new(),
            volume_key_hash: None,
            is_foreign: false,
            slots: Slots::default(),
        })
    }
}

/// Returns the cipher and key length for a result of `GetEncryptionMethod`.
const fn cipher(method: u32) -> (Option<&'static str>, Option<u32>) {
    match method {
        0 => (None, None),
        1 => (Some("AES-CBC with diffuser"), Some(128)),
        2 => (Some("AES-CBC with diffuser"), Some(256)),
        3 => (Some("AES-CBC"), Some(128)),
        4 => (Some("AES-CBC"), Some(256)),
        5 => (Some("the drive's own"), None),
        6 => (Some("XTS-AES"), Some(128)),
        7 => (Some("XTS-AES"), Some(256)),
        _ => (Some("unknown"), None),
    }
}

/// Builds the user-facing error from the volume, the attempted operation and the error that Windows
/// returned.
pub(super) fn volume_error(
    path: &Path,
    operation: &'static str,
    fault: BitLockerError,
) -> VolumeError {
    let path = path.to_owned();
    match fault {
        BitLockerError::Code(code) if code.is_transient() => VolumeError::Busy { path },
        BitLockerError::Code(Code::FVE_E_BAD_INFORMATION) => VolumeError::Damaged { path },
        fault => VolumeError::BitLocker { path, operation, fault },
    }
}
