//! One volume: finding it by the name that it was called by, and what state it is in.

use std::path::{Path, PathBuf};

use holdfast_core::domain::{VolumeId, VolumeKind};

use super::api::{Conversion, EncryptableVolumes, Instance};
use super::code::{Code, Fault};
use super::names::guid;
use super::own::{Found, protectors};
use crate::VolumeError;
use crate::volume::{Obstacle, Progress, Slots, Unsupported, Volume, VolumeState};

/// `VolumeType` of the volume that Windows runs from, and of a removable one.
const SYSTEM: u32 = 0;
const REMOVABLE: u32 = 2;

/// How far a volume is: `ConversionStatus` of `GetConversionStatus`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    Nothing,
    Everything,
    Encrypting { percentage: u32, paused: bool },
    Decrypting,
}

impl Extent {
    fn of(conversion: Conversion) -> Result<Self, Fault> {
        let percentage = conversion.percentage;
        match conversion.status {
            0 => Ok(Self::Nothing),
            1 => Ok(Self::Everything),
            2 => Ok(Self::Encrypting { percentage, paused: false }),
            4 => Ok(Self::Encrypting { percentage, paused: true }),
            3 | 5 => Ok(Self::Decrypting),
            other => Err(Fault::Garbled(format!("a conversion status of {other}"))),
        }
    }
}

/// A volume that was found, and whom to ask about it.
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
        let wanted = path.to_string_lossy();
        let wanted = wanted.trim_end_matches('\\');
        let instances =
            windows.instances().map_err(|fault| failed(path, "list the volumes", fault))?;
        let is_it = |name: &str| name.trim_end_matches('\\').eq_ignore_ascii_case(wanted);
        let found = instances.into_iter().find(|instance| {
            is_it(&instance.device_id) || instance.drive_letter.as_deref().is_some_and(is_it)
        });
        let gone = || VolumeError::Unreachable { path: path.to_owned() };
        found.map(|instance| Self::new(windows, instance)).ok_or_else(gone)
    }

    /// What the methods call it.
    pub(super) fn name(&self) -> &str {
        &self.instance.device_id
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Says what was tried when Windows refuses it.
    pub(super) fn tried<T>(
        &self,
        what: &'static str,
        result: Result<T, Fault>,
    ) -> Result<T, VolumeError> {
        result.map_err(|fault| failed(&self.path, what, fault))
    }

    /// The GUID of its path: a plain volume has one too, which the persistent id of BitLocker is not.
    pub(super) fn id(&self) -> Result<VolumeId, VolumeError> {
        let device = &self.instance.device_id;
        let garbled = || Fault::Garbled(format!("{device:?} for a volume"));
        self.tried("tell which volume it is", guid(device).ok_or_else(garbled))
    }

    pub(super) const fn kind(&self) -> VolumeKind {
        match self.instance.volume_type {
            SYSTEM => VolumeKind::OperatingSystem,
            REMOVABLE => VolumeKind::RemovableData,
            _ => VolumeKind::FixedData,
        }
    }

    pub(super) fn extent(&self) -> Result<Extent, VolumeError> {
        let conversion = self.windows.get_conversion_status(self.name());
        self.tried("see how far it is encrypted", conversion.and_then(Extent::of))
    }

    pub(super) fn protectors(&self) -> Result<Vec<Found>, VolumeError> {
        self.tried("list its key protectors", protectors(self.windows, self.name()))
    }

    /// Whether its key lies on it in the clear.
    fn is_off(&self) -> Result<bool, VolumeError> {
        let status = self.windows.get_protection_status(self.name());
        Ok(self.tried("see whether its protection is on", status)? == 0)
    }

    /// Whether all of it is encrypted, and opens without any key: nobody has ever turned its protection on. So machines are delivered
    /// that encrypt themselves.
    fn is_inactive(&self, protectors: &[Found]) -> Result<bool, VolumeError> {
        Ok(!protectors.iter().any(Found::is_day_to_day) && self.is_off()?)
    }

    /// Whether somebody has suspended its protection.
    pub(super) fn is_suspended(&self) -> Result<bool, VolumeError> {
        let everything = !self.is_locked()? && self.extent()? == Extent::Everything;
        Ok(everything && self.is_off()? && !self.is_inactive(&self.protectors()?)?)
    }

    pub(super) fn is_locked(&self) -> Result<bool, VolumeError> {
        let status = self.windows.get_lock_status(self.name());
        Ok(self.tried("see whether it is locked", status)? == 1)
    }

    pub(super) fn progress(&self, percentage: u32) -> Progress {
        let total = self.instance.capacity.unwrap_or(0).max(100);
        // Rounded, so that 0 may be some; what has begun is more than nothing.
        let done = total / 100 * u64::from(percentage.min(100));
        Progress { done: done.max(1), total }
    }

    pub(super) fn state(&self, protectors: &[Found]) -> Result<VolumeState, VolumeError> {
        if self.is_locked()? {
            return Ok(VolumeState::Locked);
        }
        Ok(match self.extent()? {
            Extent::Nothing => VolumeState::Plain { obstacle: self.obstacle()? },
            Extent::Encrypting { percentage, .. } => {
                VolumeState::Encrypting(self.progress(percentage))
            }
            Extent::Decrypting => VolumeState::Unsupported(Unsupported::Decrypting),
            Extent::Everything if !self.is_off()? => VolumeState::Protected,
            Extent::Everything if self.is_inactive(protectors)? => {
                // No machine is delivered with a recovery password.
                let removed = protectors.iter().any(Found::is_others_recovery_password);
                let removed = removed.then_some(Obstacle::UnlockRemoved);
                VolumeState::Plain { obstacle: self.obstacle()?.or(removed) }
            }
            Extent::Everything => VolumeState::Unsupported(Unsupported::Suspended),
        })
    }

    /// What keeps a plain volume from being encrypted. What only Windows knows (its file system, Group Policy) it says when it is asked to.
    fn obstacle(&self) -> Result<Option<Obstacle>, VolumeError> {
        Ok(match self.kind() {
            VolumeKind::RemovableData => Some(Obstacle::Removable),
            _ if self.instance.drive_letter.is_none() => Some(Obstacle::NoDriveLetter),
            VolumeKind::FixedData if !self.system_is_protected()? => Some(Obstacle::SystemFirst),
            VolumeKind::FixedData | VolumeKind::OperatingSystem => None,
        })
    }

    /// A data volume is unlocked with a key that lies on the volume of Windows, which has to be encrypted or on its way there
    /// (`EnableAutoUnlock`, `FVE_E_OS_NOT_PROTECTED`).
    fn system_is_protected(&self) -> Result<bool, VolumeError> {
        let instances = self.tried("find the volume of Windows", self.windows.instances())?;
        let system = instances.into_iter().find(|instance| instance.volume_type == SYSTEM);
        let Some(system) = system.map(|instance| Drive::new(self.windows, instance)) else {
            return Ok(false);
        };
        Ok(matches!(system.extent()?, Extent::Encrypting { .. }) || !system.is_off()?)
    }

    pub(super) fn describe(&self) -> Result<Volume, VolumeError> {
        let protectors = self.protectors()?;
        let method = self.windows.get_encryption_method(self.name());
        let (cipher, key_bits) = cipher(self.tried("see its cipher", method)?);
        let letter = self.instance.drive_letter.iter();
        Ok(Volume {
            path: self.path.clone(),
            id: Some(self.id()?),
            kind: self.kind(),
            bytes: self.instance.capacity.unwrap_or(0),
            mount_points: letter.map(|letter| PathBuf::from(format!("{letter}\\"))).collect(),
            state: self.state(&protectors)?,
            cipher: cipher.map(str::to_owned),
            key_bits,
            protectors: protectors.iter().map(Found::describe).collect(),
            // BitLocker has none.
            slots: Slots::default(),
        })
    }

    /// The same, with the reason where it can't be looked at.
    pub(super) fn describe_anyway(&self) -> Volume {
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
            slots: Slots::default(),
        })
    }
}

/// Cipher and key length by the number of `GetEncryptionMethod`.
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

/// The error for a person: which volume, what was tried, what Windows said.
pub(super) fn failed(path: &Path, what: &'static str, fault: Fault) -> VolumeError {
    let path = path.to_owned();
    match fault {
        Fault::Code(code) if code.is_passing() => VolumeError::Busy { path },
        Fault::Code(Code::FVE_E_BAD_INFORMATION) => VolumeError::Damaged { path },
        fault => VolumeError::BitLocker { path, what, fault },
    }
}
