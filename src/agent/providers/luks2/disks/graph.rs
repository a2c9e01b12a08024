//! The block-device graph: each device, and the devices or the file beneath it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use super::kernel::KernelPaths;
use super::mounts::{Mount, Storage, read_mounts, read_other_namespaces};
use super::zfs::{Key, Pool, pool_of};

/// Size in bytes of the sectors in which sysfs counts, regardless of the device's own sector size.
const SECTOR_BYTES: u64 = 512;
/// Name prefixes of RAM disks, optical drives and floppy drives, which never hold a volume.
const DISKLESS_PREFIXES: [&str; 4] = ["ram", "zram", "sr", "fd"];
/// Name prefixes of the sysfs directories of external buses: USB, FireWire and Memory Stick.
const EXTERNAL_BUS_PREFIXES: [&str; 3] = ["usb", "fw", "memstick"];
/// Maximum length of a chain of ZFS datasets, each of which holds the key file of the previous one.
const MAX_KEY_CHAIN: usize = 8;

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
    /// True if the medium is removable, or if the device is attached through an external bus.
    removable: bool,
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
        let is_diskless = is_numbered(name, &DISKLESS_PREFIXES);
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
            removable: is_external(directory)?,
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

/// Returns true if a name consists of one of the prefixes and a number.
fn is_numbered(name: &str, prefixes: &[&str]) -> bool {
    let mut numbers = prefixes.iter().filter_map(|prefix| name.strip_prefix(prefix));
    numbers.any(|number| number.parse::<u32>().is_ok())
}

/// Returns true if a device's medium or transport is removable. The kernel's flag `removable` only
/// describes the medium, and is 0 for most USB disks and for SD cards.
fn is_external(directory: &Path) -> io::Result<bool> {
    let Some(directory) = absent_as_none(directory.canonicalize())? else { return Ok(false) };
    for parent in directory.ancestors().take_while(|parent| !parent.ends_with("devices")) {
        let name = parent.file_name().unwrap_or_default().to_string_lossy();
        // A PCI device behind a Thunderbolt or USB4 port has the value `removable`.
        if is_numbered(&name, &EXTERNAL_BUS_PREFIXES)
            || matches!(read(&parent.join("removable"))?.as_deref(), Some("1" | "removable"))
            || (name.starts_with("mmc") && read(&parent.join("type"))?.as_deref() == Some("SD"))
        {
            return Ok(true);
        }
    }

    Ok(false)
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
    /// The file systems that the system's mount table lacks: those of other mount namespaces, and
    /// unmounted ZFS datasets. No path leads into them.
    pub(super) hidden_mounts: Vec<Mount>,
    /// The names of the devices of each mounted btrfs or bcachefs file system.
    groups: Vec<Vec<String>>,
    /// The ZFS pools that have a mounted dataset, or the reason why one cannot be read.
    pools: BTreeMap<String, Result<Pool, String>>,
    dev: PathBuf,
}

impl Graph {
    /// Reads the graph. `random_keys` names the mappings that get a new random key at each boot.
    pub(super) fn read(kernel: &KernelPaths, random_keys: &[String]) -> io::Result<Self> {
        let block = kernel.sys.join("class/block");
        // Mounts come first, so that a disk that is plugged in meanwhile is among the devices.
        let mounts = read_mounts(&kernel.proc)?;
        let mut hidden_mounts = read_other_namespaces(&kernel.proc, &mounts)?;

        let mut devices = BTreeMap::new();
        for name in names(&block)? {
            let directory = block.join(&name);
            // Each path to an NVMe namespace is listed too, but is hidden and has no node.
            if read(&directory.join("hidden"))?.as_deref() != Some("1") {
                let device = Device::read(&directory, &name, random_keys)?;
                devices.insert(name, device);
            }
        }

        let mut pools = BTreeMap::new();
        for name in mounts.iter().chain(&hidden_mounts).filter_map(Mount::dataset).map(pool_of) {
            let read = || Pool::read(kernel, name).map_err(|error| error.to_string());
            pools.entry(name.to_owned()).or_insert_with(read);
        }

        let groups = read_groups(&kernel.sys)?;
        let dev = kernel.dev.clone();
        let mut graph = Self { devices, mounts, hidden_mounts: Vec::new(), groups, pools, dev };

        // A namespace keeps the mount of a disk that has been unplugged.
        hidden_mounts
            .retain(|mount| mount.dataset().is_some() || graph.devices_of(mount).is_some());
        graph.hidden_mounts = hidden_mounts;
        graph.add_unmounted_datasets();

        Ok(graph)
    }

    /// Adds the ZFS datasets that the mount tables lack: each volume (zvol) is linked to the
    /// devices beneath it, and each file system with unencrypted data becomes a hidden mount.
    fn add_unmounted_datasets(&mut self) {
        let mounts = self.mounts.iter().chain(&self.hidden_mounts);
        let mounted: BTreeSet<&str> = mounts.filter_map(Mount::dataset).collect();
        let pool_at = |path| self.mount_of(Path::new(path)).and_then(Mount::dataset).map(pool_of);
        // The other datasets of a separate boot pool hold the kernels of earlier system states.
        let boot_pool = pool_at("/boot").filter(|pool| pool_at("/") != Some(*pool));

        let mut links = Vec::new();
        let mut unmounted = Vec::new();
        for (name, dataset) in self.pools.values().flatten().flat_map(|pool| &pool.datasets) {
            if dataset.is_volume {
                let device = self.device_at(&Path::new("/dev/zvol").join(name));
                let below = self.devices_of_dataset(name).unwrap_or_default();
                let below: Vec<String> = below.into_iter().map(str::to_owned).collect();
                links.extend(device.map(|device| (device.to_owned(), below)));
            } else if dataset.has_data
                && dataset.key == Key::None
                && !mounted.contains(name.as_str())
                && boot_pool != Some(pool_of(name))
            {
                unmounted.push(Mount::of_unmounted_dataset(name));
            }
        }

        self.hidden_mounts.extend(unmounted);
        for (name, below) in links {
            self.devices.entry(name).and_modify(|device| device.below = below);
        }
    }

    /// Returns the name of each device of a ZFS pool, with the name of its pool.
    pub(super) fn pool_members(&self) -> Vec<(&str, &str)> {
        let mut members = Vec::new();
        for (name, pool) in &self.pools {
            let paths = pool.iter().flat_map(|pool| &pool.devices);
            members.extend(paths.filter_map(|path| Some((self.device_at(path)?, name.as_str()))));
        }

        members
    }

    /// Returns the names of the devices that a thief needs to read a ZFS dataset, or the reason why
    /// they are unknown. With native encryption, they are the devices that hold its key file.
    pub(super) fn devices_of_dataset(&self, dataset: &str) -> Result<Vec<&str>, String> {
        let pool_name = pool_of(dataset);
        let unlocatable = || {
            format!(
                "ZFS pool {pool_name} has native encryption whose key the agent cannot locate or \
                 escrow: keep the key in a file on a LUKS2 volume (zfs change-key -o keylocation)"
            )
        };

        let mut name = dataset;
        for _ in 0..MAX_KEY_CHAIN {
            let unreadable =
                |reason: &str| format!("ZFS pool {} cannot be read: {reason}", pool_of(name));
            let pool = self.pools.get(pool_of(name)).ok_or_else(|| unreadable("it is missing"))?;
            let pool = pool.as_ref().map_err(|reason| unreadable(reason))?;
            let entry =
                pool.datasets.get(name).ok_or_else(|| unreadable("a dataset is missing"))?;

            let file = match &entry.key {
                Key::None => {
                    let devices = pool.devices.iter().map(|path| self.device_at(path));
                    let devices =
                        devices.collect::<Option<Vec<_>>>().filter(|devices| !devices.is_empty());
                    return devices.ok_or_else(|| unreadable("a device is missing, or is a file"));
                }
                Key::File(file) => file,
                Key::Elsewhere => break,
            };

            let mount = self.mount_of(file).filter(|mount| mount.storage() == Storage::Devices);
            match mount.and_then(Mount::dataset) {
                Some(holder) => name = holder,
                None => {
                    return mount.and_then(|mount| self.devices_of(mount)).ok_or_else(unlocatable);
                }
            }
        }

        Err(unlocatable())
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
        if let Some(dataset) = mount.dataset() {
            return self.devices_of_dataset(dataset).ok();
        }
        if ["btrfs", "bcachefs"].contains(&mount.file_system.as_str()) {
            // The table names one of the devices, or for bcachefs several with colons between them.
            let first = mount.source.to_str().and_then(|source| source.split(":/").next());
            let source = self.device_at(first.map_or(&mount.source, Path::new))?;
            let members =
                self.groups.iter().find(|group| group.iter().any(|name| name == source))?;
            return Some(members.iter().map(String::as_str).collect());
        }

        let first = self.find(|_, device| device.number == mount.number);
        let further = mount.further_devices().map(|path| self.device_at(path));
        std::iter::once(first).chain(further).collect()
    }

    /// Returns true if all devices of a file system are known, and are inside encrypted volumes.
    pub(super) fn is_encrypted(&self, mount: &Mount) -> bool {
        let is_encrypted = |device: &&str| {
            let backing = self.backing(device);
            !backing.is_exposed && !backing.volumes.is_empty()
        };

        // The devices of bcachefs are known, but it may have encryption of its own.
        (mount.storage() == Storage::Devices || mount.file_system == "bcachefs")
            && self.devices_of(mount).is_some_and(|devices| devices.iter().all(is_encrypted))
    }

    /// Returns the devices at the bottom of the stack that a device is built on.
    fn lowest<'a>(&'a self, top: &'a str) -> Vec<&'a Device> {
        let mut pending = vec![top];
        let mut visited = BTreeSet::new();
        let mut lowest = Vec::new();

        while let Some(name) = pending.pop() {
            if let Some(device) = self.devices.get(name).filter(|_| visited.insert(name)) {
                pending.extend(device.below.iter().map(String::as_str));
                lowest.extend(device.below.is_empty().then_some(device));
            }
        }

        lowest
    }

    /// Returns true if all disks beneath a device are removable.
    pub(super) fn is_removable(&self, name: &str) -> bool {
        let lowest = self.lowest(name);
        !lowest.is_empty() && lowest.iter().all(|device| device.removable)
    }

    /// Returns true if a device stores its data only in files or on devices that are judged
    /// themselves, as a loop device does.
    pub(super) fn is_in_files(&self, name: &str) -> bool {
        self.lowest(name).iter().all(|device| device.backing_path.is_some())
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

            // The data of a network block device is on another machine, or in the image file of a
            // program such as qemu-nbd.
            let is_disk = device.below.is_empty()
                && device.backing_path.is_none()
                && !is_numbered(name, &["nbd"]);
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

/// Reads the names of the devices of each mounted btrfs or bcachefs file system.
fn read_groups(sys: &Path) -> io::Result<Vec<Vec<String>>> {
    let btrfs = sys.join("fs/btrfs");
    let bcachefs = sys.join("fs/bcachefs");
    let mut groups = Vec::new();
    for uuid in names(&btrfs)? {
        groups.push(names(&btrfs.join(uuid).join("devices"))?);
    }

    for directory in names(&bcachefs)?.into_iter().map(|uuid| bcachefs.join(uuid)) {
        let mut members = Vec::new();
        for member in names(&directory)?.iter().filter(|name| is_numbered(name, &["dev-"])) {
            // An offline member has no link. Its empty name matches no device, and counts as
            // unencrypted.
            let device = absent_as_none(directory.join(member).join("block").read_link())?;
            let device = device.unwrap_or_default();
            members.push(device.file_name().unwrap_or_default().to_string_lossy().into_owned());
        }
        groups.push(members);
    }

    Ok(groups)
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
