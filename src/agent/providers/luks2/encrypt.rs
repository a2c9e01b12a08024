//! Encrypts a volume in place.
//!
//! cryptsetup starts by creating the header in a separate file, copying the first 16 MiB of the
//! data to the end of the volume, and then writing the header over them. If it is killed during
//! that last write, the volume is neither a valid file system nor a valid LUKS2 volume. The header
//! file is therefore kept in the agent's work directory, with an intent record, until the header is
//! verified.
//!
//! From then on, the header holds all state. Until the encryption is complete, it accepts only one
//! key and no token: the key is the recovery key, and the header's label identifies it.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use holdfast_core::domain::{KeyVersion, ProtectorId, ProtectorKind, RecoveryKey, VolumeId};
use holdfast_core::fs::{FileSystem as _, StdFs};
use serde::{Deserialize, Serialize};

use super::ext::{FileSystem, SUPERBLOCK_BYTES, SUPERBLOCK_OFFSET};
use super::header::{self, Content};
use super::metadata::{Conversion, MovedHead};
use super::token::{label, marker_iterations};
use super::tool::NewHeader;
use super::{Luks2, ProbedDisk};
use crate::VolumeError;
use crate::volume::{
    EncryptionBlocker, EncryptionPlan, KeyName, KeyVerification, Progress, RecoveryOutcome,
    UnlockSecret, Unsupported,
};

/// File name of the intent record, which is stored next to the header being created.
const INTENT_FILE: &str = "begin.json";
/// Size in bytes of the chunks in which the start of a volume is compared with its copy.
const CHUNK_BYTES: usize = 1024 * 1024;

/// The record, saved before a volume is modified, of the volume and key for which a LUKS2 header is
/// being created or removed. Used for recovery after a crash.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct IntentRecord {
    pub(super) path: PathBuf,
    /// UUID of the file system, which identifies its copy at the end of the volume.
    pub(super) file_system: String,
    pub(super) volume: VolumeId,
    pub(super) key: ProtectorId,
    pub(super) version: KeyVersion,
    /// The offset and length, in bytes, of the moved start of the data while an encryption is being
    /// rolled back; `None` while a header is being created.
    pub(super) back: Option<(u64, u64)>,
}

/// An unfinished creation or removal of a header, with its work directory.
pub(super) struct HeaderAttempt {
    directory: PathBuf,
    intent: IntentRecord,
}

impl HeaderAttempt {
    fn plan(&self) -> EncryptionPlan {
        let key = KeyName { id: self.intent.key, version: self.intent.version };
        EncryptionPlan { volume: self.intent.volume, key }
    }

    /// Returns the path of the file in which cryptsetup creates the header.
    fn header(&self) -> PathBuf {
        self.directory.join(format!("LUKS2-temp-{}.new", self.intent.volume))
    }
}

impl Luks2 {
    pub(super) async fn begin_in_place(
        &self,
        path: &Path,
        plan: &EncryptionPlan,
        key: &RecoveryKey,
    ) -> Result<KeyVerification, VolumeError> {
        if key.kind() != ProtectorKind::Luks2RecoveryKey {
            return Err(VolumeError::WrongKind);
        }

        self.tool.check().await?;
        self.recover_attempts(path).await?;
        let probed = self.probe_path(path).await?;
        let file_system = encryptable_file_system(&probed)?;
        let path = &probed.disk.path;

        let intent = IntentRecord {
            path: path.clone(),
            file_system: hex::encode(file_system.uuid),
            volume: plan.volume,
            key: plan.key.id,
            version: plan.key.version,
            back: None,
        };
        let attempt = self.start_attempt(intent).await?;

        let label = label(plan.key);
        let header = NewHeader {
            volume: plan.volume,
            subsystem: &label,
            iterations: marker_iterations(plan.key.id),
            directory: &attempt.directory,
        };
        if let Err(error) = self.tool.begin_encryption(path, &header, key).await {
            // Clean up according to the state in which the failure left the volume. An error of the
            // cleanup is ignored, because the cleanup is repeated when the agent next starts.
            drop(self.recover_attempts(path).await);
            return Err(error);
        }

        let verification = self.verify_slot_key(path, key, plan.key).await?;
        self.remove_attempt(attempt).await?;
        Ok(verification)
    }

    pub(super) async fn resume_in_place(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<(), VolumeError> {
        self.recover_attempts(path).await?;
        if let Some(volume) = self.id_if_encrypting(path).await? {
            // The cryptsetup process of an earlier agent may still be running, so wait for it
            // first.
            self.tool.await_encryption(volume, progress).await?;
        }

        let Some(id) = self.id_if_encrypting(path).await? else {
            // The encryption is already complete. If cryptsetup was killed after its last write,
            // the tokens are still missing, and the recovery writes them.
            self.recover_volume(path).await?;
            return Ok(());
        };

        let probed = self.probe_path(path).await?;
        let path = &probed.disk.path;
        if probed.disk.has_helper_devices {
            return Err(VolumeError::EncryptionInterrupted { path: path.clone() });
        }
        if probed.disk.is_file && !probed.disk.users.is_empty() {
            // The file is in use through a loop device. cryptsetup cannot detect that itself, so
            // the agent has to refuse.
            return Err(VolumeError::Busy { path: path.clone() });
        }

        // The repair tests the key, and completes the hotzone that a killed encryption was working
        // on. That may have been the last hotzone, so the state is checked again afterwards.
        self.tool.repair(path, unlock).await?;
        if self.id_if_encrypting(path).await?.is_some() {
            let volume = self.read_volume(path).await?;
            if volume.metadata.finished().is_some() {
                self.finish_encryption(&volume).await?;
            } else {
                let is_file = probed.disk.is_file;
                self.tool.resume_encryption(id, path, is_file, unlock, progress).await?;
            }
        }

        if self.id_if_encrypting(path).await?.is_some() {
            let reason =
                "cryptsetup reported success, but the header shows that the encryption is \
                 incomplete"
                    .to_owned();
            return Err(VolumeError::UnexpectedToolOutput {
                operation: "encrypt the volume",
                reason,
            });
        }

        self.recover_volume(path).await?;
        Ok(())
    }

    /// Returns the volume's id if its header shows that it is being encrypted.
    async fn id_if_encrypting(&self, path: &Path) -> Result<Option<VolumeId>, VolumeError> {
        let volume = self.read_volume(path).await?;
        match volume.metadata.conversion() {
            None => Ok(None),
            Some(Conversion::Encryption) => Ok(Some(volume.id)),
            Some(Conversion::Other) => Err(VolumeError::Unsupported {
                path: volume.disk.path,
                reason: Unsupported::Conversion,
            }),
        }
    }

    /// Creates the work directory and its intent record. Both are durable before the volume is
    /// modified.
    pub(super) async fn start_attempt(
        &self,
        intent: IntentRecord,
    ) -> Result<HeaderAttempt, VolumeError> {
        let directory = self.options.work_dir.join(intent.volume.to_string());
        let work_dir = self.options.work_dir.clone();
        let attempt_dir = directory.clone();
        let record = intent.clone();

        self.run_blocking(&directory, move || create_attempt_dir(&work_dir, &attempt_dir, &record))
            .await?;
        Ok(HeaderAttempt { directory, intent })
    }

    /// Deletes the work directory of a header attempt. The intent record is durably removed first,
    /// so that a recovery never acts on a partly deleted directory.
    pub(super) async fn remove_attempt(&self, attempt: HeaderAttempt) -> Result<(), VolumeError> {
        let work_dir = self.options.work_dir.clone();
        let attempt_dir = attempt.directory.clone();
        self.run_blocking(&attempt.directory, move || remove_attempt_dir(&work_dir, &attempt_dir))
            .await
    }

    /// Completes or rolls back the attempts on this volume that were in progress when the agent or
    /// cryptsetup exited.
    pub(super) async fn recover_attempts(
        &self,
        path: &Path,
    ) -> Result<Vec<RecoveryOutcome>, VolumeError> {
        let work_dir = self.options.work_dir.clone();
        let requested = path.to_owned();
        let (attempts, path) = self
            .quick_read(path, move || {
                let attempts = read_attempts(&work_dir)?;
                Ok((attempts, requested.canonicalize()?))
            })
            .await?;

        let mut outcomes = Vec::new();
        for mut attempt in attempts {
            if attempt.intent.path != path {
                if !self.has_moved(&attempt, &path).await {
                    continue;
                }
                attempt.intent.path.clone_from(&path);
            }

            if let Some(outcome) = self.recover_attempt(&attempt).await? {
                outcomes.push(outcome);
            }
            self.remove_attempt(attempt).await?;
        }

        Ok(outcomes)
    }

    /// Returns true if the attempt's volume is now at this path instead of its recorded one; device
    /// names can change at each boot. The volume is recognised by the copy of its start. A read
    /// error is inconclusive, so the attempt is kept for the next start.
    async fn has_moved(&self, attempt: &HeaderAttempt, path: &Path) -> bool {
        self.find_moved(attempt, path).await.unwrap_or_else(|error| {
            let path = path.display();
            let was = attempt.intent.path.display();
            tracing::warn!(
                %path,
                %was,
                %error,
                event = "agent.interrupted_encryption_unmatched",
                "can't tell whether this is the volume whose encryption was interrupted"
            );
            false
        })
    }

    async fn find_moved(&self, attempt: &HeaderAttempt, path: &Path) -> Result<bool, VolumeError> {
        let saved_header = attempt.header();
        let head = match attempt.intent.back {
            Some((offset, bytes)) => Some(MovedHead { offset, bytes }),
            None if !saved_header.exists() => None,
            None => self.read_moved_head(&saved_header).await?,
        };
        let Some(head) = head else { return Ok(false) };

        let intent = attempt.intent.clone();
        let candidate = path.to_owned();
        self.run_blocking(path, move || {
            Ok(is_volume_at(&candidate, head, &intent)?
                && !is_volume_at(&intent.path, head, &intent)?)
        })
        .await
    }

    async fn recover_attempt(
        &self,
        attempt: &HeaderAttempt,
    ) -> Result<Option<RecoveryOutcome>, VolumeError> {
        let never_begun = Ok(Some(RecoveryOutcome::NeverBegun(attempt.plan())));
        let saved_header = attempt.header();
        let head = match attempt.intent.back {
            Some((offset, bytes)) => MovedHead { offset, bytes },
            // cryptsetup removes the header file as its last step. If the file is missing, the
            // attempt has therefore either not started or is complete.
            None if !saved_header.exists() => return Ok(None),
            None => match self.read_moved_head(&saved_header).await? {
                Some(head) => head,
                None => return never_begun,
            },
        };

        let path = &attempt.intent.path;
        let probed = self.probe_path(path).await?;
        if self.has_progressed(&probed, attempt.intent.volume).await? {
            return Ok(None);
        }

        let intent = attempt.intent.clone();
        let state = self
            .run_blocking(path, move || {
                compare_head_with_copy(&File::open(&intent.path)?, head, &intent)
            })
            .await?;
        match state {
            HeadState::Intact | HeadState::Used => never_begun,
            HeadState::Torn if !probed.disk.users.is_empty() => {
                Err(VolumeError::Busy { path: path.clone() })
            }
            HeadState::Torn if attempt.intent.back.is_some() => {
                self.restore_head(path, head, probed.disk.is_file).await?;
                never_begun
            }
            HeadState::Torn => {
                self.tool.restore_header(path, &saved_header).await?;
                Ok(Some(RecoveryOutcome::Begun(attempt.plan())))
            }
            // Another disk now has this name, or the data is damaged. Write nothing, and keep the
            // attempt.
            HeadState::Foreign => Err(VolumeError::StaleAttempt {
                path: path.clone(),
                directory: attempt.directory.clone(),
            }),
        }
    }

    /// Returns true if the volume has the new header and some data has since been encrypted with
    /// it. The saved header and the copy of the data are then both outdated.
    async fn has_progressed(
        &self,
        probed: &ProbedDisk,
        volume: VolumeId,
    ) -> Result<bool, VolumeError> {
        match &probed.content {
            Content::Luks2(header) if header.uuid == volume.to_string() => {
                match self.tool.metadata(&probed.disk.path).await {
                    // The header is only partly written.
                    Err(VolumeError::ToolFailed { .. }) => Ok(false),
                    Ok(metadata) => Ok(metadata.conversion().is_none() || !metadata.is_all_plain()),
                    Err(error) => Err(error),
                }
            }
            _ => Ok(false),
        }
    }

    /// Returns the location of the moved start of the data according to a saved header. Returns
    /// `None` if that header is incomplete, in which case nothing has been written over the volume.
    async fn read_moved_head(&self, saved_header: &Path) -> Result<Option<MovedHead>, VolumeError> {
        match self.tool.metadata(saved_header).await {
            // The file is not a valid header yet.
            Err(VolumeError::ToolFailed { .. }) => Ok(None),
            // The header marks the volume as being encrypted only after the start of the data has
            // been copied.
            Ok(metadata) if metadata.conversion().is_none() => Ok(None),
            Ok(metadata) => Ok(metadata.moved_head()),
            Err(error) => Err(error),
        }
    }
}

/// Returns the file system of a volume that can be encrypted in place.
fn encryptable_file_system(probed: &ProbedDisk) -> Result<FileSystem, VolumeError> {
    let path = probed.disk.path.clone();
    let file_system = match &probed.content {
        Content::Luks2(_) | Content::DamagedLuks2 => {
            return Err(VolumeError::WrongState { path, is: "encrypted already" });
        }
        Content::Luks1(header) => {
            return Err(VolumeError::Unsupported {
                path,
                reason: super::luks1(&probed.disk, header),
            });
        }
        Content::BitLocker { .. } => {
            return Err(VolumeError::Unsupported { path, reason: Unsupported::BitLocker });
        }
        Content::Ext(file_system) => Some(*file_system),
        Content::Other => None,
    };

    match (probed.blocker(), file_system) {
        (None, Some(file_system)) => Ok(file_system),
        (blocker, _) => Err(VolumeError::Blocked {
            path,
            blocker: blocker.unwrap_or(EncryptionBlocker::FileSystem),
        }),
    }
}

/// Reads the superblock of the file system that starts at `offset`.
pub(crate) fn file_system_at(volume: &File, offset: u64) -> io::Result<Option<FileSystem>> {
    let superblock =
        header::read(volume, offset.saturating_add(SUPERBLOCK_OFFSET), SUPERBLOCK_BYTES)?;
    Ok(FileSystem::read(&superblock))
}

/// Creates the directory of an attempt, and durably writes its intent record.
fn create_attempt_dir(
    work_dir: &Path,
    attempt_dir: &Path,
    intent: &IntentRecord,
) -> io::Result<()> {
    // A directory without an intent record is left over from a finished attempt. Remove it, because
    // cryptsetup refuses an existing header file.
    let intent_file = attempt_dir.join(INTENT_FILE);
    if StdFs.exists(attempt_dir)? && !StdFs.exists(&intent_file)? {
        StdFs.remove_dir_all(attempt_dir)?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(attempt_dir)?;

    let json = serde_json::to_vec(intent).map_err(io::Error::other)?;
    StdFs.write_atomically(&intent_file, &json)?;
    StdFs.sync_dir(work_dir)
}

/// Durably removes the intent record of an attempt, and then its directory.
fn remove_attempt_dir(work_dir: &Path, attempt_dir: &Path) -> io::Result<()> {
    StdFs.remove_file(&attempt_dir.join(INTENT_FILE))?;
    StdFs.sync_dir(attempt_dir)?;
    StdFs.remove_dir_all(attempt_dir)?;
    StdFs.sync_dir(work_dir)
}

/// Returns the unfinished header creations and removals that are recorded in the work directory.
fn read_attempts(work_dir: &Path) -> io::Result<Vec<HeaderAttempt>> {
    if !StdFs.exists(work_dir)? {
        return Ok(Vec::new());
    }

    let mut attempts = Vec::new();
    for name in StdFs.read_dir(work_dir)? {
        let directory = work_dir.join(name);
        let file = directory.join(INTENT_FILE);
        // A directory without an intent record needs no recovery, because the volume is modified
        // only while that record exists. A retry with the same id recreates the directory.
        if !StdFs.exists(&file)? {
            continue;
        }
        match serde_json::from_slice(&StdFs.read_file(&file)?) {
            Ok(intent) => attempts.push(HeaderAttempt { directory, intent }),
            // A damaged record does not say which disk it belongs to. It is skipped, so that it
            // does not block all disks; the actual state of each disk is read from the disk itself.
            Err(error) => tracing::warn!(
                path = %file.display(),
                %error,
                event = "agent.encryption_record_damaged",
                "the record of an interrupted encryption is damaged, and was not changed: remove \
                 it once all disks can be read"
            ),
        }
    }

    Ok(attempts)
}

/// The state of the start of a volume, compared with the copy at its end.
#[derive(Debug, PartialEq, Eq)]
enum HeadState {
    /// The start of the volume is identical to its copy: nothing has overwritten it.
    Intact,
    /// The start of the volume is partly overwritten by the LUKS2 header, and the copy at the end
    /// belongs to the expected file system.
    Torn,
    /// The start of the volume holds a file system that has been used or created since the copy was
    /// made.
    Used,
    /// The expected copy is missing from the end of the volume, or the start holds unrecognised
    /// data.
    Foreign,
}

/// Returns true if the device at `path` is the volume of an intent record.
fn is_volume_at(path: &Path, head: MovedHead, intent: &IntentRecord) -> io::Result<bool> {
    let volume = match File::open(path) {
        Ok(volume) => volume,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(error),
    };

    match compare_head_with_copy(&volume, head, intent) {
        Ok(state) => Ok(state != HeadState::Foreign),
        // The device is too small to be that volume.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}

fn compare_head_with_copy(
    volume: &File,
    head: MovedHead,
    intent: &IntentRecord,
) -> io::Result<HeadState> {
    let read_superblock = |offset: u64| {
        header::read(volume, offset.saturating_add(SUPERBLOCK_OFFSET), SUPERBLOCK_BYTES)
    };
    let copy = read_superblock(head.offset)?;
    let uuid = FileSystem::read(&copy).map(|file_system| hex::encode(file_system.uuid));
    if uuid.as_ref() != Some(&intent.file_system) {
        return Ok(HeadState::Foreign);
    }

    if is_copied(volume, head)? {
        return Ok(HeadState::Intact);
    }

    let current = read_superblock(0)?;
    // The start differs from its copy, so find out what has changed it. Mounting, checking or
    // creating a file system would have changed the superblock. A partly written header has instead
    // either left the superblock unchanged, or has already written the volume's UUID at the start.
    if current == copy || header::first_uuid(volume)? == Some(intent.volume.to_string()) {
        Ok(HeadState::Torn)
    } else if FileSystem::read(&current).is_some() {
        Ok(HeadState::Used)
    } else {
        Ok(HeadState::Foreign)
    }
}

/// Returns true if the start of the volume equals its copy.
fn is_copied(volume: &File, head: MovedHead) -> io::Result<bool> {
    let mut offset = 0_u64;
    while offset < head.bytes {
        let original = header::read(volume, offset, CHUNK_BYTES)?;
        let copy = header::read(volume, head.offset.saturating_add(offset), CHUNK_BYTES)?;
        let rest = usize::try_from(head.bytes.saturating_sub(offset))
            .unwrap_or(usize::MAX)
            .min(CHUNK_BYTES);
        if original.get(..rest) != copy.get(..rest) {
            return Ok(false);
        }
        offset = offset.saturating_add(CHUNK_BYTES as u64);
    }

    Ok(true)
}
