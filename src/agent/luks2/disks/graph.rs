//! The block-device graph: each device, and the devices or the file beneath it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use super::mounts::{Mount, Storage, read_mounts};

/// Size in bytes of the sectors in which sysfs counts, regardless of the device's own sector size.
const SECTOR_BYTES: u64 = 512;
/// Name prefixes of RAM disks, optical drives and floppy drives, which never hold a volume.
const DISKLESS_PREFIXES: [&str; 4] = ["ram", "zram", "sr", "fd"];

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

/// What a block device does with the data that is written to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layer {
    /// It stores the data or passes it on unchanged: a disk, a partition, a logical volume, a RAID
    /// or a loop device.
    Transparent,
    /// It is the unlocked mapping of an encrypted volume.
    Encryption,
    /// cryptsetup inserts it between a volume and its unlocked mapping during an encryption.
    Helper,
    /// It adds checksums (dm-integrity), and does not encrypt.
    Integrity,
    /// It leaves nothing that a thief could read: memory, a read-only medium, or a mapping whose
    /// random key is lost at shutdown.
    Ephemeral,
}

/// A block device as sysfs describes it.
#[derive(Debug)]
pub(super) struct Device {
    pub(super) layer: Layer,
    pub(super) bytes: u64,
    pub(super) removable: bool,
    pub(super) read_only: bool,
    pub(super) is_partitioned: bool,
    /// The names of the devices that are built on this one, except its partitions.
    pub(super) holders: Vec<String>,
    /// The path of the file or device behind a loop device, or to which zram writes back.
    pub(super) backing_path: Option<PathBuf>,
    /// The names of the devices that this one is built on. For a partition, that is its disk.
    below: Vec<String>,
    number: String,
    mapper_name: Option<String>,
}

impl Device {
    fn read(directory: &Path, name: &str, random_keys: &[String]) -> io::Result<Self> {
        let value = |file: &str| read(&directory.join(file));
        let flag = |file: &str| value(file).map(|text| text.as_deref() == Some("1"));
        let mapper_name = value("dm/name")?;
        let writeback = value("backing_dev")?.filter(|path| path != "none");
        let backing_path = value("loop/backing_file")?.or(writeback).map(PathBuf::from);
        let is_diskless = DISKLESS_PREFIXES.iter().any(|prefix| {
            let rest = name.strip_prefix(prefix);
            rest.is_some_and(|rest| rest.bytes().all(|byte| byte.is_ascii_digit()))
        });
        let has_random_key = mapper_name.as_ref().is_some_and(|name| random_keys.contains(name));
        // cryptsetup's library gives each mapping a UUID of the form CRYPT-TYPE-NAME.
        let uuid = value("dm/uuid")?.unwrap_or_default();
        let layer = match uuid.strip_prefix("CRYPT-").and_then(|rest| rest.split('-').next()) {
            Some("SUBDEV") => Layer::Helper,
            Some("INTEGRITY") => Layer::Integrity,
            Some("VERITY") => Layer::Ephemeral,
            Some("PLAIN") if has_random_key => Layer::Ephemeral,
            Some(_) => Layer::Encryption,
            None if is_diskless && backing_path.is_none() => Layer::Ephemeral,
            None => Layer::Transparent,
        };
        let mut below = names(&directory.join("slaves"))?;
        // The disk of a partition is its parent directory in sysfs.
        if value("partition")?.is_some()
            && let Some(target) = absent_as_none(directory.read_link())?
        {
            let disk = target.parent().and_then(Path::file_name);
            below.extend(disk.map(|name| name.to_string_lossy().into_owned()));
        }
        let sectors = value("size")?.and_then(|size| size.parse().ok()).unwrap_or(0_u64);
        let mut parts = names(directory)?.into_iter().filter(|part| part.starts_with(name));
        Ok(Self {
            layer,
            bytes: sectors.saturating_mul(SECTOR_BYTES),
            removable: flag("removable")? || flag("../removable")?,
            read_only: flag("ro")?,
            is_partitioned: parts.any(|part| directory.join(part).join("partition").exists()),
            holders: names(&directory.join("holders"))?,
            backing_path,
            below,
            number: value("dev")?.unwrap_or_default(),
            mapper_name,
        })
    }
}

/// Where the data that is written to a device ends up.
#[derive(Debug, Default)]
pub(super) struct Backing<'a> {
    /// The names of the encrypted volumes that the data passes through.
    pub(super) volumes: BTreeSet<&'a str>,
    /// True if some of the data can reach a disk without passing through an encrypted volume.
    pub(super) is_exposed: bool,
}

/// The position of a device relative to encryption, on the way down from a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Position {
    Plaintext,
    /// The device is directly beneath an unlocked mapping, or separated from it only by helpers.
    BeneathMapping,
    Ciphertext,
}

/// The machine's block devices and mounts at one moment.
pub(super) struct Graph {
    /// The block devices by their names in sysfs.
    pub(super) devices: BTreeMap<String, Device>,
    pub(super) mounts: Vec<Mount>,
    /// The names of the devices of each mounted btrfs file system.
    btrfs: Vec<Vec<String>>,
    dev: PathBuf,
}

impl Graph {
    /// Reads the graph. `random_keys` names the mappings that get a new random key at each boot.
    pub(super) fn read(kernel: &KernelPaths, random_keys: &[String]) -> io::Result<Self> {
        let (block, btrfs) = (kernel.sys.join("class/block"), kernel.sys.join("fs/btrfs"));
        // Mounts come first, so that a disk that is plugged in meanwhile is among the devices.
        let mounts = read_mounts(&kernel.proc)?;
        let mut devices = BTreeMap::new();
        for name in names(&block)? {
            let device = Device::read(&block.join(&name), &name, random_keys)?;
            devices.insert(name, device);
        }
        let members = |uuid: String| names(&btrfs.join(uuid).join("devices"));
        let btrfs = names(&btrfs)?.into_iter().map(members).collect::<io::Result<_>>()?;
        Ok(Self { devices, mounts, btrfs, dev: kernel.dev.clone() })
    }

    /// Returns the path of a device's node.
    pub(super) fn path_of(&self, name: &str) -> PathBuf {
        self.dev.join(name.replace('!', "/"))
    }

    /// Returns the name of the device that a path in `/dev` refers to.
    pub(super) fn device_at(&self, path: &Path) -> Option<&str> {
        let relative = path.strip_prefix("/dev").ok()?;
        let mapper_name = relative.strip_prefix("mapper").ok().and_then(Path::to_str);
        let node = self.dev.join(relative);
        let node = node.canonicalize().unwrap_or(node);
        self.find(|name, device| {
            self.path_of(name) == node
                || (mapper_name.is_some() && device.mapper_name.as_deref() == mapper_name)
        })
    }

    fn find(&self, matches: impl Fn(&str, &Device) -> bool) -> Option<&str> {
        let mut devices = self.devices.iter();
        devices.find(|(name, device)| matches(name, device)).map(|(name, _)| name.as_str())
    }

    /// Returns the names of the devices that a file system is mounted from; `None` if it has none,
    /// or if they cannot all be found.
    pub(super) fn devices_of(&self, mount: &Mount) -> Option<Vec<&str>> {
        if mount.file_system == "btrfs" {
            // The table names one of the devices, and its device number belongs to none of them.
            let source = self.device_at(&mount.source)?;
            let members = self.btrfs.iter().find(|all| all.iter().any(|name| name == source))?;
            return Some(members.iter().map(String::as_str).collect());
        }
        let first = self.find(|_, device| device.number == mount.number);
        [first]
            .into_iter()
            .chain(mount.further_devices().map(|path| self.device_at(path)))
            .collect()
    }

    /// Returns the mount that holds the file at an absolute path without symbolic links.
    pub(super) fn mount_of(&self, file: &Path) -> Option<&Mount> {
        let above = self.mounts.iter().filter(|mount| file.starts_with(&mount.point));
        // Of several mounts on one directory, the last one is visible.
        above.max_by_key(|mount| mount.point.components().count())
    }

    /// Follows a device down to the physical disks.
    pub(super) fn backing<'a>(&'a self, top: &'a str) -> Backing<'a> {
        let mut backing = Backing::default();
        let mut pending = vec![(top, Position::Plaintext)];
        // A loop device can be mounted over the directory of its own file, which forms a cycle.
        let mut visited = BTreeSet::new();
        while let Some((name, position)) = pending.pop() {
            if !visited.insert((name, position)) {
                continue;
            }
            let Some(device) = self.devices.get(name) else {
                backing.is_exposed |= position == Position::Plaintext;
                continue;
            };
            let next = match (device.layer, position) {
                (Layer::Helper | Layer::Integrity, _) => position,
                (_, Position::BeneathMapping) => {
                    backing.volumes.insert(name);
                    pending.push((name, Position::Ciphertext));
                    continue;
                }
                (Layer::Ephemeral, _) => continue,
                (Layer::Encryption, _) => Position::BeneathMapping,
                (Layer::Transparent, _) => position,
            };
            let is_disk = device.below.is_empty() && device.backing_path.is_none();
            backing.is_exposed |= is_disk && position == Position::Plaintext;
            pending.extend(self.beneath(device).into_iter().map(|name| (name, next)));
        }
        backing
    }

    /// Returns the names of the devices to which a device passes its data.
    fn beneath<'a>(&'a self, device: &'a Device) -> Vec<&'a str> {
        let Some(path) = &device.backing_path else {
            return device.below.iter().map(String::as_str).collect();
        };
        if let Some(name) = self.device_at(path) {
            return vec![name];
        }
        // A file system that the agent cannot follow is reported through its own mount.
        let mount = self.mount_of(path).filter(|mount| mount.storage() == Storage::Devices);
        mount.and_then(|mount| self.devices_of(mount)).unwrap_or_default()
    }

    /// Returns the names of the encrypted volumes that are unlocked.
    pub(super) fn unlocked_volumes(&self) -> BTreeSet<&str> {
        let mappings = self.devices.iter().filter(|(_, device)| device.layer == Layer::Encryption);
        mappings.flat_map(|(name, _)| self.backing(name).volumes).collect()
    }
}

/// Returns the sorted names in a directory; empty if the directory does not exist (any more).
fn names(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in absent_as_none(std::fs::read_dir(directory))?.into_iter().flatten() {
        names.extend(entry?.file_name().into_string().ok());
    }
    names.sort_unstable();
    Ok(names)
}

/// Reads one sysfs value without its line ending; `None` if it does not exist (any more).
fn read(path: &Path) -> io::Result<Option<String>> {
    let bytes = absent_as_none(std::fs::read(path))?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).trim_end().to_owned()))
}

/// Turns the errors for a missing file, or for a device that was just removed, into `None`.
fn absent_as_none<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    use rustix::io::Errno;
    match result.as_ref().map_err(Errno::from_io_error) {
        Err(Some(Errno::NOENT | Errno::NODEV | Errno::NXIO | Errno::NOTDIR)) => Ok(None),
        _ => result.map(Some),
    }
}
