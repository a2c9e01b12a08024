//! The machine's block devices, read from sysfs: how they are stacked, and where they are mounted.
//!
//! The kernel is read directly instead of through `lsblk`: this needs no program that may be
//! missing or hang, gives the same result in a container without udev, and can be faked with a
//! directory in tests.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

/// Size in bytes of the sectors in which sysfs counts, regardless of the device's own sector size.
const SECTOR_BYTES: u64 = 512;
/// Name prefixes of devices that never hold a volume.
const IGNORED_DEVICE_PREFIXES: [&str; 4] = ["ram", "zram", "sr", "fd"];

/// Prefix of the device-mapper UUIDs of the helper devices that cryptsetup inserts between a volume
/// and its unlocked mapping during an encryption.
const HELPER_UUID_PREFIX: &str = "CRYPT-SUBDEV-";
/// Maximum number of device layers that are searched for mounts. No real system has more.
const MAX_LAYERS: u8 = 8;

/// The locations of the kernel's virtual file systems.
#[derive(Debug, Clone)]
pub struct KernelPaths {
    /// The mount point of sysfs.
    pub sys: PathBuf,
    /// The mount point of procfs.
    pub proc: PathBuf,
    /// The directory of device nodes.
    pub dev: PathBuf,
}

impl Default for KernelPaths {
    fn default() -> Self {
        Self { sys: "/sys".into(), proc: "/proc".into(), dev: "/dev".into() }
    }
}

/// A block device or file that may hold a volume, with its size, mounts and current uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Disk {
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
    pub(super) removable: bool,
    pub(super) read_only: bool,
    pub(super) is_file: bool,
    /// Mount points of the device itself or of its unlocked mapping.
    pub(super) mounts: Vec<PathBuf>,
    /// Descriptions of what directly uses the disk: mounts, swap, and devices stacked on it.
    pub(super) users: Vec<String>,
    /// True if the volume is unlocked.
    pub(super) unlocked: bool,
    /// True if encryption helper devices exist between the volume and its unlocked mapping: an
    /// encryption is running, or was killed.
    pub(super) has_helper_devices: bool,
    /// True if the device only backs other devices (as a member of a RAID or volume group), which
    /// are listed themselves.
    pub(super) is_member: bool,
}

/// Lists all candidate volumes: devices that have a non-zero size, are not partitioned, and are not
/// the unlocked mapping of an encrypted volume.
pub(super) fn list(kernel: &KernelPaths) -> io::Result<Vec<Disk>> {
    let devices = kernel.sys.join("class/block");
    let mounts = Mounts::read(kernel)?;
    let mut disks = Vec::new();
    for name in names(&devices)? {
        let device = Device { directory: devices.join(&name), name };
        if device.may_be_a_volume()? {
            disks.push(device.disk(kernel, &devices, &mounts)?);
        }
    }
    Ok(disks)
}

/// Returns the description of the block device or file at `path`. Fails if it cannot hold a volume.
pub(super) fn look_up(kernel: &KernelPaths, path: &Path) -> io::Result<Disk> {
    let path = path.canonicalize()?;
    let about = path.metadata()?;
    let listed = list(kernel)?.into_iter().find(|disk| disk.path == path);
    match listed {
        Some(disk) => Ok(disk),
        None if about.is_file() => file(kernel, path, about.len()),
        None if about.file_type().is_block_device() => {
            let why = "is empty (a loop device without a file, a drive without a medium), divided into partitions, or the unlocked mapping of an encrypted volume";
            Err(io::Error::new(io::ErrorKind::InvalidInput, why))
        }
        None => {
            Err(io::Error::new(io::ErrorKind::InvalidInput, "is neither a block device nor a file"))
        }
    }
}

fn file(kernel: &KernelPaths, path: PathBuf, bytes: u64) -> io::Result<Disk> {
    let devices = kernel.sys.join("class/block");
    let mut users = Vec::new();
    for name in names(&devices)? {
        let backing = read(&devices.join(&name).join("loop/backing_file"))?;
        if backing.is_some_and(|backing| Path::new(&backing) == path) {
            users.push(name);
        }
    }
    let read_only = path.metadata()?.permissions().readonly();
    Ok(Disk {
        path,
        bytes,
        removable: false,
        read_only,
        is_file: true,
        mounts: Vec::new(),
        users,
        unlocked: false,
        has_helper_devices: false,
        is_member: false,
    })
}

struct Device {
    directory: PathBuf,
    name: String,
}

impl Device {
    fn may_be_a_volume(&self) -> io::Result<bool> {
        let of_none = IGNORED_DEVICE_PREFIXES.iter().any(|kind| {
            let rest = self.name.strip_prefix(kind);
            rest.is_some_and(|rest| rest.bytes().all(|byte| byte.is_ascii_digit()))
        });
        if of_none || self.bytes()? == 0 || self.crypt_uuid()?.is_some() {
            return Ok(false);
        }
        let parts = names(&self.directory)?;
        Ok(!parts.iter().any(|part| self.directory.join(part).join("partition").exists()))
    }

    fn bytes(&self) -> io::Result<u64> {
        let sectors = read(&self.directory.join("size"))?.and_then(|size| size.parse().ok());
        Ok(sectors.unwrap_or(0_u64).saturating_mul(SECTOR_BYTES))
    }

    /// Returns the device-mapper UUID if the device is a mapping of an encrypted volume.
    fn crypt_uuid(&self) -> io::Result<Option<String>> {
        let uuid = read(&self.directory.join("dm/uuid"))?;
        Ok(uuid.filter(|uuid| uuid.starts_with("CRYPT-")))
    }

    fn flag(&self, name: &str) -> io::Result<bool> {
        Ok(read(&self.directory.join(name))?.as_deref() == Some("1"))
    }

    fn disk(&self, kernel: &KernelPaths, devices: &Path, mounts: &Mounts) -> io::Result<Disk> {
        let own = mounts.of(&self.directory)?;
        let mut disk = Disk {
            path: kernel.dev.join(self.name.replace('!', "/")),
            bytes: self.bytes()?,
            // A partition is removable if its disk is, which is its parent directory in sysfs.
            removable: self.flag("removable")? || self.flag("../removable")?,
            read_only: self.flag("ro")?,
            is_file: false,
            users: own.iter().map(|mount| format!("mounted on {}", mount.display())).collect(),
            mounts: own,
            unlocked: false,
            has_helper_devices: false,
            is_member: false,
        };
        if mounts.swaps.contains(&disk.path) {
            disk.users.push("used for swap".to_owned());
        }
        for name in names(&self.directory.join("holders"))? {
            let holder = Device { directory: devices.join(&name), name };
            match holder.crypt_uuid()? {
                Some(uuid) => {
                    disk.unlocked = true;
                    disk.has_helper_devices |= uuid.starts_with(HELPER_UUID_PREFIX);
                    disk.mounts.extend(holder.mounts_above(devices, mounts, MAX_LAYERS)?);
                }
                None => {
                    disk.is_member = true;
                    disk.mounts.extend(mounts.of(&holder.directory)?);
                }
            }
            disk.users.push(format!("{} is built on it", holder.name));
        }
        disk.mounts.sort_unstable();
        disk.mounts.dedup();
        Ok(disk)
    }

    /// Returns the mount points of this device and of everything stacked on it, such as a volume
    /// group inside an encrypted volume or the layers of a running encryption.
    fn mounts_above(
        &self,
        devices: &Path,
        mounts: &Mounts,
        layers: u8,
    ) -> io::Result<Vec<PathBuf>> {
        let mut found = mounts.of(&self.directory)?;
        if let Some(layers) = layers.checked_sub(1) {
            for name in names(&self.directory.join("holders"))? {
                let holder = Device { directory: devices.join(&name), name };
                found.extend(holder.mounts_above(devices, mounts, layers)?);
            }
        }
        Ok(found)
    }
}

/// The mount table and the swap devices.
struct Mounts {
    /// Mount points by device number, as `major:minor`.
    by_device: BTreeMap<String, Vec<PathBuf>>,
    swaps: Vec<PathBuf>,
}

impl Mounts {
    fn read(kernel: &KernelPaths) -> io::Result<Self> {
        let mut by_device: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
        let mounts = std::fs::read(kernel.proc.join("self/mountinfo"))?;
        for line in mounts.split(|byte| *byte == b'\n') {
            let mut fields = line.split(|byte| *byte == b' ');
            if let (Some(device), Some(point)) = (fields.nth(2), fields.nth(1)) {
                let device = String::from_utf8_lossy(device).into_owned();
                by_device.entry(device).or_default().push(unescape(point));
            }
        }
        let swaps = read(&kernel.proc.join("swaps"))?.unwrap_or_default();
        let swaps = swaps.lines().skip(1).filter_map(|line| line.split_whitespace().next());
        Ok(Self { by_device, swaps: swaps.map(|path| unescape(path.as_bytes())).collect() })
    }

    fn of(&self, device: &Path) -> io::Result<Vec<PathBuf>> {
        let number = read(&device.join("dev"))?.unwrap_or_default();
        Ok(self.by_device.get(&number).cloned().unwrap_or_default())
    }
}

/// Decodes a path in which the kernel has escaped spaces and similar characters as three octal
/// digits.
fn unescape(text: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((first, behind)) = rest.split_first() {
        let octal = (*first == b'\\').then(|| behind.get(..3)).flatten();
        let octal = octal.and_then(|digits| std::str::from_utf8(digits).ok());
        match octal.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => {
                path.push(byte);
                rest = behind.get(3..).unwrap_or_default();
            }
            None => {
                path.push(*first);
                rest = behind;
            }
        }
    }
    PathBuf::from(OsString::from_vec(path))
}

/// Returns the sorted names in a directory; empty if the directory does not exist (any more).
fn names(directory: &Path) -> io::Result<Vec<String>> {
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut names = Vec::new();
    for entry in entries {
        names.extend(entry?.file_name().into_string().ok());
    }
    names.sort_unstable();
    Ok(names)
}

/// Reads one sysfs value without its line ending; `None` if it does not exist (any more).
fn read(path: &Path) -> io::Result<Option<String>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).trim_end().to_owned())),
        // `is_gone` covers a device that was removed between two reads.
        Err(error) if error.kind() == io::ErrorKind::NotFound || is_gone(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

fn is_gone(error: &io::Error) -> bool {
    let codes = [rustix::io::Errno::NODEV, rustix::io::Errno::NXIO, rustix::io::Errno::NOTDIR];
    codes.iter().any(|code| error.raw_os_error() == Some(code.raw_os_error()))
}

#[cfg(test)]
mod tests;
