//! The managed volumes: those listed in the configuration, those added with `holdfast-agent
//! protect`, and those that already have one of this agent's keys, wherever they are attached.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use holdfast_core::domain::{VolumeId, limits};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Volume;
use super::store::VolumeStateStore;
use crate::platform;
use crate::state::file::{State, StateFile};
use crate::state::fs::StateFs;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ManagedVolumesFile {
    paths: Vec<PathBuf>,
    /// The id of the volume last seen at each path.
    #[serde(default)]
    volumes: BTreeMap<PathBuf, VolumeId>,
}

impl State for ManagedVolumesFile {
    const FORMAT: &'static str = "holdfast agent care v1";
}

/// The volumes that a user has added with `holdfast-agent protect`.
#[derive(Debug)]
pub(crate) struct ManagedVolumes {
    file: StateFile<ManagedVolumesFile>,
    /// The persistent names, which survive a reboot, of the volumes that a user has added.
    persistent: Vec<PathBuf>,
    /// The id of the volume last seen under each persistent name, once it had an id.
    seen: Mutex<BTreeMap<PathBuf, VolumeId>>,
    /// Volumes whose names the system reassigns at each boot. These are not saved: after a reboot
    /// another disk may have the name, and must not be encrypted by mistake.
    transient: Vec<PathBuf>,
    /// The error from reading the saved list of managed volumes, if any. Cleared when a volume is
    /// added again.
    read_error: Option<String>,
}

impl ManagedVolumes {
    pub(crate) fn open(state_dir: &Path) -> Self {
        let file = StateFile::new(StateFs, state_dir.join("care.json"));
        let (persistent, seen, read_error) = match file.read() {
            Ok(Some(ManagedVolumesFile { paths, volumes })) => (paths, volumes, None),
            Ok(None) => Default::default(),
            Err(error) => (Vec::new(), BTreeMap::new(), Some(error.to_string())),
        };

        Self { file, persistent, seen: Mutex::new(seen), transient: Vec::new(), read_error }
    }

    /// Returns a message for the user if the list of managed volumes could not be read.
    pub(crate) fn fault(&self) -> Option<String> {
        let file = self.file.path().display();
        self.read_error.as_ref().map(|read_error| {
            format!(
                "the list of managed volumes can't be read from {file}: add each volume again \
                 (holdfast-agent protect): {read_error}"
            )
        })
    }

    /// Adds a volume to the managed volumes, given its canonical path and its id, if it has one.
    /// The entry is saved only if the volume has a persistent name.
    pub(crate) fn add(&mut self, path: &Path, id: Option<VolumeId>) -> io::Result<()> {
        let name = platform::persistent_name(path, id);
        if name.is_none() && !self.transient.iter().any(|known| known == path) {
            self.transient.push(path.to_owned());
        }

        let new = name.filter(|name| !self.persistent.contains(name));
        if new.is_some() || self.read_error.is_some() {
            let paths: Vec<PathBuf> = self.persistent.iter().cloned().chain(new).collect();
            self.write(&paths, &self.seen.lock())?;
            self.persistent = paths;
            self.read_error = None;
        }

        Ok(())
    }

    fn write(&self, paths: &[PathBuf], seen: &BTreeMap<PathBuf, VolumeId>) -> io::Result<()> {
        self.file.write(&ManagedVolumesFile { paths: paths.to_vec(), volumes: seen.clone() })
    }

    /// Records which volumes are at the saved paths, so that they can be recognised as detached
    /// later.
    fn record_seen(&self, discovered: &[Volume]) {
        let mut seen = self.seen.lock();
        let before = seen.clone();
        for name in &self.persistent {
            let path = platform::path_of(name, discovered);
            let volume = discovered.iter().find(|volume| Some(&volume.path) == path.as_ref());
            if let Some(id) = volume.and_then(|volume| volume.id) {
                seen.insert(name.clone(), id);
            }
        }

        if *seen != before
            && let Err(error) = self.write(&self.persistent, &seen)
        {
            tracing::warn!(
                path = %self.file.path().display(),
                %error,
                event = "agent.managed_volumes_save_failed",
                "the list of managed volumes can't be saved"
            );
        }
    }

    /// Returns the paths of those of the `discovered` volumes that no administrator has named.
    pub(crate) fn unrequested(
        &self,
        configured: &[PathBuf],
        discovered: &[Volume],
    ) -> Vec<PathBuf> {
        let names = configured.iter().chain(&self.persistent).chain(&self.transient);
        let named: Vec<_> = names.filter_map(|name| platform::path_of(name, discovered)).collect();
        discovered
            .iter()
            .map(|volume| volume.path.clone())
            .filter(|path| !named.contains(path))
            .collect()
    }

    /// Returns the paths of the managed volumes without duplicates, both those that were found and
    /// those that should be present.
    pub(crate) fn paths(
        &self,
        configured: &[PathBuf],
        discovered: &[Volume],
        volume_store: &VolumeStateStore,
    ) -> Vec<PathBuf> {
        let is_ours = |volume: &&Volume| {
            // While the earlier id is present too, the volume is a copy.
            let earlier = volume_store.under_earlier_id(volume).map(|record| record.volume);
            volume.id.is_some_and(|id| volume_store.get(id).is_some())
                || (earlier.is_some() && discovered.iter().all(|other| other.id != earlier))
        };
        let ours = discovered.iter().filter(is_ours).map(|volume| volume.path.clone());

        self.record_seen(discovered);
        let seen = self.seen.lock();
        // A protected disk may be detached. It is found again wherever it is reattached.
        let is_detached = |name: &&PathBuf| {
            let known = seen.get(*name).and_then(|id| volume_store.get(*id));
            platform::path_of(name, discovered).is_none()
                && known.is_some_and(|record| record.encrypted)
        };
        let attached = self.persistent.iter().filter(|name| !is_detached(name));
        let named = configured.iter().chain(attached).chain(&self.transient);
        let named =
            named.map(|name| platform::path_of(name, discovered).unwrap_or_else(|| name.clone()));

        let mut paths: Vec<PathBuf> = Vec::new();
        for path in named.chain(ours) {
            if !paths.contains(&path) && paths.len() < limits::MAX_DEVICE_VOLUMES {
                paths.push(path);
            }
        }
        paths
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::VolumeState;
    use crate::volume::store::VolumeRecord;
    use holdfast_core::fs::{FileSystem as _, StdFs};

    #[test]
    fn file_stays_managed_after_restart_but_unstable_device_name_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let file = root.join("volume");
        let device = PathBuf::from("/dev/null");
        std::fs::File::create(&file).unwrap();
        let volume_store = VolumeStateStore::open(StdFs, &root.join("volumes")).unwrap();
        let mut managed = ManagedVolumes::open(&root);

        for path in [&file, &device, &file] {
            managed.add(path, None).unwrap();
        }

        assert_eq!(managed.paths(&[], &[], &volume_store), [file.clone(), device]);

        let reopened = ManagedVolumes::open(&root);
        assert_eq!(reopened.paths(std::slice::from_ref(&file), &[], &volume_store), [file]);
    }

    #[test]
    fn unreadable_volume_list_is_a_fault_until_a_volume_is_added() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("care.json");
        assert_eq!(ManagedVolumes::open(dir.path()).fault(), None, "nothing was given yet");

        // One path with a persistent name, and one without.
        for path in [file.as_path(), Path::new("/dev/null")] {
            StdFs.write_atomically(&file, b"{").unwrap();
            let mut managed = ManagedVolumes::open(dir.path());
            assert!(managed.fault().unwrap().contains("holdfast-agent protect"));

            managed.add(path, None).unwrap();
            assert_eq!((managed.fault(), ManagedVolumes::open(dir.path()).fault()), (None, None));
        }
    }

    #[test]
    fn protected_volume_may_be_detached_but_unprotected_one_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let path = root.join("volume");
        let id = VolumeId::new(uuid::Uuid::new_v4());
        std::fs::File::create(&path).unwrap();
        let mut volume_store = VolumeStateStore::open(StdFs, &root.join("volumes")).unwrap();
        let mut record = VolumeRecord::new(id, &path);
        volume_store.put(record.clone()).unwrap();

        let mut managed = ManagedVolumes::open(&root);
        managed.add(&path, None).unwrap();
        let volume = Volume::bare(&path, Some(id), VolumeState::Protected);
        assert_eq!(
            managed.paths(&[], std::slice::from_ref(&volume), &volume_store),
            std::slice::from_ref(&path)
        );

        std::fs::remove_file(&path).unwrap();
        let managed = ManagedVolumes::open(&root);
        assert_eq!(managed.paths(&[], &[], &volume_store), [path]);

        record.encrypted = true;
        volume_store.put(record).unwrap();
        assert!(managed.paths(&[], &[], &volume_store).is_empty());
    }
}
