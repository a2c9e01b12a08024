//! Several volumes with one id: a disk and its copy (a clone, a snapshot), or a file and the loop device that shows it.
//!
//! The servers know a volume by its id alone. Two that go by one would take away each other's keys without end, so that one of them is
//! looked after and reported, and nothing is done to the others.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use holdfast_core::domain::VolumeId;

use super::ledger::VolumeRecord;
use super::volume::{Standing, Volume, VolumeState};

/// A volume that another one has the id of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Duplicate {
    /// Its device or file.
    pub(super) path: PathBuf,
    /// The one that is looked after.
    pub(super) of: PathBuf,
    /// Whether both are the same bytes: a file, and the loop device that shows it.
    pub(super) is_same: bool,
}

impl fmt::Display for Duplicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, of) = (self.path.display(), self.of.display());
        write!(
            f,
            "another disk has the same id: {path} is a copy of {of} (a clone or snapshot) and stays as it is; detach it, or give it an id of its own"
        )
    }
}

/// Leaves one volume of each id in the list, and answers the others. It is the one in use; among several, the one with the key that was
/// proven last, and then the one that was where the last one was: names of disks change. `file_of` says which file a loop device shows.
pub(super) fn set_apart<'a>(
    found: &mut Vec<Volume>,
    record_of: impl Fn(VolumeId) -> Option<&'a VolumeRecord>,
    file_of: impl Fn(&Path) -> Option<PathBuf>,
) -> Vec<Duplicate> {
    let mut chosen = BTreeMap::new();
    for volume in found.iter() {
        let Some(id) = volume.id else { continue };
        // While cryptsetup encrypts a file, it has a loop device of its own for that.
        let in_use = volume.state == VolumeState::Protected || !volume.mount_points.is_empty();
        let record = record_of(id);
        let proof = record.and_then(|record| record.proof.as_ref());
        let has_key =
            proof.is_some_and(|proof| volume.standing(proof.protector) == Some(Standing::Present));
        let rank = (in_use, has_key, record.is_some_and(|record| record.path == volume.path));
        let (best, path) = chosen.entry(id).or_insert_with(|| (rank, volume.path.clone()));
        if rank > *best {
            (*best, *path) = (rank, volume.path.clone());
        }
    }
    let bytes_of = |path: &Path| file_of(path).unwrap_or_else(|| path.to_owned());
    let mut duplicates = Vec::new();
    found.retain(|volume| {
        let of = volume.id.and_then(|id| chosen.get(&id)).map(|(_, path)| path);
        let Some(of) = of.filter(|of| **of != volume.path) else { return true };
        let (path, is_same) = (volume.path.clone(), bytes_of(&volume.path) == bytes_of(of));
        duplicates.push(Duplicate { path, of: of.clone(), is_same });
        false
    });
    duplicates
}

/// The paths of the volumes that are to be looked after, without copies.
pub(super) fn without(paths: Vec<PathBuf>, duplicates: &[Duplicate]) -> Vec<PathBuf> {
    let mut kept = Vec::with_capacity(paths.len());
    for path in paths {
        let path = match duplicates.iter().find(|duplicate| duplicate.path == path) {
            Some(duplicate) if duplicate.is_same => duplicate.of.clone(),
            Some(_) => continue,
            None => path,
        };
        if !kept.contains(&path) {
            kept.push(path);
        }
    }
    kept
}

/// What a person is to know of copies, if there are any.
pub(super) fn fault(duplicates: &[Duplicate]) -> Option<String> {
    let copies = duplicates.iter().filter(|duplicate| !duplicate.is_same);
    let copies: Vec<String> = copies.map(ToString::to_string).collect();
    (!copies.is_empty()).then(|| copies.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::ProofRecord;
    use crate::volume::{KeyName, Protector, ProtectorType};
    use holdfast_core::domain::{KeyVersion, ProtectorId};

    const ID: VolumeId = VolumeId::from_bytes([7; 16]);

    const KEY: ProtectorId = ProtectorId::from_bytes([8; 16]);

    fn volume((path, state): (&str, VolumeState)) -> Volume {
        Volume::bare(Path::new(path), Some(ID), state)
    }

    /// What stays of these volumes with one id, and what is set apart. The disk at `/dev/vdb` was looked after before, and had the key.
    fn apart(volumes: [Volume; 2]) -> (PathBuf, Duplicate) {
        let mut found = Vec::from(volumes);
        let file_of = |path: &Path| path.ends_with("loop0").then(|| "/srv/disk.img".into());
        let (fingerprint, proven_at_ms) = (String::new(), 0);
        let proof = ProofRecord { protector: KEY, version: 1, fingerprint, proven_at_ms };
        let mut record = VolumeRecord::new(ID, Path::new("/dev/vdb"));
        record.proof = Some(proof);
        let mut apart = set_apart(&mut found, |_| Some(&record), file_of);
        assert_eq!((found.len(), apart.len()), (1, 1));
        (found.remove(0).path, apart.remove(0))
    }

    #[test]
    fn of_a_disk_and_its_copy_the_one_in_use_is_looked_after_and_the_other_left_alone() {
        use VolumeState::{Locked, Protected};
        for (volumes, kept, copy) in [
            ([("/dev/vda", Locked), ("/dev/vdb", Locked)], "/dev/vdb", "/dev/vda"),
            ([("/dev/vdb", Locked), ("/dev/vdc", Protected)], "/dev/vdc", "/dev/vdb"),
            ([("/dev/vdc", Protected), ("/dev/vdb", Protected)], "/dev/vdb", "/dev/vdc"),
        ] {
            let (path, duplicate) = apart(volumes.map(volume));
            assert_eq!((path.as_path(), duplicate.path.as_path()), (kept.as_ref(), copy.as_ref()));
            let paths = without(vec![copy.into(), kept.into()], std::slice::from_ref(&duplicate));
            assert_eq!(paths, [path]);
            assert!(fault(&[duplicate]).unwrap().contains("another disk has the same id"));
        }
    }

    #[test]
    fn a_copy_that_has_the_name_of_its_disk_now_does_not_take_its_place() {
        let [mut disk, copy] =
            ["/dev/vda", "/dev/vdb"].map(|path| volume((path, VolumeState::Locked)));
        let name = KeyName { id: KEY, version: KeyVersion::new(1) };
        let own = Some((name, Standing::Present));
        disk.protectors.push(Protector { kind: ProtectorType::RecoveryKey, own, slot: None });
        assert_eq!(apart([copy, disk]).0, Path::new("/dev/vda"));
    }

    #[test]
    fn a_file_and_its_loop_device_are_one_volume_and_no_fault() {
        let volumes =
            [("/srv/disk.img", VolumeState::Locked), ("/dev/loop0", VolumeState::Protected)];
        let (path, duplicate) = apart(volumes.map(volume));
        assert_eq!(path, Path::new("/dev/loop0"));
        assert_eq!(without(vec!["/srv/disk.img".into()], std::slice::from_ref(&duplicate)), [path]);
        assert_eq!(fault(&[duplicate]), None);
    }
}
