//! Encrypts a volume in place.
//!
//! cryptsetup begins it by making the header in a file of its own, copying the first 16 MiB of the data to the end of the volume, and
//! then writing the header over them. Killed within that last write, it leaves a volume that is neither: so the file lies in a directory of
//! ours, with a note of what it is for, until the header is proven.
//!
//! From then on the header says everything. It has room for one key until the encryption is complete, and for no token: the key is
//! the recovery key, and the header's label names it.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use holdfast_core::domain::{KeyVersion, ProtectorId, ProtectorKind, RecoveryKey, VolumeId};
use holdfast_core::fs::{FileSystem as _, StdFs};
use serde::{Deserialize, Serialize};

use super::ext::{FileSystem, SUPERBLOCK_AT, SUPERBLOCK_BYTES};
use super::header::{self, Content};
use super::metadata::{Conversion, MovedHead};
use super::token::{label, mark};
use super::tool::NewHeader;
use super::{Luks2, Seen};
use crate::VolumeError;
use crate::volume::{
    EncryptionPlan, KeyName, Obstacle, Progress, Proof, Settled, UnlockSecret, Unsupported,
};

/// The note beside a header that is being made.
const NOTE: &str = "begin.json";
/// How much is compared at a time.
const CHUNK: usize = 1024 * 1024;

/// What a header is being made for.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Note {
    pub(super) path: PathBuf,
    /// UUID of the file system, by which its copy at the end of the volume is known.
    pub(super) file_system: String,
    pub(super) volume: VolumeId,
    pub(super) key: ProtectorId,
    pub(super) version: KeyVersion,
    /// Of a header that is being removed again: where the beginning of the data lies, and how long it is.
    pub(super) back: Option<(u64, u64)>,
}

/// A header that is being made or removed, and its directory.
pub(super) struct Attempt {
    directory: PathBuf,
    note: Note,
}

impl Attempt {
    fn plan(&self) -> EncryptionPlan {
        let key = KeyName { id: self.note.key, version: self.note.version };
        EncryptionPlan { volume: self.note.volume, key }
    }

    /// The file that cryptsetup makes the header in.
    fn header(&self) -> PathBuf {
        self.directory.join(format!("LUKS2-temp-{}.new", self.note.volume))
    }
}

impl Luks2 {
    pub(super) async fn begin(
        &self,
        path: &Path,
        plan: &EncryptionPlan,
        key: &RecoveryKey,
    ) -> Result<Proof, VolumeError> {
        if key.kind() != ProtectorKind::Luks2RecoveryKey {
            return Err(VolumeError::WrongKind);
        }
        self.tool.check().await?;
        self.settle_attempts(path).await?;
        let seen = self.look(path).await?;
        let file_system = plain(&seen)?;
        let path = &seen.disk.path;
        let note = Note {
            path: path.clone(),
            file_system: hex::encode(file_system.uuid),
            volume: plan.volume,
            key: plan.key.id,
            version: plan.key.version,
            back: None,
        };
        let attempt = self.attempt(note).await?;
        let label = label(plan.key);
        let header = NewHeader {
            volume: plan.volume,
            subsystem: &label,
            iterations: mark(plan.key.id),
            directory: &attempt.directory,
        };
        if let Err(error) = self.tool.begin_encryption(path, &header, key).await {
            // What was done is seen from the volume. If that can't be read either, it is settled at the next start.
            drop(self.settle_attempts(path).await);
            return Err(error);
        }
        let proof = self.prove_key(path, key, plan.key).await?;
        self.end(attempt).await?;
        Ok(proof)
    }

    pub(super) async fn resume(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<(), VolumeError> {
        self.settle_attempts(path).await?;
        if let Some(volume) = self.encrypting(path).await? {
            // One that an earlier agent has begun goes on without it.
            self.tool.await_encryption(volume, progress).await?;
        }
        let Some(id) = self.encrypting(path).await? else {
            // It may have been killed after its last write: only the tokens are missing then.
            return self.settle_volume(path).await.map(drop);
        };
        let seen = self.look(path).await?;
        let path = &seen.disk.path;
        if seen.disk.cut_off {
            return Err(VolumeError::CutOff { path: path.clone() });
        }
        if seen.disk.is_file && !seen.disk.users.is_empty() {
            // cryptsetup can't know of the loop device, or what is mounted from it.
            return Err(VolumeError::Busy { path: path.clone() });
        }
        // Tries the key, and finishes the piece that a killed encryption was at; it may have been the last.
        self.tool.repair(path, unlock).await?;
        if self.encrypting(path).await?.is_some() {
            let volume = self.opened(path).await?;
            if volume.metadata.finished().is_some() {
                self.finish(&volume).await?;
            } else {
                let (of, is_file) = ((id, path.as_path()), seen.disk.is_file);
                self.tool.resume_encryption(of, is_file, unlock, progress).await?;
            }
        }
        if self.encrypting(path).await?.is_some() {
            let why = "it says that it is done, and the header that it is not".to_owned();
            return Err(VolumeError::ToolGarbled { what: "encrypt the volume", why });
        }
        self.settle_volume(path).await.map(drop)
    }

    /// The volume's id, if its header says that it is being encrypted.
    async fn encrypting(&self, path: &Path) -> Result<Option<VolumeId>, VolumeError> {
        let volume = self.opened(path).await?;
        match volume.metadata.conversion() {
            None => Ok(None),
            Some(Conversion::Encryption) => Ok(Some(volume.id)),
            Some(Conversion::Other) => Err(VolumeError::Unsupported {
                path: volume.disk.path,
                why: Unsupported::Conversion,
            }),
        }
    }

    /// Makes the directory and its note, both durable before anything happens to the volume.
    pub(super) async fn attempt(&self, note: Note) -> Result<Attempt, VolumeError> {
        let directory = self.options.work_dir.join(note.volume.to_string());
        let (above, inside) = (self.options.work_dir.clone(), directory.clone());
        let json = serde_json::to_vec(&note).map_err(io::Error::other);
        let make = move || {
            // What is there without its note is of one that has ended: cryptsetup takes no file that exists.
            if StdFs.exists(&inside)? && !StdFs.exists(&inside.join(NOTE))? {
                StdFs.remove_dir_all(&inside)?;
            }
            DirBuilder::new().recursive(true).mode(0o700).create(&inside)?;
            StdFs.write_atomically(&inside.join(NOTE), &json?)?;
            StdFs.sync_dir(&above)
        };
        self.blocking(&directory, make).await?;
        Ok(Attempt { directory, note })
    }

    /// Forgets an attempt. Its note goes first, and for good: nothing is done about the volume without it.
    pub(super) async fn end(&self, attempt: Attempt) -> Result<(), VolumeError> {
        let above = self.options.work_dir.clone();
        let inside = attempt.directory.clone();
        let remove = move || {
            StdFs.remove_file(&inside.join(NOTE))?;
            StdFs.sync_dir(&inside)?;
            StdFs.remove_dir_all(&inside)?;
            StdFs.sync_dir(&above)
        };
        self.blocking(&attempt.directory, remove).await
    }

    /// Finishes or takes back what was being begun on this volume when the agent or cryptsetup ended.
    pub(super) async fn settle_attempts(&self, path: &Path) -> Result<Vec<Settled>, VolumeError> {
        let (work_dir, of) = (self.options.work_dir.clone(), path.to_owned());
        let find = move || Ok((attempts(&work_dir)?, of.canonicalize()?));
        let (attempts, path) = self.blocking(path, find).await?;
        let mut settled = Vec::new();
        for mut attempt in attempts {
            if attempt.note.path != path {
                if !self.has_moved(&attempt, &path).await {
                    continue;
                }
                attempt.note.path.clone_from(&path);
            }
            settled.extend(self.settle_attempt(&attempt).await?);
            self.end(attempt).await?;
        }
        Ok(settled)
    }

    /// Whether the volume of an attempt is at this path now, and not at the one that it had: devices are named anew at each start. It is known by
    /// the copy of its beginning. What can't be read says nothing but that, and the attempt stays for the next start.
    async fn has_moved(&self, attempt: &Attempt, path: &Path) -> bool {
        self.find_moved(attempt, path).await.unwrap_or_else(|error| {
            let (path, was) = (path.display(), attempt.note.path.display());
            tracing::warn!(%path, %was, %error, "can't tell whether this is the volume whose encryption was interrupted");
            false
        })
    }

    async fn find_moved(&self, attempt: &Attempt, path: &Path) -> Result<bool, VolumeError> {
        let saved = attempt.header();
        let head = match attempt.note.back {
            Some((offset, bytes)) => Some(MovedHead { offset, bytes }),
            None if !saved.exists() => None,
            None => self.head_of(&saved).await?,
        };
        let Some(head) = head else { return Ok(false) };
        let (note, here) = (attempt.note.clone(), path.to_owned());
        let look = move || {
            let is_at = |path: &Path| match File::open(path) {
                Ok(volume) => match compare(&volume, head, &note) {
                    // It is too small to be that one.
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
                    found => Ok(found? != Head::Foreign),
                },
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
                Err(error) => Err(error),
            };
            Ok(is_at(&here)? && !is_at(&note.path)?)
        };
        self.blocking(path, look).await
    }

    async fn settle_attempt(&self, attempt: &Attempt) -> Result<Option<Settled>, VolumeError> {
        let never_begun = Ok(Some(Settled::NeverBegun(attempt.plan())));
        let saved = attempt.header();
        let head = match attempt.note.back {
            Some((offset, bytes)) => MovedHead { offset, bytes },
            // Not begun, or complete: cryptsetup removes the file last.
            None if !saved.exists() => return Ok(None),
            None => match self.head_of(&saved).await? {
                Some(head) => head,
                None => return never_begun,
            },
        };
        let path = &attempt.note.path;
        let seen = self.look(path).await?;
        if self.went_on(&seen, attempt.note.volume).await? {
            return Ok(None);
        }
        let note = attempt.note.clone();
        let look = move || compare(&File::open(&note.path)?, head, &note);
        match self.blocking(path, look).await? {
            Head::Intact | Head::Used => never_begun,
            Head::Torn if !seen.disk.users.is_empty() => {
                Err(VolumeError::Busy { path: path.clone() })
            }
            Head::Torn if attempt.note.back.is_some() => {
                self.put_back(path, head, seen.disk.is_file).await?;
                never_begun
            }
            Head::Torn => {
                self.tool.restore_header(path, &saved).await?;
                Ok(Some(Settled::Begun(attempt.plan())))
            }
            // Another disk goes by this name now, or worse. Nothing is written, and nothing forgotten.
            Head::Foreign => Err(VolumeError::Leftover {
                path: path.clone(),
                directory: attempt.directory.clone(),
            }),
        }
    }

    /// Whether the volume has the header that was being made, and some of it was encrypted with that since: what was kept of the header
    /// and of the data is older than both.
    async fn went_on(&self, seen: &Seen, volume: VolumeId) -> Result<bool, VolumeError> {
        match &seen.content {
            Content::Luks2(header) if header.uuid == volume.to_string() => {
                match self.tool.metadata(&seen.disk.path).await {
                    // It is whole in part only.
                    Err(VolumeError::ToolFailed { .. }) => Ok(false),
                    Ok(now) => Ok(now.conversion().is_none() || !now.is_all_plain()),
                    Err(error) => Err(error),
                }
            }
            _ => Ok(false),
        }
    }

    /// Where a header that was being made says that the beginning of the data lies. `None`, if it was not complete: then nothing has
    /// been written over the volume.
    async fn head_of(&self, saved: &Path) -> Result<Option<MovedHead>, VolumeError> {
        match self.tool.metadata(saved).await {
            // It is not yet a header.
            Err(VolumeError::ToolFailed { .. }) => Ok(None),
            // It says that the volume is being encrypted only after the beginning of the data was copied.
            Ok(metadata) => Ok(metadata.moved_head().filter(|_| metadata.conversion().is_some())),
            Err(error) => Err(error),
        }
    }
}

/// The file system of a volume that can be encrypted in place.
fn plain(seen: &Seen) -> Result<FileSystem, VolumeError> {
    let path = seen.disk.path.clone();
    let file_system = match &seen.content {
        Content::Luks2(_) | Content::DamagedLuks2 => {
            return Err(VolumeError::WrongState { path, is: "encrypted already" });
        }
        Content::Luks1 => return Err(VolumeError::Unsupported { path, why: Unsupported::Luks1 }),
        Content::BitLocker => {
            return Err(VolumeError::Unsupported { path, why: Unsupported::BitLocker });
        }
        Content::Ext(file_system) => Some(*file_system),
        Content::Other => None,
    };
    match (seen.obstacle(), file_system) {
        (None, Some(file_system)) => Ok(file_system),
        (obstacle, _) => {
            Err(VolumeError::Obstacle { path, obstacle: obstacle.unwrap_or(Obstacle::FileSystem) })
        }
    }
}

/// The file system that begins at `at`.
pub(crate) fn file_system_at(volume: &File, at: u64) -> io::Result<Option<FileSystem>> {
    let superblock = header::read(volume, at.saturating_add(SUPERBLOCK_AT), SUPERBLOCK_BYTES)?;
    Ok(FileSystem::read(&superblock))
}

/// The attempts that have not ended.
fn attempts(work_dir: &Path) -> io::Result<Vec<Attempt>> {
    if !StdFs.exists(work_dir)? {
        return Ok(Vec::new());
    }
    let mut attempts = Vec::new();
    for name in StdFs.read_dir(work_dir)? {
        let directory = work_dir.join(name);
        let file = directory.join(NOTE);
        // Without its note nothing was begun; whoever tries again with the same id makes it anew.
        if !StdFs.exists(&file)? {
            continue;
        }
        match serde_json::from_slice(&StdFs.read_file(&file)?) {
            Ok(note) => attempts.push(Attempt { directory, note }),
            // Of which disk it is can't be told: no other one is to wait for it. What is on a disk is seen there.
            Err(error) => tracing::warn!(
                path = %file.display(), %error,
                "the record of an interrupted encryption is damaged, and was not changed: remove it once all disks can be read"
            ),
        }
    }
    Ok(attempts)
}

/// What the beginning of a volume is, compared with the copy at its end.
#[derive(Debug, PartialEq, Eq)]
enum Head {
    /// The same: nothing was written over it.
    Intact,
    /// Partly the header, and the copy is that of the file system.
    Torn,
    /// A file system that was used since the copy was made, or made since.
    Used,
    /// There is no such copy, or something else was written there.
    Foreign,
}

fn compare(volume: &File, head: MovedHead, note: &Note) -> io::Result<Head> {
    let superblock =
        |at: u64| header::read(volume, at.saturating_add(SUPERBLOCK_AT), SUPERBLOCK_BYTES);
    let copied = superblock(head.offset)?;
    let file_system = FileSystem::read(&copied);
    if file_system.is_none_or(|copied| hex::encode(copied.uuid) != note.file_system) {
        return Ok(Head::Foreign);
    }
    if is_copied(volume, head)? {
        return Ok(Head::Intact);
    }
    let now = superblock(0)?;
    // Whoever mounts, checks or makes a file system writes its superblock. A header that was cut short has not come to it, or has
    // written zeros over it.
    if now == copied || header::first_uuid(volume)? == Some(note.volume.to_string()) {
        Ok(Head::Torn)
    } else if FileSystem::read(&now).is_some() {
        Ok(Head::Used)
    } else {
        Ok(Head::Foreign)
    }
}

/// Whether the beginning equals its copy.
fn is_copied(volume: &File, head: MovedHead) -> io::Result<bool> {
    let mut at = 0_u64;
    while at < head.bytes {
        let here = header::read(volume, at, CHUNK)?;
        let there = header::read(volume, head.offset.saturating_add(at), CHUNK)?;
        let rest = usize::try_from(head.bytes.saturating_sub(at)).unwrap_or(CHUNK).min(CHUNK);
        if here.get(..rest) != there.get(..rest) {
            return Ok(false);
        }
        at = at.saturating_add(CHUNK as u64);
    }
    Ok(true)
}
