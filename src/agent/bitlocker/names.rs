//! What Windows calls a volume: by its drive letter, which another one may have after the next start, or by its GUID, which stays its own.

use std::path::{Path, PathBuf};

use holdfast_core::domain::VolumeId;

use crate::volume::Volume;

/// A drive letter as Windows writes it (`C:` for `c:\`), or the GUID path of a volume; `None` for what names none.
pub fn volume_path(name: &Path) -> Option<PathBuf> {
    let text = name.to_str()?;
    match text.trim_end_matches('\\').as_bytes() {
        [letter, b':'] if letter.is_ascii_alphabetic() => {
            Some(format!("{}:", char::from(letter.to_ascii_uppercase())).into())
        }
        _ => guid(text).map(lasting_name),
    }
}

/// The name by which a volume is found whatever its drive letter.
pub fn lasting_name(id: VolumeId) -> PathBuf {
    format!(r"\\?\Volume{{{id}}}\").into()
}

/// The path of the volume that goes by this name, whichever of the two it is.
pub fn path_of(name: &Path, found: &[Volume]) -> Option<PathBuf> {
    let path = volume_path(name)?;
    let id = path.to_str().and_then(guid);
    let is_it = |volume: &&Volume| volume.path == path || id.is_some() && volume.id == id;
    found.iter().find(is_it).map(|volume| volume.path.clone())
}

/// The GUID in `\\?\Volume{GUID}\`.
pub(super) fn guid(path: &str) -> Option<VolumeId> {
    let (guid, rest) = path.strip_prefix(r"\\?\Volume{")?.split_once('}')?;
    if matches!(rest, "" | r"\") { guid.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::VolumeState;

    #[test]
    fn a_volume_has_the_name_that_windows_writes_however_it_was_typed() {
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
    fn a_volume_in_care_is_found_by_its_guid_when_another_one_has_its_letter() {
        let [ours, other] = [1, 2].map(|id| VolumeId::from_bytes([id; 16]));
        let name = lasting_name(ours);
        let found = [("D:", other), ("E:", ours)]
            .map(|(path, id)| Volume::bare(Path::new(path), Some(id), VolumeState::Protected));
        assert_eq!(path_of(&name, &found), Some("E:".into()));
        assert_eq!(path_of(Path::new(r"d:\"), &found), Some("D:".into()));
        assert_eq!(path_of(&name, &found[..1]), None);
    }
}
