//! Boot configuration: which volumes are mounted at boot (`/etc/fstab`), and whether Secure Boot is
//! enabled.

use std::path::{Path, PathBuf};

/// The tags of fstab(5), with the directories under `/dev/disk` that resolve them.
const TAGS: [(&str, &str); 4] = [
    ("UUID=", "by-uuid"),
    ("LABEL=", "by-label"),
    ("PARTUUID=", "by-partuuid"),
    ("PARTLABEL=", "by-partlabel"),
];

/// Returns the `/etc/fstab` line that mounts the volume at boot; `None` if there is none.
///
/// Once the volume is encrypted, that line finds nothing to mount, and unless it has `nofail` the
/// boot stops in the emergency shell.
pub(crate) fn boot_mount_entry(volume: &Path) -> Option<String> {
    let table = std::fs::read_to_string("/etc/fstab").ok()?;
    line_of(&table, Path::new("/dev/disk"), volume)
}

/// Returns true if Secure Boot is enabled. Without it, PCR 7 is the same whatever is booted, and
/// the TPM2 unlocks a volume for any system.
pub(crate) fn has_secure_boot() -> bool {
    crate::providers::luks2::has_secure_boot(Path::new("/sys"))
}

fn line_of(table: &str, links: &Path, volume: &Path) -> Option<String> {
    let is_for = |line: &&str| {
        let source = line.split_whitespace().next().unwrap_or_default();
        device(source, links).canonicalize().is_ok_and(|device| device == volume)
    };

    let lines = table.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    lines.into_iter().find(is_for).map(str::to_owned)
}

fn device(source: &str, links: &Path) -> PathBuf {
    let by_tag = TAGS.iter().find_map(|(tag, directory)| {
        let value = source.strip_prefix(tag)?.trim_matches('"');
        Some(links.join(directory).join(value))
    });
    by_tag.unwrap_or_else(|| PathBuf::from(source))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
mod tests {
    use super::*;

    #[test]
    fn volume_is_found_in_fstab_by_path_or_tag() {
        let dir = tempfile::tempdir().unwrap();
        let links = dir.path().canonicalize().unwrap();
        let disk = links.join("vdb1");
        std::fs::File::create(&disk).unwrap();
        std::fs::create_dir(links.join("by-uuid")).unwrap();
        std::os::unix::fs::symlink(&disk, links.join("by-uuid/5d1c")).unwrap();

        let by_name = format!("{} /srv/data ext4 defaults 0 2", disk.display());
        for (line, is_found) in [
            ("UUID=5d1c /srv/data ext4 defaults 0 2", true),
            ("  UUID=\"5d1c\"\t/srv/data ext4", true),
            (by_name.as_str(), true),
            ("#UUID=5d1c /srv/data ext4", false),
            ("UUID=5d1d /srv/data ext4", false),
            ("PARTUUID=5d1c /srv/data ext4", false),
        ] {
            let table = format!("# <file system> <mount point>\n\nproc /proc proc\n{line}\n");
            let entry = line_of(&table, &links, &disk);
            assert_eq!(entry, is_found.then(|| line.trim().to_owned()), "{line}");
        }
    }
}
