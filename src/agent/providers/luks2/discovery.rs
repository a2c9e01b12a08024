//! Describes the machine's disks as volumes: their kind, state, cipher and key slots.

use std::path::{Path, PathBuf};

use holdfast_core::domain::{VolumeId, VolumeKind};

use super::disks::{self, Disk, Role};
use super::header::{Content, Header, Luks1Header};
use super::metadata::{self, Conversion, Metadata};
use super::tool::REDUCE_BYTES;
use super::{Luks2, ProbedDisk, crypttab, own, snapd};
use crate::VolumeError;
use crate::volume::{
    EncryptionBlocker, Fingerprint, Protector, ProtectorType, Slots, Unsupported, Volume,
    VolumeProvider as _, VolumeState,
};

/// The mount points that make a volume a fixed one on any transport, because the running system
/// writes its users' data there.
const FIXED_MOUNT_POINTS: [&str; 4] = ["/home", "/var", "/var/home", disks::SWAP];

impl Luks2 {
    pub(super) async fn list_volumes(&self) -> Result<Vec<Volume>, VolumeError> {
        self.tool.check().await?;
        let kernel = self.options.kernel.clone();
        let table = self.options.crypttab.clone();
        let list = move || disks::list(&kernel, &crypttab::random_keys(&table));
        let inventory = self.quick_read(&self.options.kernel.sys, list).await?;

        let mut volumes = Vec::new();
        for disk in inventory.disks.into_iter().filter(|disk| disk.role != Role::Internal) {
            let path = disk.path.clone();
            let kind = kind(&disk);
            let mut mounts = disk.mounts.clone();
            // A disk that cannot be read may hold data, and needs a name in the report.
            if disk.is_unassessed {
                mounts.push(disks::unmounted_name(&path.to_string_lossy()));
            }
            let bytes = disk.bytes;

            let examined = match self.probe_disk(disk).await {
                Ok(probed) if probed.is_snapd_save_volume() => continue,
                Ok(probed) => self.examine(probed).await,
                Err(error) => Err(error),
            };
            let failed = |error: VolumeError| Volume {
                bytes,
                ..unknown(&path, kind, mounts, error.to_string())
            };
            volumes.push(examined.unwrap_or_else(failed));
        }

        for storage in inventory.unknown {
            // Such storage has no device, so it is named after its first mount point.
            let path = storage.mounts.first().cloned().unwrap_or_default();
            let is_root = path == Path::new("/");
            let kind = if is_root { VolumeKind::OperatingSystem } else { VolumeKind::FixedData };
            volumes.push(unknown(&path, kind, storage.mounts, storage.reason));
        }

        for file in &self.options.files {
            let failed = |error: VolumeError| {
                unknown(file, VolumeKind::FixedData, Vec::new(), error.to_string())
            };
            volumes.push(self.inspect(file).await.unwrap_or_else(failed));
        }

        Ok(volumes)
    }

    pub(super) async fn examine(&self, probed: ProbedDisk) -> Result<Volume, VolumeError> {
        let disk = &probed.disk;
        let mut volume = Volume {
            path: disk.path.clone(),
            id: None,
            kind: kind(disk),
            bytes: disk.bytes,
            mount_points: disk.mounts.clone(),
            state: VolumeState::Damaged,
            cipher: None,
            key_bits: None,
            protectors: Vec::new(),
            findings: Vec::new(),
            volume_key_hash: None,
            is_foreign: false,
            slots: Slots::default(),
        };

        match &probed.content {
            Content::Luks1(header) => describe_luks1(&mut volume, disk, header),
            Content::BitLocker { .. } => {
                volume.state = VolumeState::Unsupported(Unsupported::BitLocker)
            }
            Content::Ext(_) | Content::Other if disk.unlocked => {
                let reason =
                    "dm-crypt is built on it, but it has no LUKS header for a recovery key";
                volume.state = VolumeState::Unknown(reason.to_owned());
            }
            Content::Ext(_) | Content::Other => {
                volume.state = VolumeState::Plain { blocker: probed.blocker() };
            }
            Content::DamagedLuks2 => {}
            Content::Luks2(header) => {
                let metadata = self.tool.metadata(&disk.path).await?;
                describe(&mut volume, disk, header, &metadata);
                self.note_installer_slots(&mut volume, &metadata, header);
                self.examine_tpm(&mut volume, &metadata).await;
                if snapd::is_managed(&metadata) {
                    self.mark_snapd_key(&mut volume, &metadata)?;
                    self.examine_snapd_tpm(&mut volume).await;
                } else if header.label == snapd::DATA_LABEL {
                    volume.state = VolumeState::Unsupported(Unsupported::OldSnapd);
                }
            }
        }

        let is_of_windows = matches!(probed.content, Content::BitLocker { is_protected: true });
        let is_nested = disk.is_nested && disk.role != Role::Plaintext;
        volume.is_foreign = !crypttab::holds_system_directory(&volume)
            && (is_of_windows
                || (is_nested
                    && !crypttab::lists(
                        &self.options.crypttab,
                        &volume,
                        disk.backing_file.as_deref(),
                    )));

        self.name_unmounted_data(disk, &mut volume).await;
        Ok(volume)
    }
}

impl ProbedDisk {
    /// Returns true for snapd's encrypted save volume, which counts as a part of the system volume.
    fn is_snapd_save_volume(&self) -> bool {
        matches!(&self.content, Content::Luks2(header) if header.label == snapd::SAVE_LABEL)
            && kind(&self.disk) == VolumeKind::FixedData
    }

    /// Returns what prevents an unencrypted volume from being encrypted in place, if anything.
    pub(super) fn blocker(&self) -> Option<EncryptionBlocker> {
        let max_bytes = self.disk.bytes.saturating_sub(REDUCE_BYTES);
        match &self.content {
            _ if !self.disk.users.is_empty() => {
                Some(EncryptionBlocker::InUse(self.disk.users.join(", ")))
            }
            _ if self.disk.read_only => Some(EncryptionBlocker::ReadOnly),
            Content::Ext(file_system) if !file_system.clean => Some(EncryptionBlocker::NotClean),
            Content::Ext(file_system) if file_system.bytes > max_bytes => {
                Some(EncryptionBlocker::NoSpace { has: file_system.bytes, may: max_bytes })
            }
            Content::Ext(_) => None,
            _ => Some(EncryptionBlocker::FileSystem),
        }
    }
}

pub(super) fn kind(disk: &Disk) -> VolumeKind {
    let holds = |point: &str| disk.mounts.iter().any(|mount| mount == Path::new(point));
    if holds("/") {
        VolumeKind::OperatingSystem
    } else if disk.removable && !FIXED_MOUNT_POINTS.into_iter().any(holds) {
        VolumeKind::RemovableData
    } else {
        VolumeKind::FixedData
    }
}

pub(super) fn luks1(disk: &Disk, header: &Luks1Header) -> Unsupported {
    // The conversion runs in a rescue system, in which the disk may have another name.
    let device = match header.uuid.parse::<VolumeId>() {
        Ok(uuid) => format!("UUID={uuid}"),
        Err(_) => disk.path.display().to_string(),
    };
    if disk.holds_boot { Unsupported::Luks1WithBoot(device) } else { Unsupported::Luks1(device) }
}

fn describe_luks1(volume: &mut Volume, disk: &Disk, header: &Luks1Header) {
    let is_null = header.cipher.contains("cipher_null");
    let reason = if is_null { Unsupported::NullCipher } else { luks1(disk, header) };
    let passphrase = |(slot, hash): &(u8, [u8; 32])| Protector {
        kind: ProtectorType::Passphrase,
        own: None,
        slot: Some(*slot),
        identity: Some(Fingerprint::new(*hash)),
    };

    volume.state = VolumeState::Unsupported(reason);
    volume.id = header.uuid.parse().ok();
    volume.cipher = Some(header.cipher.clone());
    volume.key_bits = header.key_bytes.and_then(|bytes| bytes.checked_mul(8));
    volume.protectors = header.slots.iter().map(passphrase).collect();
}

fn describe(volume: &mut Volume, disk: &Disk, header: &Header, metadata: &Metadata) {
    volume.id = header.uuid.parse().ok();
    volume.state = match (metadata.unknown_requirement(), metadata.conversion()) {
        (Some(unknown), _) => {
            VolumeState::Unsupported(Unsupported::Requirement(unknown.to_owned()))
        }
        (None, Some(Conversion::Encryption)) => {
            VolumeState::Encrypting(metadata.progress(disk.bytes))
        }
        (None, Some(Conversion::Other)) => VolumeState::Unsupported(Unsupported::Conversion),
        (None, None) if metadata.cipher().is_some_and(|cipher| cipher.contains("cipher_null")) => {
            VolumeState::Unsupported(Unsupported::NullCipher)
        }
        (None, None) if volume.id.is_none() => VolumeState::Unsupported(Unsupported::Uuid),
        (None, None) if disk.unlocked => VolumeState::Protected,
        (None, None) => VolumeState::Locked,
    };

    volume.volume_key_hash = metadata.volume_key_hash();
    volume.cipher = metadata.cipher().map(str::to_owned);
    volume.key_bits = metadata.key_bytes().and_then(|bytes| bytes.checked_mul(8));
    volume.protectors = own::protectors(metadata, header);
    super::exposure::note_null_cipher_slots(volume, metadata);

    let used = u8::try_from(metadata.keyslots().len()).unwrap_or(metadata::MAX_SLOTS);
    volume.slots = Slots { used, free: metadata.free_slots().0 };
}

/// Returns the description of a volume whose state could not be determined.
fn unknown(path: &Path, kind: VolumeKind, mount_points: Vec<PathBuf>, reason: String) -> Volume {
    Volume {
        path: path.to_owned(),
        id: None,
        kind,
        bytes: 0,
        mount_points,
        state: VolumeState::Unknown(reason),
        cipher: None,
        key_bits: None,
        protectors: Vec::new(),
        findings: Vec::new(),
        volume_key_hash: None,
        is_foreign: false,
        slots: Slots::default(),
    }
}
