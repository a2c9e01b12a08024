//! Which volumes the agent protects: those that the configuration names, those that a person has given into its care, and those that
//! have a key of its own already, wherever they are plugged in.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use holdfast_core::domain::{VolumeId, limits};
use holdfast_core::fs::{FileSystem as _, StdFs};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::ledger::Ledger;
use super::platform;
use super::volume::Volume;

const FORMAT: &str = "holdfast agent care v1";

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Kept {
    format: String,
    paths: Vec<PathBuf>,
    /// Which volumes were seen there.
    #[serde(default)]
    volumes: BTreeMap<PathBuf, VolumeId>,
}

/// The volumes that a person has given into the agent's care.
#[derive(Debug)]
pub(super) struct Care {
    file: PathBuf,
    /// By names that last over a start.
    kept: Vec<PathBuf>,
    /// The volumes that were seen there, once they had an id.
    seen: Mutex<BTreeMap<PathBuf, VolumeId>>,
    /// By names that the system gives anew at each start: another disk may have them then, and must not be encrypted for it.
    for_now: Vec<PathBuf>,
    /// Why the file can't be read, until a volume is taken into care again.
    damage: Option<String>,
}

impl Care {
    pub(super) fn open(state_dir: &Path) -> Self {
        let file = state_dir.join("care.json");
        let read = || -> io::Result<Kept> {
            let kept: Kept =
                serde_json::from_slice(&std::fs::read(&file)?).map_err(io::Error::other)?;
            if kept.format == FORMAT {
                Ok(kept)
            } else {
                Err(io::Error::other("of another format"))
            }
        };
        let (kept, seen, damage) = match read() {
            Ok(kept) => (kept.paths, kept.volumes, None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Default::default(),
            Err(error) => (Vec::new(), BTreeMap::new(), Some(error.to_string())),
        };
        Self { file, kept, seen: Mutex::new(seen), for_now: Vec::new(), damage }
    }

    /// What a person is to know if it is not known any more which volumes were given into care.
    pub(super) fn fault(&self) -> Option<String> {
        let file = self.file.display();
        self.damage.as_ref().map(|damage| {
            format!("which volumes are to be encrypted can't be read from {file}: give each of them once more (holdfast-agent protect): {damage}")
        })
    }

    /// Takes a volume into care, by its path without links and its id, if it has one.
    pub(super) fn take(&mut self, path: &Path, id: Option<VolumeId>) -> io::Result<()> {
        let name = platform::lasting_name(path, id);
        if name.is_none() && !self.for_now.iter().any(|known| known == path) {
            self.for_now.push(path.to_owned());
        }
        let new = name.filter(|name| !self.kept.contains(name));
        if new.is_some() || self.damage.is_some() {
            let paths: Vec<PathBuf> = self.kept.iter().cloned().chain(new).collect();
            self.write(&paths, &self.seen.lock())?;
            (self.kept, self.damage) = (paths, None);
        }
        Ok(())
    }

    fn write(&self, paths: &[PathBuf], seen: &BTreeMap<PathBuf, VolumeId>) -> io::Result<()> {
        let (paths, volumes) = (paths.to_vec(), seen.clone());
        let kept = Kept { format: FORMAT.to_owned(), paths, volumes };
        let text = serde_json::to_vec_pretty(&kept).map_err(io::Error::other)?;
        StdFs.write_atomically(&self.file, &text)
    }

    /// Notes which volumes are at the kept paths: by that they are known when they are unplugged.
    fn note(&self, found: &[Volume]) {
        let mut seen = self.seen.lock();
        let before = seen.clone();
        for name in &self.kept {
            let path = platform::path_of(name, found);
            let volume = found.iter().find(|volume| Some(&volume.path) == path.as_ref());
            if let Some(id) = volume.and_then(|volume| volume.id) {
                seen.insert(name.clone(), id);
            }
        }
        if *seen != before
            && let Err(error) = self.write(&self.kept, &seen)
        {
            tracing::warn!(path = %self.file.display(), %error, "the list of volumes in the agent's care can't be saved");
        }
    }

    /// The volumes in care, each once, of what was found and of what should be there.
    pub(super) fn paths(
        &self,
        configured: &[PathBuf],
        found: &[Volume],
        ledger: &Ledger,
    ) -> Vec<PathBuf> {
        let ours = |volume: &&Volume| volume.id.is_some_and(|id| ledger.get(id).is_some());
        let ours = found.iter().filter(ours).map(|volume| volume.path.clone());
        self.note(found);
        let seen = self.seen.lock();
        // A disk that is protected may be unplugged; it is found again wherever it is plugged in.
        let is_away = |name: &&PathBuf| {
            let known = seen.get(*name).and_then(|id| ledger.get(*id));
            platform::path_of(name, found).is_none() && known.is_some_and(|record| record.encrypted)
        };
        let kept = self.kept.iter().filter(|name| !is_away(name));
        let named = configured.iter().chain(kept).chain(&self.for_now);
        let named =
            named.map(|name| platform::path_of(name, found).unwrap_or_else(|| name.clone()));
        let mut paths: Vec<PathBuf> = Vec::new();
        for path in named.chain(ours) {
            if !paths.contains(&path) && paths.len() < limits::DEVICE_VOLUMES {
                paths.push(path);
            }
        }
        paths
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::VolumeRecord;
    use crate::volume::VolumeState;

    #[test]
    fn a_file_stays_in_care_over_a_start_and_a_device_without_a_lasting_name_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let (file, device) = (root.join("volume"), PathBuf::from("/dev/null"));
        std::fs::File::create(&file).unwrap();
        let ledger = Ledger::open(StdFs, &root.join("volumes")).unwrap();
        let mut care = Care::open(&root);
        for path in [&file, &device, &file] {
            care.take(path, None).unwrap();
        }
        assert_eq!(care.paths(&[], &[], &ledger), [file.clone(), device]);
        let again = Care::open(&root);
        assert_eq!(again.paths(std::slice::from_ref(&file), &[], &ledger), [file]);
    }

    #[test]
    fn what_was_in_care_and_can_not_be_read_is_a_fault_until_a_volume_is_given_again() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("care.json");
        assert_eq!(Care::open(dir.path()).fault(), None, "nothing was given yet");
        // One with a lasting name, and one without.
        for path in [file.as_path(), Path::new("/dev/null")] {
            StdFs.write_atomically(&file, b"{").unwrap();
            let mut care = Care::open(dir.path());
            assert!(care.fault().unwrap().contains("holdfast-agent protect"));
            care.take(path, None).unwrap();
            assert_eq!((care.fault(), Care::open(dir.path()).fault()), (None, None));
        }
    }

    #[test]
    fn a_volume_that_is_protected_may_be_unplugged_and_one_that_is_not_is_missed() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let (path, id) = (root.join("volume"), VolumeId::new(uuid::Uuid::new_v4()));
        std::fs::File::create(&path).unwrap();
        let mut ledger = Ledger::open(StdFs, &root.join("volumes")).unwrap();
        let mut record = VolumeRecord::new(id, &path);
        ledger.put(record.clone()).unwrap();
        let mut care = Care::open(&root);
        care.take(&path, None).unwrap();
        let found = Volume::bare(&path, Some(id), VolumeState::Protected);
        assert_eq!(
            care.paths(&[], std::slice::from_ref(&found), &ledger),
            std::slice::from_ref(&path)
        );
        std::fs::remove_file(&path).unwrap();
        let care = Care::open(&root);
        assert_eq!(care.paths(&[], &[], &ledger), [path]);
        record.encrypted = true;
        ledger.put(record).unwrap();
        assert!(care.paths(&[], &[], &ledger).is_empty());
    }
}
