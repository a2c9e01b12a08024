//! A separate disk for each host: an ext4 image mounted through a loop device.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use super::command::{call, call_blocking};
use super::files;

const FILLER: &str = "filler";
/// Arguments that make `mkfs.ext4` quiet and fast.
const MKFS_ARGS: [&str; 4] = ["-q", "-F", "-E", "lazy_itable_init=1,lazy_journal_init=1"];
/// Perl script that issues FS_IOC_GOINGDOWN without flushing the journal, so that unsynced data is
/// lost as in a power failure. Several disks are shut down in immediate succession.
const POWER_OFF_SCRIPT: &str = "my @dirs = map { open(my $dir, '<', $_) or die $!; $dir } @ARGV; \
                         for my $dir (@dirs) { my $flags = pack('I', 2); \
                         ioctl($dir, 0x8004587d, $flags) or die $!; }";

/// The content of the new image file, if the old file is still mounted in another namespace.
#[derive(PartialEq, Eq)]
enum ImageContent {
    Copied,
    Empty,
}

/// A mounted disk.
#[derive(Debug)]
pub struct Disk {
    /// The image files that have backed this disk; the current one is last.
    images: Mutex<Vec<PathBuf>>,
    mount_point: PathBuf,
}

impl Disk {
    /// Creates an image and mounts it.
    pub fn create(image: PathBuf, point: PathBuf, mebibytes: u64) -> anyhow::Result<Self> {
        std::fs::create_dir_all(&point).with_context(|| point.display().to_string())?;
        create_sparse_file(&image, mebibytes << 20)?;

        let path = image.to_string_lossy().into_owned();
        let disk = Self { images: Mutex::new(vec![image]), mount_point: point };
        call_blocking("mkfs.ext4", &[&MKFS_ARGS[..], &[&path]].concat(), "")?;
        call_blocking("mount", &["-o", "loop", &path, &disk.point_text()], "")?;
        Ok(disk)
    }

    /// Returns the mount point.
    pub fn mount_point(&self) -> &Path {
        &self.mount_point
    }

    /// Returns the image files that have backed this disk; the current one is last.
    pub fn images(&self) -> Vec<PathBuf> {
        self.locked_images().clone()
    }

    fn locked_images(&self) -> MutexGuard<'_, Vec<PathBuf>> {
        self.images.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn point_text(&self) -> String {
        self.mount_point.to_string_lossy().into_owned()
    }

    /// Allocates all free space and returns the number of bytes allocated.
    pub fn fill(&self) -> anyhow::Result<u64> {
        let path = self.mount_point.join(FILLER);
        let file = File::create(&path).with_context(|| path.display().to_string())?;

        // Allocate chunks of 1 GiB, and halve the chunk size whenever a chunk does not fit, down to
        // 4 KiB.
        let mut length = 0_u64;
        let mut step = 1_u64 << 30;
        while step >= 4096 {
            match fallocate(&file, FallocateFlags::empty(), length, step) {
                Ok(()) => length += step,
                Err(_) => step /= 2,
            }
        }

        let free_blocks = statvfs(&self.mount_point).context("statvfs")?.f_bavail;
        anyhow::ensure!(free_blocks < 64, "{free_blocks} blocks are left");
        Ok(length)
    }

    /// Releases the space that `fill` allocated. Does nothing if the disk is not filled.
    pub fn free(&self) -> anyhow::Result<()> {
        match std::fs::remove_file(self.mount_point.join(FILLER)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Simulates a simultaneous power failure of the disks: nothing more is written, and unsynced
    /// data is lost.
    pub async fn power_off(disks: &[&Self]) -> anyhow::Result<()> {
        let points: Vec<_> = disks.iter().map(|disk| disk.point_text()).collect();
        let args: Vec<_> =
            ["-e", POWER_OFF_SCRIPT].into_iter().chain(points.iter().map(String::as_str)).collect();
        call("perl", &args).await?;
        Ok(())
    }

    /// Remounts the disk as after a power failure. No process may use the disk meanwhile.
    pub async fn power_on(&self) -> anyhow::Result<()> {
        let point = self.point_text();
        if is_mounted(&self.mount_point) {
            call("umount", &[&point]).await?;
        }

        let image = self.unshare_image(ImageContent::Copied).await?;
        call("mount", &["-o", "loop", &image, &point]).await?;
        Ok(())
    }

    /// Replaces the disk with an empty one, discarding its data.
    pub async fn replace(&self) -> anyhow::Result<()> {
        let point = self.point_text();
        call("umount", &[&point]).await?;

        let image = self.unshare_image(ImageContent::Empty).await?;
        call("mkfs.ext4", &[&MKFS_ARGS[..], &[&image]].concat()).await?;
        call("mount", &["-o", "loop", &image, &point]).await?;
        Ok(())
    }

    /// Returns the disk's image file once no loop device uses it.
    ///
    /// A process that has meanwhile started in its own mount namespace (`unshare`, a container)
    /// holds a copy of the harness's mounts. Mounting the image again would then reuse the same
    /// file system, including the data that should be lost. If the image is still in use after two
    /// seconds, the disk therefore switches to a new file, which is a copy or empty.
    async fn unshare_image(&self, content: ImageContent) -> anyhow::Result<String> {
        let images = self.images();
        let (Some(first), Some(image)) = (images.first(), images.last()) else {
            anyhow::bail!("a disk without a file");
        };
        let text = image.to_string_lossy().into_owned();

        let deadline = Instant::now() + Duration::from_secs(2);
        while has_loop(image) {
            if Instant::now() > deadline {
                let next = first.with_extension(format!("{}.img", images.len()));
                let next_text = next.to_string_lossy().into_owned();
                if content == ImageContent::Copied {
                    call("cp", &[&text, &next_text]).await?;
                } else {
                    create_sparse_file(&next, std::fs::metadata(image)?.len())?;
                }

                tracing::info!(
                    "{text} is still mounted in another namespace; using {next_text} instead"
                );
                self.locked_images().push(next);
                return Ok(next_text);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        Ok(text)
    }
}

/// Creates a sparse file of zeros.
fn create_sparse_file(path: &Path, bytes: u64) -> anyhow::Result<()> {
    let file = File::create(path).with_context(|| path.display().to_string())?;
    file.set_len(bytes).context("the length of an image")
}

/// Returns true if the file backs a loop device.
fn has_loop(image: &Path) -> bool {
    files::entries(Path::new("/sys/block")).into_iter().any(|device| {
        std::fs::read_to_string(device.join("loop/backing_file"))
            .is_ok_and(|path| Path::new(path.trim_end()) == image)
    })
}

/// Name of the directory of a run in which the servers store their scheduled backups.
pub const SHARE: &str = "share";

fn mounts_below(dir: &Path) -> Vec<String> {
    let Ok(mounts) = std::fs::read_to_string("/proc/self/mountinfo") else { return Vec::new() };

    // The fifth field of each line is the mount point.
    mounts
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .filter(|point| Path::new(point).starts_with(dir))
        .map(str::to_owned)
        .collect()
}

/// Returns true if a file system is mounted at exactly this path.
pub fn is_mounted(point: &Path) -> bool {
    mounts_below(point).iter().any(|mounted| Path::new(mounted) == point)
}

/// Thaws the frozen file systems of a run.
pub fn thaw_all_below(out: &Path) {
    // Skip the backup share, which is a FUSE mount: it cannot be frozen, and `fsfreeze` would hang
    // if the FUSE process is stopped.
    for point in mounts_below(out).into_iter().filter(|point| !Path::new(point).ends_with(SHARE)) {
        // `fsfreeze -u` fails if the file system is not frozen, which is the usual case.
        drop(call_blocking("fsfreeze", &["-u", &point], ""));
    }
}

/// Unmounts the file systems of a run, which also releases their loop devices.
pub fn unmount_all_below(out: &Path) -> Vec<anyhow::Error> {
    let mut problems = Vec::new();
    for point in mounts_below(out).into_iter().rev() {
        let unmounted = files::wait_until(Duration::from_secs(5), || {
            call_blocking("umount", &[&point], "").is_ok()
        });
        if unmounted {
            continue;
        }

        if let Err(error) = call_blocking("umount", &["-l", &point], "") {
            problems.push(error);
        }
    }

    problems
}
