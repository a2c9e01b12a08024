//! LUKS2 volumes, managed with the machine's cryptsetup.
//!
//! - `run` starts a subprocess, and `detached` the one that encrypts. `tool` wraps cryptsetup's
//!   actions and exit codes. `program` and `tpm` run systemd's programs.
//! - `metadata` parses a header's JSON, `header` and `ext` read the raw bytes of a volume, and
//!   `disks` lists the block devices.
//! - `token` and `own` identify the agent's slots. `keys` adds, verifies and removes keys.
//!   `encrypt` encrypts in place, `abandon` rolls that back, and `finish` does what cryptsetup 2.6
//!   cannot.
//!
//! Two invariants hold across any interruption: a slot that is not known to be the agent's is never
//! removed, and neither is the last slot. `docs/develop/agent-luks2.md` covers every point at which
//! the agent or cryptsetup can be killed.

mod abandon;
mod at_rest;
mod detached;
mod disks;
mod encrypt;
mod ext;
mod finish;
mod header;
mod keys;
mod metadata;
mod own;
mod program;
mod run;
mod token;
mod tool;
mod tpm;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::timeout;

pub(super) use self::at_rest::is_encrypted_at_rest;
use self::disks::Disk;
pub use self::disks::KernelPaths;
pub(super) use self::encrypt::file_system_at;
use self::header::{Content, Header};
use self::metadata::{Conversion, Metadata};
use self::own::OwnKey;
pub(super) use self::program::{Program, TPM2_PCRS};
use holdfast_core::domain::{ProtectorId, ProtectorKind, RecoveryKey, VolumeId, VolumeKind};

use self::tool::{Cryptsetup, REDUCE_BYTES};
use super::VolumeError;
use super::volume::{
    EncryptionBlocker, EncryptionPlan, Fingerprint, KeyName, KeyVerification, Progress,
    RecoveryOutcome, Slots, UnlockSecret, Unsupported, Volume, VolumeProvider, VolumeState,
};

/// Options of the LUKS2 provider.
#[derive(Debug, Clone)]
pub struct Luks2Options {
    /// Path of cryptsetup.
    pub program: PathBuf,
    /// A dedicated directory on persistent storage, used while an encryption is being started.
    pub work_dir: PathBuf,
    /// A dedicated in-memory directory that lasts until shutdown, for cryptsetup's output during an
    /// encryption. It must not be on a disk that may be encrypted.
    pub run_dir: PathBuf,
    /// The kernel file systems from which devices are discovered.
    pub kernel: KernelPaths,
    /// Files that contain volumes, in addition to the block devices.
    pub files: Vec<PathBuf>,
    /// Timeout of one cryptsetup call. Testing a key takes a few seconds per slot.
    pub deadline: Duration,
    /// Maximum time that an encryption may run without progress.
    pub stall_timeout: Duration,
    /// Key derivation time for an added passphrase. Recovery keys need no slow derivation.
    pub unlock_iteration_time: Duration,
    /// Path of systemd-cryptenroll, for volumes that the TPM should unlock.
    pub cryptenroll: PathBuf,
    /// The TPM device, as for `systemd-cryptenroll --tpm2-device`.
    pub tpm2_device: String,
}

impl Default for Luks2Options {
    fn default() -> Self {
        Self {
            program: "/usr/sbin/cryptsetup".into(),
            work_dir: "/var/lib/holdfast-agent/luks2".into(),
            run_dir: "/run/holdfast-agent/luks2".into(),
            kernel: KernelPaths::default(),
            files: Vec::new(),
            deadline: Duration::from_secs(180),
            stall_timeout: Duration::from_secs(600),
            unlock_iteration_time: Duration::from_secs(2),
            cryptenroll: "/usr/bin/systemd-cryptenroll".into(),
            tpm2_device: "auto".to_owned(),
        }
    }
}

/// The volume provider for LUKS2.
pub struct Luks2 {
    options: Luks2Options,
    tool: Cryptsetup,
}

/// A device or file, with its content type.
struct ProbedDisk {
    disk: Disk,
    content: Content,
}

/// A LUKS2 volume whose header could be read.
struct Luks2Volume {
    disk: Disk,
    header: Header,
    metadata: Metadata,
    id: VolumeId,
}

impl Luks2Volume {
    fn own_keys(&self) -> Vec<OwnKey> {
        own::keys(&self.metadata, &self.header)
    }

    fn own(&self, id: ProtectorId) -> Result<OwnKey, VolumeError> {
        let own = self.own_keys().into_iter().find(|own| own.name.id == id);
        own.ok_or_else(|| VolumeError::NotAgentKey { id, path: self.disk.path.clone() })
    }

    /// Fails if a re-encryption is in progress, during which the header accepts no keys or tokens.
    fn not_converting(&self) -> Result<(), VolumeError> {
        let path = self.disk.path.clone();
        match self.metadata.conversion() {
            None => Ok(()),
            Some(Conversion::Encryption) => {
                Err(VolumeError::WrongState { path, is: "being encrypted" })
            }
            Some(Conversion::Other) => {
                Err(VolumeError::Unsupported { path, why: Unsupported::Conversion })
            }
        }
    }
}

impl Luks2 {
    /// Creates a LUKS2 volume provider without doing any I/O. Its first operation checks that
    /// cryptsetup is available.
    pub fn new(options: Luks2Options) -> Self {
        Self { tool: Cryptsetup::new(options.clone()), options }
    }

    /// Runs blocking file or device I/O on a separate thread, with a timeout.
    async fn blocking<T: Send + 'static>(
        &self,
        path: &Path,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, VolumeError> {
        let outcome = match timeout(self.options.deadline, tokio::task::spawn_blocking(work)).await
        {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(panicked)) => Err(io::Error::other(panicked)),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        };
        outcome.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied => {
                VolumeError::Unreachable { path: path.to_owned() }
            }
            _ => VolumeError::io(path.display().to_string(), error),
        })
    }

    async fn probe_path(&self, path: &Path) -> Result<ProbedDisk, VolumeError> {
        if !path.is_absolute() {
            let error = io::Error::new(io::ErrorKind::InvalidInput, "must be an absolute path");
            return Err(VolumeError::io(path.display().to_string(), error));
        }
        let (kernel, requested) = (self.options.kernel.clone(), path.to_owned());
        let disk = self.blocking(path, move || disks::look_up(&kernel, &requested)).await?;
        self.probe_disk(disk).await
    }

    async fn probe_disk(&self, disk: Disk) -> Result<ProbedDisk, VolumeError> {
        let path = disk.path.clone();
        let content = self.blocking(&disk.path, move || header::probe(&File::open(path)?)).await?;
        Ok(ProbedDisk { disk, content })
    }

    /// Reads the header of a LUKS2 volume, or returns why it is not a usable LUKS2 volume.
    async fn read_volume(&self, path: &Path) -> Result<Luks2Volume, VolumeError> {
        self.tool.check().await?;
        let ProbedDisk { disk, content } = self.probe_path(path).await?;
        let path = disk.path.clone();
        let header = match content {
            Content::Luks2(header) => header,
            Content::DamagedLuks2 => return Err(VolumeError::Damaged { path }),
            Content::Luks1 => {
                return Err(VolumeError::Unsupported { path, why: Unsupported::Luks1 });
            }
            Content::BitLocker => {
                return Err(VolumeError::Unsupported { path, why: Unsupported::BitLocker });
            }
            Content::Ext(_) | Content::Other => {
                return Err(VolumeError::WrongState { path, is: "not encrypted" });
            }
        };
        let metadata = self.tool.metadata(&path).await?;
        if let Some(unknown) = metadata.unknown_requirement() {
            let why = Unsupported::Requirement(unknown.to_owned());
            return Err(VolumeError::Unsupported { path, why });
        }
        let id = header.uuid.parse();
        let id = id.map_err(|_| VolumeError::Unsupported { path, why: Unsupported::Uuid })?;
        Ok(Luks2Volume { disk, header, metadata, id })
    }

    async fn examine(&self, probed: ProbedDisk) -> Result<Volume, VolumeError> {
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
            slots: Slots::default(),
        };
        match &probed.content {
            Content::Luks1 => volume.state = VolumeState::Unsupported(Unsupported::Luks1),
            Content::BitLocker => volume.state = VolumeState::Unsupported(Unsupported::BitLocker),
            Content::Ext(_) | Content::Other => {
                volume.state = VolumeState::Plain { blocker: probed.blocker() };
            }
            Content::DamagedLuks2 => {}
            Content::Luks2(header) => {
                let metadata = self.tool.metadata(&disk.path).await?;
                describe(&mut volume, disk, header, &metadata);
            }
        }
        Ok(volume)
    }
}

impl ProbedDisk {
    /// Returns what prevents an unencrypted volume from being encrypted in place, if anything.
    fn blocker(&self) -> Option<EncryptionBlocker> {
        let may = self.disk.bytes.saturating_sub(REDUCE_BYTES);
        match &self.content {
            _ if !self.disk.users.is_empty() => {
                Some(EncryptionBlocker::InUse(self.disk.users.join(", ")))
            }
            _ if self.disk.read_only => Some(EncryptionBlocker::ReadOnly),
            Content::Ext(file_system) if !file_system.clean => Some(EncryptionBlocker::NotClean),
            Content::Ext(file_system) if file_system.bytes > may => {
                Some(EncryptionBlocker::NoSpace { has: file_system.bytes, may })
            }
            Content::Ext(_) => None,
            _ => Some(EncryptionBlocker::FileSystem),
        }
    }
}

fn kind(disk: &Disk) -> VolumeKind {
    if disk.mounts.iter().any(|mount| mount == Path::new("/")) {
        VolumeKind::OperatingSystem
    } else if disk.removable {
        VolumeKind::RemovableData
    } else {
        VolumeKind::FixedData
    }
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
        (None, None) if volume.id.is_none() => VolumeState::Unsupported(Unsupported::Uuid),
        (None, None) if disk.unlocked => VolumeState::Protected,
        (None, None) => VolumeState::Locked,
    };
    volume.cipher = metadata.cipher().map(str::to_owned);
    volume.key_bits = metadata.key_bytes().and_then(|bytes| bytes.checked_mul(8));
    volume.protectors = own::protectors(metadata, header);
    let used = u8::try_from(metadata.keyslots().len()).unwrap_or(metadata::MAX_SLOTS);
    volume.slots = Slots { used, free: metadata.free_slots().0 };
}

impl VolumeProvider for Luks2 {
    async fn discover(&self) -> Result<Vec<Volume>, VolumeError> {
        self.tool.check().await?;
        let kernel = self.options.kernel.clone();
        let listed = self.blocking(&self.options.kernel.sys, move || disks::list(&kernel)).await?;
        let mut volumes = Vec::new();
        for disk in listed.into_iter().filter(|disk| !disk.is_member) {
            let unknown = unknown(&disk.path, kind(&disk), disk.bytes);
            let examined = match self.probe_disk(disk).await {
                Ok(probed) => self.examine(probed).await,
                Err(error) => Err(error),
            };
            volumes.push(examined.unwrap_or_else(unknown));
        }
        for file in &self.options.files {
            let unknown = unknown(file, VolumeKind::FixedData, 0);
            volumes.push(self.inspect(file).await.unwrap_or_else(unknown));
        }
        Ok(volumes)
    }

    async fn inspect(&self, path: &Path) -> Result<Volume, VolumeError> {
        self.tool.check().await?;
        let probed = self.probe_path(path).await?;
        self.examine(probed).await
    }

    async fn recover(&self, path: &Path) -> Result<Vec<RecoveryOutcome>, VolumeError> {
        self.recover_volume(path).await
    }

    async fn check_key_capacity(&self, path: &Path) -> Result<(), VolumeError> {
        self.read_volume(path).await?.find_placement(token::MAX_TOKEN_BYTES).map(drop)
    }

    async fn add_recovery_key(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<(), VolumeError> {
        self.add_key(path, unlock, key, name).await
    }

    async fn reclaim_changed_slot(
        &self,
        path: &Path,
        secret: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        let Some(key) = secret.recovery_key(ProtectorKind::Luks2RecoveryKey) else {
            return Ok(());
        };
        self.reclaim_slots(&self.read_volume(path).await?, &key).await.map(drop)
    }

    async fn restore_token(&self, path: &Path, name: KeyName) -> Result<bool, VolumeError> {
        self.rewrite_token(path, name).await
    }

    async fn verify_key(
        &self,
        path: &Path,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<KeyVerification, VolumeError> {
        self.verify_slot_key(path, key, name).await
    }

    async fn fingerprint(&self, path: &Path, id: ProtectorId) -> Result<Fingerprint, VolumeError> {
        self.fingerprint_key(path, id).await
    }

    async fn remove_protector(
        &self,
        path: &Path,
        old: ProtectorId,
        verification: &KeyVerification,
        key: &RecoveryKey,
    ) -> Result<(), VolumeError> {
        self.remove_key(path, old, verification, key).await
    }

    async fn add_unlock(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        new: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        self.add_unlock_secret(path, unlock, new).await
    }

    async fn test_secret(&self, path: &Path, unlock: &UnlockSecret) -> Result<(), VolumeError> {
        self.try_secret(path, unlock).await
    }

    async fn add_tpm(&self, path: &Path, unlock: &UnlockSecret) -> Result<(), VolumeError> {
        self.enrol_tpm(path, unlock).await
    }

    async fn begin_encryption(
        &self,
        path: &Path,
        plan: &EncryptionPlan,
        key: &RecoveryKey,
    ) -> Result<KeyVerification, VolumeError> {
        self.begin(path, plan, key).await
    }

    async fn abandon_encryption(&self, path: &Path) -> Result<(), VolumeError> {
        self.abandon(path).await
    }

    async fn resume_encryption(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<(), VolumeError> {
        self.resume(path, unlock, progress).await
    }
}

/// Returns a function that builds the description of a volume that could not be inspected.
fn unknown(
    path: &Path,
    kind: VolumeKind,
    bytes: u64,
) -> impl FnOnce(VolumeError) -> Volume + use<> {
    let path = path.to_owned();
    move |error| Volume {
        path,
        id: None,
        kind,
        bytes,
        mount_points: Vec::new(),
        state: VolumeState::Unknown(error.to_string()),
        cipher: None,
        key_bits: None,
        protectors: Vec::new(),
        slots: Slots::default(),
    }
}
