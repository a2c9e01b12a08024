//! Determines whether a file is encrypted at rest, through all underlying block devices.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::disks::KernelPaths;

/// Maximum depth of stacked block devices that is searched for an encryption layer.
const MAX_DEPTH: u8 = 16;

/// Returns true if this file, or its nearest existing parent directory, is encrypted against an
/// attacker who removes the disks. Returns false if that cannot be determined.
pub(crate) fn is_encrypted_at_rest(kernel: &KernelPaths, path: &Path) -> io::Result<bool> {
    let Some(there) = path.ancestors().find(|path| path.exists()) else { return Ok(false) };
    let device = there.metadata()?.dev();
    let number = (rustix::fs::major(device), rustix::fs::minor(device));
    // A multi-device file system (btrfs) has an anonymous device number; the mount table names its
    // underlying device.
    let number = if number.0 == 0 {
        let source = mount_source(kernel, &format!("0:{}", number.1))?;
        let Some(Ok(source)) = source.map(|source| source.metadata()) else { return Ok(false) };
        (rustix::fs::major(source.rdev()), rustix::fs::minor(source.rdev()))
    } else {
        number
    };
    let device = kernel.sys.join(format!("dev/block/{}:{}", number.0, number.1));
    is_encrypted(&device, MAX_DEPTH)
}

fn is_encrypted(device: &Path, depth: u8) -> io::Result<bool> {
    // Only device-mapper devices have this file.
    if std::fs::read(device.join("dm/uuid")).is_ok_and(|uuid| uuid.starts_with(b"CRYPT-")) {
        return Ok(true);
    }
    let (Some(depth), Ok(below)) = (depth.checked_sub(1), std::fs::read_dir(device.join("slaves")))
    else {
        return Ok(false);
    };
    let mut all = false;
    for slave in below {
        if !is_encrypted(&slave?.path(), depth)? {
            return Ok(false);
        }
        all = true;
    }
    Ok(all)
}

/// Returns the source device of the file system with this device number, from the kernel's mount
/// table.
fn mount_source(kernel: &KernelPaths, device: &str) -> io::Result<Option<PathBuf>> {
    let mounts = std::fs::read_to_string(kernel.proc.join("self/mountinfo"))?;
    Ok(mounts.lines().find_map(|line| {
        let mut fields = line.split(' ');
        fields.nth(2).filter(|of| *of == device)?;
        // The `-` separator is followed by the file system type and the mount source.
        fields.skip_while(|field| *field != "-").nth(2).map(PathBuf::from)
    }))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use holdfast_core::fs::{FileSystem as _, StdFs};

    use super::*;

    /// Creates a device in the sysfs layout, with its underlying devices.
    fn device(at: PathBuf, uuid: &str, below: &[(&str, &str)]) -> PathBuf {
        std::fs::create_dir_all(at.join("dm")).unwrap();
        StdFs.write_atomically(&at.join("dm/uuid"), format!("{uuid}\n").as_bytes()).unwrap();
        for (name, uuid) in below {
            device(at.join("slaves").join(name), uuid, &[]);
        }
        at
    }

    #[test]
    fn disk_is_encrypted_if_all_underlying_devices_are() {
        let dir = tempfile::tempdir().unwrap();
        let (luks, plain) = ("CRYPT-LUKS2-1854c11f-root", "part1-mpath");
        for (number, (uuid, below, encrypted)) in [
            (luks, &[][..], true),
            (plain, &[], false),
            ("LVM-root", &[("dm-0", luks)], true),
            ("LVM-root", &[("dm-0", luks), ("dm-1", luks)], true),
            ("LVM-root", &[("dm-0", luks), ("sda1", plain)], false),
        ]
        .into_iter()
        .enumerate()
        {
            let device = device(dir.path().join(number.to_string()), uuid, below);
            assert_eq!(is_encrypted(&device, MAX_DEPTH).unwrap(), encrypted, "{number}");
        }
        assert!(!is_encrypted(&dir.path().join("gone"), MAX_DEPTH).unwrap());
    }
}
