//! Whether a file lies on a disk that is encrypted, all the way down.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::disks::Kernel;

/// Most devices below one another that are followed.
const DEPTH: u8 = 16;

/// Whether whoever takes the disks out of the machine finds this file, or the nearest directory above that is there, encrypted.
/// What can't be found out counts as not encrypted.
pub(crate) fn lies_encrypted(kernel: &Kernel, path: &Path) -> io::Result<bool> {
    let Some(there) = path.ancestors().find(|path| path.exists()) else { return Ok(false) };
    let device = there.metadata()?.dev();
    let number = (rustix::fs::major(device), rustix::fs::minor(device));
    // A file system over several devices (btrfs) has a number of its own, and says in the list of mounts what it lies on.
    let number = if number.0 == 0 {
        let source = mount_source(kernel, &format!("0:{}", number.1))?;
        let Some(Ok(source)) = source.map(|source| source.metadata()) else { return Ok(false) };
        (rustix::fs::major(source.rdev()), rustix::fs::minor(source.rdev()))
    } else {
        number
    };
    let device = kernel.sys.join(format!("dev/block/{}:{}", number.0, number.1));
    is_encrypted(&device, DEPTH)
}

fn is_encrypted(device: &Path, depth: u8) -> io::Result<bool> {
    // What is no device of device-mapper's has no such file.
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

/// What the file system of this number lies on, by the kernel's list of mounts.
fn mount_source(kernel: &Kernel, device: &str) -> io::Result<Option<PathBuf>> {
    let mounts = std::fs::read_to_string(kernel.proc.join("self/mountinfo"))?;
    Ok(mounts.lines().find_map(|line| {
        let mut fields = line.split(' ');
        fields.nth(2).filter(|of| *of == device)?;
        // After a lonely dash: the type, and what it lies on.
        fields.skip_while(|field| *field != "-").nth(2).map(PathBuf::from)
    }))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use holdfast_core::fs::{FileSystem as _, StdFs};

    use super::*;

    /// A device as sysfs has it, with what it lies on.
    fn device(at: PathBuf, uuid: &str, below: &[(&str, &str)]) -> PathBuf {
        std::fs::create_dir_all(at.join("dm")).unwrap();
        StdFs.write_atomically(&at.join("dm/uuid"), format!("{uuid}\n").as_bytes()).unwrap();
        for (name, uuid) in below {
            device(at.join("slaves").join(name), uuid, &[]);
        }
        at
    }

    #[test]
    fn a_disk_is_encrypted_if_everything_that_it_lies_on_is() {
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
            assert_eq!(is_encrypted(&device, DEPTH).unwrap(), encrypted, "{number}");
        }
        assert!(!is_encrypted(&dir.path().join("gone"), DEPTH).unwrap());
    }
}
