//! Windows volume names: the drive letter, which another volume may have after a reboot, and the
//! volume GUID, which is persistent.

use std::path::{Path, PathBuf};

use holdfast_core::domain::VolumeId;

use crate::volume::Volume;

/// Normalises a drive letter (`c:\` becomes `C:`) or a volume GUID path. Returns `None` if `name`
/// is neither.
pub fn volume_path(name: &Path) -> Option<PathBuf> {
    let text = name.to_str()?;
    match text.trim_end_matches('\\').as_bytes() {
        [letter, b':'] if letter.is_ascii_alphabetic() => {
            Some(format!("{}:", char::from(letter.to_ascii_uppercase())).into())
        }
        _ => parse_guid(text).map(persistent_name),
    }
}

/// Returns the volume GUID path, which identifies a volume regardless of its drive letter.
pub fn persistent_name(id: VolumeId) -> PathBuf {
    format!(r"\\?\Volume{{{id}}}\").into()
}

/// Returns the path of the volume that has this drive letter or GUID path.
pub fn path_of(name: &Path, volumes: &[Volume]) -> Option<PathBuf> {
    let path = volume_path(name)?;
    let id = path.to_str().and_then(parse_guid);
    volumes
        .iter()
        .find(|volume| volume.path == path || (id.is_some() && volume.id == id))
        .map(|volume| volume.path.clone())
}

/// Parses the GUID in `\\?\Volume{GUID}\`.
pub(super) fn parse_guid(path: &str) -> Option<VolumeId> {
    let (guid, rest) = path.strip_prefix(r"\\?\Volume{")?.split_once('}')?;
    if matches!(rest, "" | r"\") { guid.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::VolumeState;

    #[test]
    fn volume_names_are_normalised() {
        for (typed, name) in [
            ("c:", Some("C:")),
            (r"D:\", Some("D:")),
            (r"D:\data", None),
            ("data", None),
            (r"\\?\Volume{d2a1cdb0-0000-0000-0000-000000000001}\data", None),
        ] {
            assert_eq!(volume_path(Path::new(typed)), name.map(PathBuf::from), "{typed}");
        }
    }

    #[test]
    fn managed_volume_is_found_by_guid_after_its_drive_letter_changes() {
        let [ours, other] = [1, 2].map(|id| VolumeId::from_bytes([id; 16]));
        let name = persistent_name(ours);
        let volumes = [("D:", other), ("E:", ours)]
            .map(|(path, id)| Volume::bare(Path::new(path), Some(id), VolumeState::Protected));

        assert_eq!(path_of(&name, &volumes), Some("E:".into()));
        assert_eq!(path_of(Path::new(r"d:\"), &volumes), Some("D:".into()));
        assert_eq!(path_of(&name, &volumes[..1]), None);
    }
}
