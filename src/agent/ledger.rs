//! What the agent knows about its volumes, beyond what stands on them: a small JSON file for each.
//!
//! Nothing here is a secret, and nothing is trusted that the volume or the servers can say: a record that is lost or damaged
//! costs one new key.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use holdfast_core::domain::{KeyVersion, ProtectorId, Timestamp, VolumeId};
use holdfast_core::fs::Fs;
use serde::{Deserialize, Serialize};

use super::volume::KeyName;

const FORMAT: &str = "holdfast agent volume v1";
const SUFFIX: &str = ".json";
const TEMPORARY: &str = ".tmp";
/// Largest record that is read, in bytes.
const RECORD_BYTES: u64 = 64 * 1024;

/// A key that was seen to open its volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProofRecord {
    /// The key's id.
    pub protector: ProtectorId,
    /// Its version.
    pub version: u32,
    /// What its slot held then, in hexadecimal digits.
    pub fingerprint: String,
    /// When it was last seen so, in milliseconds since the Unix epoch.
    pub proven_at_ms: u64,
}

/// What is known of one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeRecord {
    format: String,
    /// The volume. Of one that is plain still, the id that it will get.
    pub volume: VolumeId,
    /// Where it was last seen.
    pub path: PathBuf,
    /// The newest version of its key that the servers are known to have; 0 for none.
    pub known: u32,
    /// The id of that key, if this agent escrowed it and has the receipt.
    pub receipt: Option<ProtectorId>,
    /// When its receipt came, in milliseconds since the Unix epoch.
    pub escrowed_at_ms: Option<u64>,
    /// The last proof.
    pub proof: Option<ProofRecord>,
    /// Since when a new key is due, in milliseconds since the Unix epoch, and after which version.
    pub rotation_due: Option<RotationDue>,
    /// What was last out of the ordinary with its key.
    pub news: Option<News>,
    /// Whether any of it was ever encrypted: what is plain at its path is another disk then.
    pub encrypted: bool,
    /// The key that opens the volume, if the servers had another newest one when they were asked: nobody may count on it.
    #[serde(default)]
    pub lost: Option<ProtectorId>,
}

/// An order to replace a key by a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RotationDue {
    /// The version that is to be replaced.
    pub version: u32,
    /// When it was ordered, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// Why.
    pub cause: Cause,
}

/// Why a key is to be replaced by a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The servers say so: it was disclosed, or an administrator has ordered it.
    Servers,
    /// Somebody has ordered it on this machine.
    Person,
    /// It is as old as a key may become.
    Age,
    /// It was the only key of the volume while that was being encrypted, and may have lain in a credential of this machine.
    Kept,
}

/// Something out of the ordinary that has happened to a key. The next one takes its place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct News {
    /// What, for a person.
    pub what: String,
    /// When it was noticed, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

impl VolumeRecord {
    /// Of a volume that nothing is known of.
    pub fn new(volume: VolumeId, path: &Path) -> Self {
        Self {
            format: FORMAT.to_owned(),
            volume,
            path: path.to_owned(),
            known: 0,
            receipt: None,
            escrowed_at_ms: None,
            proof: None,
            rotation_due: None,
            news: None,
            encrypted: false,
            lost: None,
        }
    }

    /// The newest version that the servers are known to have.
    pub const fn known(&self) -> KeyVersion {
        KeyVersion::new(self.known)
    }

    /// Notes that the servers have a key of this agent's: its receipt is on disk.
    pub fn escrowed(&mut self, version: KeyVersion, protector: ProtectorId, at: Timestamp) {
        self.known = version.get();
        self.receipt = Some(protector);
        self.escrowed_at_ms = Some(at.as_millis());
        // It may have been escrowed again.
        self.lost = self.lost.filter(|lost| *lost != protector);
    }

    /// Notes which version the servers say they have: they know, whatever was known here.
    pub fn corrected(&mut self, version: KeyVersion) {
        if self.known != version.get() {
            self.known = version.get();
            let newest = self.proof.as_ref().filter(|proof| proof.version == self.known);
            self.lose_receipt(newest.map(|proof| proof.protector));
            // It was for a version that counts no more, and a new key is made in any case.
            self.rotation_due = None;
        }
    }

    /// Notes that the servers have another newest key than the one that this agent escrowed last, and which, if that is known.
    pub fn lose_receipt(&mut self, newest: Option<ProtectorId>) {
        let receipt = self.receipt.take();
        let opens = self.proof.as_ref().map(|proof| proof.protector).or(receipt).or(self.lost);
        self.lost = opens.filter(|key| Some(*key) != newest);
    }

    /// Notes that the servers have the key again that they had lost. It is as old as it was.
    pub fn found_again(&mut self, newest: KeyName) {
        (self.known, self.receipt, self.lost) = (newest.version.get(), Some(newest.id), None);
    }

    /// Notes what has happened to the key.
    pub fn set_news(&mut self, what: String, now: Timestamp) {
        self.news = Some(News { what, at_ms: now.as_millis() });
    }

    /// Notes an order to replace the key that is newest now.
    pub fn order_rotation(&mut self, cause: Cause, now: Timestamp) {
        if !self.is_rotation_due() {
            let since_ms = now.as_millis();
            self.rotation_due = Some(RotationDue { version: self.known, since_ms, cause });
        }
    }

    /// Whether the newest key is one that is to be replaced.
    pub fn is_rotation_due(&self) -> bool {
        self.rotation_due.is_some_and(|due| due.version >= self.known)
    }
}

/// The records of all volumes, in a directory.
#[derive(Debug)]
pub struct Ledger {
    fs: Fs,
    dir: PathBuf,
    records: BTreeMap<VolumeId, VolumeRecord>,
}

impl Ledger {
    /// Reads the records. One that can't be read is named in the log and is taken for lost.
    ///
    /// # Errors
    /// If the directory can't be made or read.
    pub fn open(fs: impl Into<Fs>, dir: &Path) -> io::Result<Self> {
        let fs = fs.into();
        fs.create_dir_all(dir)?;
        fs.sync_dir(holdfast_core::fs::parent(dir))?;
        let mut records = BTreeMap::new();
        for name in fs.read_dir(dir)? {
            let path = dir.join(&name);
            if name.ends_with(TEMPORARY) {
                fs.remove_file(&path)?;
                continue;
            }
            let Some(volume) = name.strip_suffix(SUFFIX).and_then(|id| id.parse().ok()) else {
                continue;
            };
            match read(&fs, &path, volume) {
                Ok(record) => {
                    records.insert(volume, record);
                }
                Err(error) => {
                    let path = path.display();
                    tracing::error!(%path, %error, "the record of a volume can't be read: the volume gets a new key");
                }
            }
        }
        Ok(Self { fs, dir: dir.to_owned(), records })
    }

    /// What is known of a volume.
    pub fn get(&self, volume: VolumeId) -> Option<&VolumeRecord> {
        self.records.get(&volume)
    }

    /// All records.
    pub fn records(&self) -> impl Iterator<Item = &VolumeRecord> {
        self.records.values()
    }

    /// Keeps a record. It is durable when this returns.
    ///
    /// # Errors
    /// If the disk doesn't take it; then the one before stands.
    pub fn put(&mut self, record: VolumeRecord) -> io::Result<()> {
        if self.records.get(&record.volume) == Some(&record) {
            return Ok(());
        }
        let text = serde_json::to_string_pretty(&record).map_err(io::Error::other)?;
        let path = self.dir.join(format!("{}{SUFFIX}", record.volume));
        self.fs.write_atomically(&path, text.as_bytes())?;
        self.records.insert(record.volume, record);
        Ok(())
    }
}

fn read(fs: &Fs, path: &Path, volume: VolumeId) -> io::Result<VolumeRecord> {
    let invalid = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    let length = fs.file_len(path)?;
    if length > RECORD_BYTES {
        return Err(invalid(format!("it has {length} bytes")));
    }
    let record: VolumeRecord =
        serde_json::from_slice(&fs.read_file(path)?).map_err(|error| invalid(error.to_string()))?;
    if record.format != FORMAT {
        return Err(invalid(format!("its format is {:?}", record.format)));
    }
    if record.volume != volume {
        return Err(invalid(format!("it is of the volume {}", record.volume)));
    }
    Ok(record)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{NOW, dir, disk, volume};
    use holdfast_core::fs::FileSystem as _;
    use holdfast_core::fs::sim::Survivors;

    fn record() -> VolumeRecord {
        let mut record = VolumeRecord::new(volume(1), Path::new("/dev/vdb"));
        record.escrowed(KeyVersion::new(2), ProtectorId::from_bytes([7; 16]), NOW);
        record
    }

    #[test]
    fn a_record_is_there_after_a_power_cut() {
        let fs = disk();
        Ledger::open(fs.clone(), dir()).unwrap().put(record()).unwrap();
        let ledger = Ledger::open(fs.crash(Survivors::None), dir()).unwrap();
        assert_eq!(ledger.get(volume(1)), Some(&record()));
    }

    #[test]
    fn a_record_that_cannot_be_read_is_taken_for_lost_and_the_others_stand() {
        let fs = disk();
        let mut ledger = Ledger::open(fs.clone(), dir()).unwrap();
        ledger.put(record()).unwrap();
        let file = |number: u8| dir().join(format!("{}.json", volume(number)));
        let good = fs.read_file(&file(1)).unwrap();
        let later = String::from_utf8(good.clone()).unwrap().replace("volume v1", "volume v2");
        fs.write_atomically(&file(2), b"{").unwrap();
        fs.write_atomically(&file(3), &good).unwrap();
        fs.write_atomically(&file(4), later.as_bytes()).unwrap();
        fs.write_atomically(&file(5), &vec![b' '; 70_000]).unwrap();
        let ledger = Ledger::open(fs, dir()).unwrap();
        let volumes: Vec<_> = ledger.records().map(|record| record.volume).collect();
        assert_eq!(volumes, [volume(1)]);
    }

    #[test]
    fn an_order_to_rotate_is_for_the_key_that_was_newest_then() {
        let mut record = record();
        record.order_rotation(Cause::Person, NOW);
        assert!(record.is_rotation_due());
        record.escrowed(KeyVersion::new(3), ProtectorId::from_bytes([8; 16]), NOW);
        assert!(!record.is_rotation_due());
        record.order_rotation(Cause::Person, NOW);
        assert_eq!(record.rotation_due.map(|due| due.version), Some(3));
    }

    #[test]
    fn what_the_servers_say_they_have_is_what_counts() {
        let mut record = record();
        record.corrected(KeyVersion::new(2));
        assert!(record.receipt.is_some());
        record.corrected(KeyVersion::new(1));
        assert_eq!((record.known, record.receipt), (1, None));
    }
}
