//! Handles several volumes with the same id: a disk and its copy (a clone or snapshot), or a file
//! and the loop device that it backs.
//!
//! The servers identify a volume only by its id. Two volumes with one id would supersede each
//! other's keys endlessly, so only one of them is managed and reported, and the others are left
//! unchanged.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use holdfast_core::domain::VolumeId;

use super::store::VolumeRecord;
use super::{Finding, FindingKind, KeyStatus, Volume, VolumeState};

/// A volume that has the same id as another volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Duplicate {
    /// Path of the duplicate volume's block device or file.
    pub(crate) path: PathBuf,
    /// Path of the volume with the same id that is managed instead of the duplicate.
    pub(crate) original: PathBuf,
    /// True if the duplicate and the managed volume are the same storage: a file and the loop
    /// device that it backs.
    pub(crate) is_same_storage: bool,
}

impl fmt::Display for Duplicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        let original = self.original.display();
        write!(
            f,
            "another disk has the same id: {path} is a copy of {original} (a clone or snapshot) \
             and stays as it is; detach it, or give it an id of its own"
        )
    }
}

/// Ranks the volumes that share an id: the volume with the highest rank is managed. The fields are
/// compared in the order of their declaration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    in_use: bool,
    has_key: bool,
    is_at_known_path: bool,
}

/// Keeps one volume per id in `volumes`, and returns the others. Prefers the volume that is in use,
/// then the one with the last verified key, and only then the one at the last known path, because
/// disk names change. `file_of` returns the backing file of a loop device.
pub(crate) fn remove_duplicates<'a>(
    volumes: &mut Vec<Volume>,
    record_of: impl Fn(VolumeId) -> Option<&'a VolumeRecord>,
    file_of: impl Fn(&Path) -> Option<PathBuf>,
) -> Vec<Duplicate> {
    let mut originals = BTreeMap::new();
    for volume in volumes.iter() {
        let Some(id) = volume.id else { continue };

        // A volume does not count as in use merely because it is attached to a loop device:
        // cryptsetup attaches a loop device itself while it encrypts a file.
        let in_use = volume.state == VolumeState::Protected || !volume.mount_points.is_empty();
        let record = record_of(id);
        let verification = record.and_then(|record| record.verification.as_ref());
        let has_key = verification.is_some_and(|verification| {
            volume.key_status(verification.protector) == Some(KeyStatus::Present)
        });
        let is_at_known_path = record.is_some_and(|record| record.path == volume.path);
        let rank = Rank { in_use, has_key, is_at_known_path };

        let (best, path) = originals.entry(id).or_insert_with(|| (rank, volume.path.clone()));
        if rank > *best {
            *best = rank;
            path.clone_from(&volume.path);
        }
    }

    let bytes_of = |path: &Path| file_of(path).unwrap_or_else(|| path.to_owned());
    let mut duplicates = Vec::new();
    let mut findings = Vec::new();
    volumes.retain(|volume| {
        let Some((_, original_path)) = volume.id.and_then(|id| originals.get(&id)) else {
            return true;
        };
        if *original_path == volume.path {
            return true;
        }

        let path = volume.path.clone();
        let is_same_storage = bytes_of(&volume.path) == bytes_of(original_path);

        // A copy has the same volume key, so whatever unlocks the copy also decrypts the original.
        // The copy's findings are therefore reported for the original.
        if !is_same_storage {
            for finding in
                volume.findings.iter().filter(|finding| finding.kind != FindingKind::Unexamined)
            {
                let text = format!("on its copy {}, {}", path.display(), finding.text);
                findings.push((original_path.clone(), Finding::new(finding.kind, None, text)));
            }
        }

        duplicates.push(Duplicate { path, original: original_path.clone(), is_same_storage });
        false
    });

    for (original_path, finding) in findings {
        let Some(original) = volumes.iter_mut().find(|volume| volume.path == original_path) else {
            continue;
        };
        // If the original has the installer's passphrase too, skip the copy's finding. As an
        // exposed key it would sort before the original's finding, which the user is asked to
        // repair.
        if finding.kind != FindingKind::InstallerPassphrase || !original.has_installer_passphrase()
        {
            original.add_finding(Finding::exposed(None, finding.text));
        }
    }

    duplicates
}

/// Returns the paths of the volumes to manage, without duplicates.
pub(crate) fn without_duplicates(paths: Vec<PathBuf>, duplicates: &[Duplicate]) -> Vec<PathBuf> {
    let mut unique_paths = Vec::with_capacity(paths.len());
    for path in paths {
        let path = match duplicates.iter().find(|duplicate| duplicate.path == path) {
            Some(duplicate) if duplicate.is_same_storage => duplicate.original.clone(),
            Some(_) => continue,
            None => path,
        };
        if !unique_paths.contains(&path) {
            unique_paths.push(path);
        }
    }
    unique_paths
}

/// Returns a message for the user if any volume is a copy of another.
pub(crate) fn describe_copies(duplicates: &[Duplicate]) -> Option<String> {
    let copies: Vec<String> = duplicates
        .iter()
        .filter(|duplicate| !duplicate.is_same_storage)
        .map(ToString::to_string)
        .collect();
    if copies.is_empty() { None } else { Some(copies.join("; ")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::store::VerificationRecord;
    use crate::volume::{AgentKey, KeyName, Protector, ProtectorType};
    use holdfast_core::domain::{KeyVersion, ProtectorId};

    const ID: VolumeId = VolumeId::from_bytes([7; 16]);

    const KEY: ProtectorId = ProtectorId::from_bytes([8; 16]);

    fn volume(path: &str, state: VolumeState) -> Volume {
        Volume::bare(Path::new(path), Some(ID), state)
    }

    /// Returns the path that is kept and the duplicate, for two volumes with one id. The disk at
    /// `/dev/vdb` was managed before and had the key.
    fn deduplicate(volumes: [Volume; 2]) -> (PathBuf, Duplicate) {
        let mut discovered = Vec::from(volumes);
        let file_of = |path: &Path| path.ends_with("loop0").then(|| "/srv/disk.img".into());
        let fingerprint = String::new();
        let verified_at_ms = 0;
        let verification =
            VerificationRecord { protector: KEY, version: 1, fingerprint, verified_at_ms };
        let mut record = VolumeRecord::new(ID, Path::new("/dev/vdb"));
        record.verification = Some(verification);

        let mut duplicates = remove_duplicates(&mut discovered, |_| Some(&record), file_of);
        assert_eq!((discovered.len(), duplicates.len()), (1, 1));
        (discovered.remove(0).path, duplicates.remove(0))
    }

    #[test]
    fn exposed_key_of_a_copy_exposes_the_original() {
        let mut discovered = vec![
            volume("/dev/vda", VolumeState::Protected),
            volume("/dev/vdb", VolumeState::Locked),
        ];
        discovered[1].add_finding(Finding::exposed(Some(3), "a key is exposed".to_owned()));

        remove_duplicates(&mut discovered, |_| None, |_| None);

        let text = "on its copy /dev/vdb, a key is exposed".to_owned();
        assert_eq!(discovered[0].findings, [Finding::exposed(None, text)]);
    }

    #[test]
    fn installers_passphrase_on_a_copy_exposes_an_original_that_no_longer_has_it() {
        use FindingKind::{ExposedKey, InstallerPassphrase};

        for (original_has_it, expected) in [(true, InstallerPassphrase), (false, ExposedKey)] {
            let mut original = volume("/dev/vda", VolumeState::Protected);
            let mut copy = volume("/dev/vdb", VolumeState::Locked);
            let finding = Finding::new(InstallerPassphrase, Some(0), String::new());
            original.findings.extend(original_has_it.then(|| finding.clone()));
            copy.add_finding(finding);

            let mut discovered = vec![original, copy];
            remove_duplicates(&mut discovered, |_| None, |_| None);
            let kinds: Vec<_> = discovered[0].findings.iter().map(|finding| finding.kind).collect();
            assert_eq!(kinds, [expected]);
        }
    }

    #[test]
    fn disk_in_use_is_managed_and_its_copy_is_left_alone() {
        use VolumeState::{Locked, Protected};
        for (volumes, kept, copy) in [
            ([volume("/dev/vda", Locked), volume("/dev/vdb", Locked)], "/dev/vdb", "/dev/vda"),
            ([volume("/dev/vdb", Locked), volume("/dev/vdc", Protected)], "/dev/vdc", "/dev/vdb"),
            (
                [volume("/dev/vdc", Protected), volume("/dev/vdb", Protected)],
                "/dev/vdb",
                "/dev/vdc",
            ),
        ] {
            let (path, duplicate) = deduplicate(volumes);
            assert_eq!((path.as_path(), duplicate.path.as_path()), (kept.as_ref(), copy.as_ref()));

            let paths = without_duplicates(
                vec![copy.into(), kept.into()],
                std::slice::from_ref(&duplicate),
            );
            assert_eq!(paths, [path]);
            assert!(
                describe_copies(&[duplicate]).unwrap().contains("another disk has the same id")
            );
        }
    }

    #[test]
    fn copy_at_the_originals_path_does_not_replace_the_original() {
        let [mut disk, copy] =
            ["/dev/vda", "/dev/vdb"].map(|path| volume(path, VolumeState::Locked));
        let name = KeyName { id: KEY, version: KeyVersion::new(1) };
        let own = Some(AgentKey { name, status: KeyStatus::Present });
        disk.protectors.push(Protector {
            kind: ProtectorType::RecoveryKey,
            own,
            slot: None,
            identity: None,
        });

        assert_eq!(deduplicate([copy, disk]).0, Path::new("/dev/vda"));
    }

    #[test]
    fn file_and_its_loop_device_are_one_volume_without_a_fault() {
        let volumes = [
            volume("/srv/disk.img", VolumeState::Locked),
            volume("/dev/loop0", VolumeState::Protected),
        ];

        let (path, duplicate) = deduplicate(volumes);

        assert_eq!(path, Path::new("/dev/loop0"));
        assert_eq!(
            without_duplicates(vec!["/srv/disk.img".into()], std::slice::from_ref(&duplicate)),
            [path]
        );
        assert_eq!(describe_copies(&[duplicate]), None);
    }
}
