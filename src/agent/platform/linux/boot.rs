//! Boot configuration: which volumes are mounted at boot (`/etc/fstab`), and whether Secure Boot is
//! enabled.

use std::path::Path;

use crate::providers::luks2::device_names::{UDEV_LINKS, device_path};

/// Returns the `/etc/fstab` line that mounts the volume at boot; `None` if there is none.
///
/// Once the volume is encrypted, that line finds nothing to mount, and unless it has `nofail` the
/// boot stops in the emergency shell.
pub(crate) fn boot_mount_entry(volume: &Path) -> Option<String> {
    let table = std::fs::read_to_string("/etc/fstab").ok()?;
    find_fstab_line(&table, Path::new(UDEV_LINKS), volume)
}

/// Returns true if Secure Boot is enabled. Without it, PCR 7 is the same whatever is booted, and
/// the TPM2 unlocks a volume for any system.
pub(crate) fn has_secure_boot() -> bool {
    crate::providers::luks2::has_secure_boot(Path::new("/sys"))
}

fn find_fstab_line(table: &str, links: &Path, volume: &Path) -> Option<String> {
    table
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with('#'))
        .find(|line| mounts_volume(line, links, volume))
        .map(str::to_owned)
}

/// Returns true if the source of an fstab line resolves to `volume`.
fn mounts_volume(line: &str, links: &Path, volume: &Path) -> bool {
    let source = line.split_whitespace().next().unwrap_or_default();
    device_path(source, links).canonicalize().is_ok_and(|device| device == volume)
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
            let entry = find_fstab_line(&table, &links, &disk);
            assert_eq!(entry, is_found.then(|| line.trim().to_owned()), "{line}");
        }
    }
}
