//! The mount table and the swap areas, and where each type of file system keeps its files.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};

use crate::providers::luks2::device_names::unescape;

/// File systems that store their files, unencrypted, on the block device that they are mounted
/// from.
const ON_DEVICE: &str = "btrfs exfat ext2 ext3 ext4 f2fs fuseblk hfsplus jfs msdos nilfs2 ntfs \
     ntfs3 reiserfs udf vfat xfs";
/// Read-only images of software, to which no user's data can be written.
const IMAGES: &str = "cramfs erofs iso9660 romfs squashfs";
/// File systems in memory, and interfaces of the kernel.
const IN_MEMORY: &str = "autofs binder binfmt_misc bpf cgroup cgroup2 configfs cpuset debugfs \
    devpts devtmpfs efivarfs functionfs fusectl hugetlbfs mqueue nfsd nsfs pidfs proc pstore ramfs \
    resctrl rootfs rpc_pipefs securityfs selinuxfs smackfs sysfs tmpfs tracefs xenfs";
/// File systems whose files are on another machine.
const REMOTE: &str = "9p afs ceph cifs fuse.glusterfs fuse.rclone fuse.s3fs fuse.sshfs \
    fuse.vmhgfs-fuse lustre nfs nfs4 smb3 vboxsf virtiofs";
/// File systems that present the files of other mounts, which are judged themselves.
const STACKED: &str = "ecryptfs fuse.bindfs fuse.fuse-overlayfs fuse.gvfsd-fuse fuse.lxcfs \
    fuse.mergerfs fuse.portal fuse.snapfuse fuse.veracrypt fuse.vmware-vmblock overlay";
/// Mount options that name a further block device of the file system.
const DEVICE_OPTIONS: [&str; 2] = ["logdev=", "rtdev="];

/// Size of the buffer for the mount table of another process, in bytes. The kernel formats only as
/// many lines as are read, and most tables are skipped after their first line.
const TABLE_BUFFER_BYTES: usize = 512;

/// The kind of content that has a signature on a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::providers::luks2) enum Signature {
    /// An unencrypted file system or swap area.
    Plaintext,
    /// A read-only image of software, or its checksums.
    Image,
    /// Content that may be encrypted inside.
    Other,
}

impl Signature {
    /// Classifies a type as `blkid` names it.
    pub(in crate::providers::luks2) fn of(name: &str) -> Self {
        if contains(ON_DEVICE, name) || ["swap", "swsuspend"].contains(&name) {
            Self::Plaintext
        } else if contains(IMAGES, name) || name == "DM_verity_hash" {
            Self::Image
        } else {
            Self::Other
        }
    }
}

fn contains(list: &str, name: &str) -> bool {
    list.split_whitespace().any(|listed| listed == name)
}

/// Returns the name that takes the place of the mount point for data that is not mounted.
pub(in crate::providers::luks2) fn unmounted_name(name: &str) -> PathBuf {
    format!("[UNMOUNTED] {name}").into()
}

/// Where a file system keeps its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Storage {
    /// On the block devices that it is mounted from.
    Devices,
    /// Nothing is written to a disk of this machine, except through another mount.
    Elsewhere,
    /// The agent does not know the type of the file system.
    Unknown,
}

/// One line of mountinfo.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Mount {
    /// The device number, as `major:minor`. The major number is 0 for btrfs, and for a file system
    /// without a block device.
    pub(super) number: String,
    pub(super) point: PathBuf,
    pub(super) file_system: String,
    pub(super) source: PathBuf,
    /// The options of the file system, as opposed to those of this mount.
    options: String,
}

impl Mount {
    fn parse(line: &[u8]) -> Option<Self> {
        let decode_field = |field| String::from_utf8_lossy(field).into_owned();

        // The fields are: mount id, parent id, device number, root, mount point, options and
        // optional tags; then `-`, the file system type, its source and its options.
        let mut fields = line.split(|byte| *byte == b' ');
        let number = decode_field(fields.nth(2)?);
        let point = unescape(fields.nth(1)?);

        let mut fields = fields.skip_while(|field| *field != b"-").skip(1);
        let file_system = decode_field(fields.next()?);
        let source = unescape(fields.next()?);
        Some(Self { number, point, file_system, source, options: decode_field(fields.next()?) })
    }

    /// Returns an entry that represents a ZFS dataset that is not mounted.
    pub(super) fn of_unmounted_dataset(name: &str) -> Self {
        Self {
            number: String::new(),
            point: unmounted_name(name),
            file_system: "zfs".to_owned(),
            source: name.into(),
            options: String::new(),
        }
    }

    /// Returns the name of the mounted ZFS dataset, or of the dataset of a mounted snapshot.
    pub(super) fn dataset(&self) -> Option<&str> {
        if self.file_system != "zfs" {
            return None;
        }
        self.source.to_str()?.split('@').next()
    }

    /// Returns the directories of an overlay: the one to which it writes, and then the lower ones.
    pub(super) fn layers(&self) -> impl Iterator<Item = &Path> {
        let option_values =
            move |name| self.options.split(',').filter_map(move |option| option.strip_prefix(name));
        let lower = option_values("lowerdir=").flat_map(|list| list.split(':'));
        option_values("upperdir=").chain(lower).chain(option_values("lowerdir+=")).map(Path::new)
    }

    pub(super) fn storage(&self) -> Storage {
        let is_in = |list: &&str| contains(list, &self.file_system);
        // A FUSE mount of a user other than root is ignored, whatever its type name: the user can
        // choose any name, but cannot open a disk to store the files on.
        let is_of_a_user = self.file_system.split('.').next() == Some("fuse")
            && !self.options.split(',').any(|option| option == "user_id=0");

        if is_in(&ON_DEVICE) || self.dataset().is_some() {
            Storage::Devices
        } else if is_of_a_user || [IMAGES, IN_MEMORY, REMOTE, STACKED].iter().any(is_in) {
            Storage::Elsewhere
        } else {
            Storage::Unknown
        }
    }

    /// Returns the paths of the devices that the mount options name, such as an external log.
    pub(super) fn further_devices(&self) -> impl Iterator<Item = &Path> {
        self.options.split(',').filter_map(|option| {
            DEVICE_OPTIONS.iter().find_map(|name| option.strip_prefix(name)).map(Path::new)
        })
    }
}

/// An active swap area.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SwapArea {
    Device(PathBuf),
    File(PathBuf),
}

impl SwapArea {
    /// Parses a line of the kernel's table of swap areas.
    fn parse(line: &[u8]) -> Option<Self> {
        let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
        let path = unescape(fields.next()?);
        Some(if fields.next()? == b"file" { Self::File(path) } else { Self::Device(path) })
    }
}

/// Reads the machine's mounts.
///
/// The table is that of process 1, because the sandbox of the agent's unit adds mounts to the
/// agent's own table and hides others. File systems that only the agent's table has are appended.
pub(super) fn read_mounts(proc: &Path) -> io::Result<Vec<Mount>> {
    let mut mounts = match read_table(&proc.join("1/mountinfo")) {
        // The `hidepid` option of procfs hides process 1 from users other than root.
        Err(error) if is_hidden(&error) => Vec::new(),
        table => table?,
    };

    let mut agent_mounts = read_table(&proc.join("self/mountinfo"))?;
    agent_mounts.retain(|candidate| mounts.iter().all(|mount| mount.number != candidate.number));
    mounts.extend(agent_mounts);
    Ok(mounts)
}

/// Reads the file systems on disks that are mounted only in other mount namespaces, and so are not
/// among the `known` mounts.
///
/// The returned mount points get a prefix. Any user can create a namespace and choose its mount
/// points, which must not be mistaken for the system's `/` or `/boot`.
pub(super) fn read_other_namespaces(proc: &Path, known: &[Mount]) -> io::Result<Vec<Mount>> {
    let mut numbers: BTreeSet<String> = known.iter().map(|mount| mount.number.clone()).collect();
    let mut first_lines = BTreeSet::new();
    let mut mounts = Vec::new();

    for entry in std::fs::read_dir(proc)? {
        let entry = entry?;
        let is_process = entry.file_name().to_str().is_some_and(|name| name.parse::<u32>().is_ok());
        if !is_process {
            continue;
        }

        // A process may exit at any moment, so a failure is ignored. Any file system that is missed
        // here is still found later by its signature on the disk.
        let Ok(table) = File::open(entry.path().join("mountinfo")) else { continue };
        let mut lines = BufReader::with_capacity(TABLE_BUFFER_BYTES, table)
            .split(b'\n')
            .map_while(Result::ok)
            .peekable();

        // The first line identifies the namespace, because it starts with a mount id that is unique
        // to that namespace. Reading the link `ns/mnt` instead would need CAP_SYS_PTRACE.
        let Some(first_line) = lines.peek() else { continue };
        let is_new_namespace = first_lines.insert(first_line.clone());
        if !is_new_namespace {
            continue;
        }

        for mount in lines.filter_map(|line| Mount::parse(&line)) {
            if mount.storage() == Storage::Devices && numbers.insert(mount.number.clone()) {
                let point = format!("[NAMESPACE] {}", mount.point.display()).into();
                mounts.push(Mount { point, ..mount });
            }
        }
    }

    Ok(mounts)
}

fn is_hidden(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied)
}

fn read_table(path: &Path) -> io::Result<Vec<Mount>> {
    let table = std::fs::read(path)?;
    table
        .split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty())
        .map(Mount::parse)
        .collect::<Option<Vec<_>>>()
        .ok_or_else(|| io::Error::other(format!("{} has a malformed line", path.display())))
}

/// Reads the active swap areas. A kernel without swap support has no such table.
pub(super) fn read_swap_areas(proc: &Path) -> io::Result<Vec<SwapArea>> {
    let table = match std::fs::read(proc.join("swaps")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        table => table?,
    };

    Ok(table.split(|byte| *byte == b'\n').skip(1).filter_map(SwapArea::parse).collect())
}
