//! What happens when the machine starts: what mounts a volume (`/etc/fstab`), and which systems the firmware starts (Secure Boot).

use std::path::{Path, PathBuf};

/// Where fstab(5) looks for what a line names by a tag.
const TAGS: [(&str, &str); 4] = [
    ("UUID=", "by-uuid"),
    ("LABEL=", "by-label"),
    ("PARTUUID=", "by-partuuid"),
    ("PARTLABEL=", "by-partlabel"),
];

/// The line of `/etc/fstab` by which a volume is mounted when the machine starts; `None` if there is none.
///
/// Once the volume is encrypted that line finds nothing to mount, and unless it says `nofail` the machine stops in the emergency shell.
pub(crate) fn mounted_at_start(volume: &Path) -> Option<String> {
    let table = std::fs::read_to_string("/etc/fstab").ok()?;
    line_of(&table, Path::new("/dev/disk"), volume)
}

/// The firmware's variable that says whether it starts signed systems alone (UEFI specification, "Globally Defined Variables").
const SECURE_BOOT: &str =
    "/sys/firmware/efi/efivars/SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c";

/// Whether Secure Boot is on. Without it PCR 7 is the same whatever is started, and the TPM2 opens a volume to any system.
pub(crate) fn has_secure_boot() -> bool {
    std::fs::read(SECURE_BOOT).is_ok_and(|variable| is_on(&variable))
}

/// The kernel puts four bytes of attributes before the value.
const fn is_on(variable: &[u8]) -> bool {
    matches!(variable, [_, _, _, _, 1])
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
#[allow(clippy::unwrap_used, reason = "a test that can't go on has failed")]
mod tests {
    use super::*;

    #[test]
    fn secure_boot_is_on_only_if_the_firmware_says_so() {
        assert!(is_on(&[6, 0, 0, 0, 1]));
        for other in [&[6, 0, 0, 0, 0][..], &[1], &[]] {
            assert!(!is_on(other));
        }
    }

    #[test]
    fn a_volume_is_found_in_the_table_of_the_start_by_whatever_it_is_named() {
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
            let found = line_of(&table, &links, &disk);
            assert_eq!(found, is_found.then(|| line.trim().to_owned()), "{line}");
        }
    }
}
