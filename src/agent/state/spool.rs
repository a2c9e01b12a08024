//! The spool: a durable queue of everything that this device must deliver, kept until a server has
//! confirmed it.
//!
//! ```text
//! LOCK                              locked while an agent uses the spool
//! escrows/<number>.sealed           encrypted keys waiting for their receipts, oldest first
//! refused/<number>.sealed           permanently rejected keys; no data was encrypted with them
//! kept/<volume>.<key id>.sealed     delivered keys, to be sent again after a restore
//! receipts/<volume>.<version>.json  receipts, in the format of `holdfast key verify-receipt`
//! report.pending                    the newest undelivered compliance report
//! ```
//!
//! Guarantees:
//! - Once [`Spool::put_escrow`] returns, the entry survives a power cut: it is written to a
//!   temporary file, fsynced and renamed, and the directory is fsynced.
//! - An encrypted key is never dropped, expired or overwritten. It is removed when its receipt is
//!   durable. A rejected key is removed when a later key of its volume has a receipt or is rejected
//!   too. A full spool refuses new keys instead.
//! - The keys of a volume are delivered in order of creation: only the oldest is offered.
//! - Only the newest report is kept. If it cannot be written, it is kept in memory.
//! - Keys are stored only in encrypted form; the spool contains no plaintext key.
//! - A key file that is damaged, belongs to another device or has a later format is left in place,
//!   reported, and never sent. Such a report file is replaced by this device's next report, as
//!   usual.

mod entry;
mod error;
mod escrowed;
mod kept;
mod read;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use holdfast_proto::v1;

pub use entry::{SpooledEscrow, SpooledReport};
pub use error::{Damage, SpoolError};
pub use escrowed::EscrowedKey;

use holdfast_client::{Receipt, SealedEscrow};
use holdfast_core::domain::{DeviceId, KeyVersion, Timestamp, VolumeId};
use holdfast_core::fs::{File, Fs, OpenMode};

use crate::state::fs::{is_unwritable, unless_unwritable};

/// Maximum number of spooled keys, including rejected ones. A device has at most 64 volumes.
pub const MAX_ESCROWS: usize = 256;
/// Maximum total size of the spooled keys, in bytes. They are also held in memory, and the agent
/// should have a small footprint.
pub const MAX_ESCROW_BYTES: u64 = 4 * 1024 * 1024;

/// The name of the spool's directory in the state directory.
pub(crate) const DIRECTORY: &str = "spool";
const LOCK_FILE: &str = "LOCK";
const ESCROW_DIR: &str = "escrows";
const REFUSED_DIR: &str = "refused";
const KEPT_DIR: &str = "kept";
const RECEIPT_DIR: &str = "receipts";
const REPORT_FILE: &str = "report.pending";
const SEALED: &str = ".sealed";

/// An unusable file in the spool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedFile {
    pub path: PathBuf,
    /// The reason why the file is unusable.
    pub damage: Damage,
}

/// The durable queue of one device's encrypted keys and compliance report until they are delivered,
/// and the store of its receipts. Only one process can have it open at a time.
#[derive(Debug)]
pub struct Spool {
    fs: Fs,
    dir: PathBuf,
    device: DeviceId,
    waiting: BTreeMap<u64, SpooledEscrow>,
    refused: BTreeMap<u64, SpooledEscrow>,
    /// Total size in bytes of the files of pending and rejected keys.
    bytes: u64,
    report: Option<SpooledReport>,
    damaged: Vec<DamagedFile>,
    next_number: u64,
    next_report: u64,
    /// The error after which the spool accepts no more writes.
    broken: Option<String>,
    _lock: File,
}

impl Spool {
    /// Creates the directories and the lock file of a spool, as far as they are missing.
    pub(crate) fn create(fs: &Fs, dir: &Path) -> io::Result<()> {
        for name in [ESCROW_DIR, REFUSED_DIR, KEPT_DIR, RECEIPT_DIR] {
            fs.create_dir_all(&dir.join(name))?;
        }

        let lock_file = dir.join(LOCK_FILE);
        if !fs.exists(&lock_file)?
            && let Err(error) = fs.open(&lock_file, OpenMode::CreateNew)
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            return Err(error);
        }

        unless_unwritable(fs.sync_dir(dir))?;
        unless_unwritable(fs.sync_dir(holdfast_core::fs::parent(dir)))
    }

    /// Opens the spool of a device, creating it if necessary.
    ///
    /// # Errors
    /// Fails if another process holds the spool. An unusable file is not an error: it is listed in
    /// [`Spool::damaged`].
    pub fn open(fs: impl Into<Fs>, dir: &Path, device: DeviceId) -> Result<Self, SpoolError> {
        let fs = fs.into();
        Self::create(&fs, dir)?;
        let lock = acquire_lock(&fs, dir)?;

        let mut spool = Self {
            fs,
            dir: dir.to_owned(),
            device,
            waiting: BTreeMap::new(),
            refused: BTreeMap::new(),
            bytes: 0,
            report: None,
            damaged: Vec::new(),
            next_number: 1,
            next_report: 1,
            broken: None,
            _lock: lock,
        };

        spool.waiting = spool.read_escrows(ESCROW_DIR)?;
        spool.refused = spool.read_escrows(REFUSED_DIR)?;

        // An entry is in both directories if the power failed while it was being set aside, before
        // its pending file was removed. That removal is completed now.
        let duplicates: Vec<u64> = spool
            .refused
            .keys()
            .filter(|number| spool.waiting.contains_key(number))
            .copied()
            .collect();
        spool.remove_entries(ESCROW_DIR, &duplicates);

        spool.read_report()?;

        spool.remove_temporary_files(dir)?;
        spool.remove_temporary_files(&dir.join(KEPT_DIR))?;
        spool.remove_temporary_files(&dir.join(RECEIPT_DIR))?;
        Ok(spool)
    }

    /// Returns the device that the spool belongs to.
    pub const fn device(&self) -> DeviceId {
        self.device
    }

    /// Switches the spool to this machine's new device id. Pending entries are discarded, because
    /// they are encrypted for the previous id and no server would accept them. This loses nothing.
    /// A new key is not used before its receipt arrives. A key that was being sent again stays on
    /// its volume until the volume has a key under the new id.
    pub fn set_device_id(&mut self, device: DeviceId) {
        self.device = device;
        let waiting_numbers: Vec<u64> = self.waiting.keys().copied().collect();
        let refused_numbers: Vec<u64> = self.refused.keys().copied().collect();
        self.remove_entries(ESCROW_DIR, &waiting_numbers);
        self.remove_entries(REFUSED_DIR, &refused_numbers);

        // Also forget the entries whose files could not be removed, so that they are not sent.
        self.waiting.clear();
        if let Some(number) = self.report.as_ref().map(|report| report.number) {
            self.report_delivered(number);
        }
    }

    /// Returns the unusable files that were found when the spool was opened. A damaged report
    /// leaves the list when the next report is stored.
    pub fn damaged(&self) -> &[DamagedFile] {
        &self.damaged
    }

    /// Returns all pending keys, oldest first.
    pub fn waiting(&self) -> impl Iterator<Item = &SpooledEscrow> {
        self.waiting.values()
    }

    /// Returns the keys that may be sent now: the oldest of each volume.
    pub fn next_escrows(&self) -> impl Iterator<Item = &SpooledEscrow> {
        let mut seen_volumes = BTreeSet::new();
        self.waiting.values().filter(move |entry| seen_volumes.insert(entry.sealed.volume()))
    }

    /// Returns the keys that the servers rejected permanently.
    pub fn refused(&self) -> impl Iterator<Item = &SpooledEscrow> {
        self.refused.values()
    }

    /// Returns the compliance report that is waiting to be delivered, if any.
    pub const fn report(&self) -> Option<&SpooledReport> {
        self.report.as_ref()
    }

    /// Returns the error after which the spool accepts no writes until the agent restarts, if any.
    pub fn broken(&self) -> Option<&str> {
        self.broken.as_deref()
    }

    /// Adds an encrypted key to the spool, and returns its entry number. When this returns, the key
    /// is durable and may be sent.
    ///
    /// # Errors
    /// Fails if the key belongs to another device, or if it is for another cluster or not a later
    /// version than the volume's pending keys. Also fails if the spool is full or the write fails.
    pub fn put_escrow(&mut self, sealed: &SealedEscrow, now: Timestamp) -> Result<u64, SpoolError> {
        if sealed.device() != self.device {
            return Err(SpoolError::ForeignDevice(sealed.device()));
        }

        let volume = sealed.volume();
        let previous = self.waiting.values().rev().find(|entry| entry.sealed.volume() == volume);
        if let Some(previous) = previous.map(|entry| &entry.sealed) {
            if previous.cluster() != sealed.cluster() {
                return Err(SpoolError::ForeignCluster(sealed.cluster()));
            }
            if previous.version() >= sealed.version() {
                return Err(SpoolError::VersionAlreadyPending {
                    volume,
                    waiting: previous.version(),
                });
            }
        }

        let bytes = SpooledEscrow::encode(sealed, now);
        let total = self.bytes.saturating_add(length(&bytes));
        self.check_capacity(total)?;

        let number = self.next_number;
        self.write(&self.escrow_path(ESCROW_DIR, number), &bytes)?;
        self.next_number = number.saturating_add(1);
        self.bytes = total;
        self.waiting
            .insert(number, SpooledEscrow { number, created_at: now, sealed: sealed.clone() });

        Ok(number)
    }

    fn check_capacity(&self, bytes: u64) -> Result<(), SpoolError> {
        let entries = self.waiting.len().saturating_add(self.refused.len());
        if entries >= MAX_ESCROWS {
            return Err(SpoolError::Full { usage: format!("{MAX_ESCROWS} keys are pending") });
        }
        if bytes > MAX_ESCROW_BYTES {
            let limit = format!("pending keys would exceed the limit of {MAX_ESCROW_BYTES} bytes");
            return Err(SpoolError::Full { usage: limit });
        }
        Ok(())
    }

    /// Stores the receipt and a copy of an entry, and removes the entry. Both are durable when this
    /// returns. An entry that cannot be removed is delivered again, and gets the same receipt.
    ///
    /// # Errors
    /// Fails if there is no such entry, the receipt is for another key, or the write fails. The
    /// entry then stays pending.
    pub fn delivered(&mut self, number: u64, receipt: &Receipt) -> Result<(), SpoolError> {
        let entry = self.waiting.get(&number).ok_or(SpoolError::NoSuchEntry(number))?;
        if !entry.sealed.matches_receipt(receipt) {
            return Err(SpoolError::ForeignReceipt(number));
        }

        let volume = entry.sealed.volume();
        let version = entry.sealed.version();
        let text = receipt.to_file().map_err(io::Error::other)?;
        self.store_kept_copy(&entry.clone())?;
        self.write(&self.receipt_path(volume, version), text.as_bytes())?;

        let superseded = self.refused_of(volume);
        self.remove_entries(ESCROW_DIR, &[number]);
        // Forget the entry even if its file could not be removed. It is then sent once more after a
        // restart, instead of in every round.
        self.waiting.remove(&number);
        self.remove_entries(REFUSED_DIR, &superseded);
        Ok(())
    }

    fn refused_of(&self, volume: VolumeId) -> Vec<u64> {
        self.refused
            .values()
            .filter(|entry| entry.sealed.volume() == volume)
            .map(|entry| entry.number)
            .collect()
    }

    /// Sets aside an entry that the servers rejected permanently. No volume depends on the entry:
    /// nothing is encrypted without a receipt, and a key that was escrowed before is escrowed
    /// again. The volume's previously rejected entry is removed, so that the spool does not fill up
    /// while the servers reject everything.
    ///
    /// # Errors
    /// Fails if there is no such entry or the write fails. The entry then stays pending.
    pub fn set_aside(&mut self, number: u64) -> Result<(), SpoolError> {
        let entry = self.waiting.get(&number).cloned().ok_or(SpoolError::NoSuchEntry(number))?;
        let superseded = self.refused_of(entry.sealed.volume());
        let bytes = SpooledEscrow::encode(&entry.sealed, entry.created_at);

        // Write a new file instead of renaming: after a power cut, a file renamed across
        // directories may be in neither.
        self.write(&self.escrow_path(REFUSED_DIR, number), &bytes)?;
        self.refused.insert(number, entry);
        self.bytes = self.bytes.saturating_add(length(&bytes));

        self.remove_entries(ESCROW_DIR, &[number]);
        // The entry must not be sent again, whether or not its file could be removed.
        self.waiting.remove(&number);
        self.remove_entries(REFUSED_DIR, &superseded);
        Ok(())
    }

    /// Returns the contents of the receipt file for a version of a volume's key; `None` if there is
    /// none.
    pub fn receipt(
        &self,
        volume: VolumeId,
        version: KeyVersion,
    ) -> Result<Option<Vec<u8>>, SpoolError> {
        let path = self.receipt_path(volume, version);
        if self.fs.exists(&path)? { Ok(Some(self.read_small(&path)?)) } else { Ok(None) }
    }

    /// Returns the versions of a volume's key that have receipts, in ascending order.
    pub fn receipts_of(&self, volume: VolumeId) -> Result<Vec<KeyVersion>, SpoolError> {
        let prefix = format!("{volume}.");
        let mut versions: Vec<KeyVersion> = self
            .fs
            .read_dir(&self.dir.join(RECEIPT_DIR))?
            .iter()
            .filter_map(|name| name.strip_prefix(&prefix)?.strip_suffix(".json")?.parse().ok())
            .map(KeyVersion::new)
            .collect();

        versions.sort_unstable();
        Ok(versions)
    }

    /// Adds a compliance report to the spool, replacing the pending one, and returns its sequence
    /// number. A report that cannot be written is delivered from memory: no key depends on it, and
    /// an agent that restarts generates a new one.
    ///
    /// # Errors
    /// Fails if the report belongs to another device. The previous report then stays pending.
    pub fn put_report(
        &mut self,
        request: v1::ReportComplianceRequest,
        now: Timestamp,
    ) -> Result<u64, SpoolError> {
        let device: DeviceId = request.device_id.parse()?;
        if device != self.device {
            return Err(SpoolError::ForeignDevice(device));
        }

        let number = self.next_report;
        let report = SpooledReport { number, created_at: now, request };
        let path = self.dir.join(REPORT_FILE);
        match self.write(&path, &report.encode()) {
            Ok(()) => self.damaged.retain(|file| file.path != path),
            Err(error) => {
                tracing::warn!(
                    %error,
                    event = "agent.spool_report_save_failed",
                    "the compliance report can't be saved: sending it from memory"
                );
            }
        }

        self.next_report = number.saturating_add(1);
        self.report = Some(report);
        Ok(number)
    }

    /// Removes the pending report with this number, after a server has accepted it or rejected it
    /// permanently. A newer report that was stored in the meantime is kept.
    pub fn report_delivered(&mut self, number: u64) {
        if self.report.as_ref().is_none_or(|report| report.number != number) {
            return;
        }

        if let Err(error) = self.remove_report_file() {
            // This is only logged. The report would be sent again after a restart, which is
            // harmless because it repeats the same device state.
            tracing::warn!(
                %error,
                event = "agent.spool_report_remove_failed",
                "a report that was delivered can't be removed from the spool"
            );
        }

        self.report = None;
    }

    /// Durably removes the report's file. There is none if the report was only in memory.
    fn remove_report_file(&self) -> io::Result<()> {
        let path = self.dir.join(REPORT_FILE);
        if self.fs.exists(&path)? {
            self.fs.remove_file(&path)?;
            self.fs.sync_dir(&self.dir)?;
        }
        Ok(())
    }

    fn escrow_path(&self, dir: &str, number: u64) -> PathBuf {
        self.dir.join(dir).join(format!("{number:016x}{SEALED}"))
    }

    fn receipt_path(&self, volume: VolumeId, version: KeyVersion) -> PathBuf {
        self.dir.join(RECEIPT_DIR).join(format!("{volume}.{version}.json"))
    }

    fn check_not_broken(&self) -> Result<(), SpoolError> {
        match &self.broken {
            Some(reason) => Err(SpoolError::Broken(reason.clone())),
            None => Ok(()),
        }
    }

    fn write(&mut self, path: &Path, bytes: &[u8]) -> Result<(), SpoolError> {
        self.check_not_broken()?;
        self.fs.write_atomically(path, bytes).map_err(|error| self.record_write_error(error))
    }

    /// Classifies a write error. A full or read-only disk has written nothing, and may recover. A
    /// write that completes after its timeout leaves the same state as a crash after that write.
    /// After any other error the state on disk is unknown, so the spool is marked as broken.
    fn record_write_error(&mut self, error: io::Error) -> SpoolError {
        if !is_unwritable(&error) && error.kind() != io::ErrorKind::PermissionDenied {
            self.broken = Some(error.to_string());
        }
        SpoolError::Io(error)
    }

    /// Removes entries that are no longer needed. An entry whose file cannot be removed stays in
    /// the spool.
    fn remove_entries(&mut self, dir: &str, numbers: &[u64]) {
        for number in numbers {
            let path = self.escrow_path(dir, *number);
            match self.remove_entry_file(&path) {
                Ok(length) => {
                    let entries =
                        if dir == ESCROW_DIR { &mut self.waiting } else { &mut self.refused };
                    entries.remove(number);
                    self.bytes = self.bytes.saturating_sub(length);
                }
                Err(error) => {
                    tracing::warn!(
                        %error,
                        event = "agent.spool_entry_remove_failed",
                        "a finished entry can't be removed from the spool"
                    )
                }
            }
        }

        if numbers.is_empty() {
            return;
        }
        // A failed sync is only logged. If the files reappear after a power cut, the entries are
        // merely delivered again.
        if let Err(error) = self.fs.sync_dir(&self.dir.join(dir)) {
            tracing::warn!(
                %error,
                event = "agent.spool_sync_failed",
                "the spool's directory can't be synced"
            );
        }
    }

    /// Removes the file of an entry, and returns its length in bytes.
    fn remove_entry_file(&self, path: &Path) -> io::Result<u64> {
        let length = self.fs.file_len(path)?;
        self.fs.remove_file(path)?;
        Ok(length)
    }
}

fn length(bytes: &[u8]) -> u64 {
    bytes.len() as u64
}

fn acquire_lock(fs: &Fs, dir: &Path) -> Result<File, SpoolError> {
    let path = dir.join(LOCK_FILE);
    let file = match fs.open(&path, OpenMode::ReadWrite) {
        // If the disk is unwritable, open the file for reading. A local file system can still lock
        // it.
        Err(error) if is_unwritable(&error) => fs.open(&path, OpenMode::Read)?,
        outcome => outcome?,
    };

    if file.try_lock_exclusive()? {
        Ok(file)
    } else {
        Err(SpoolError::InUse { path: dir.to_owned() })
    }
}
