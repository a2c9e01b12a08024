//! A small file system for one node, which tests can fill, freeze, or subject to a power failure.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use holdfast_devtools::local_cluster::LocalCluster;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

const FILLER: &str = "filler";
/// Perl script that issues FS_IOC_GOINGDOWN without flushing the journal. Unsynced data is lost, as
/// in a power failure.
const POWER_OFF: &str = "open(my $dir, '<', $ARGV[0]) or die $!; my $flags = pack('I', 2); \
                         ioctl($dir, 0x8004587d, $flags) or die $!;";

/// A mounted file system. It is unmounted on drop, even if it is still in use.
pub(crate) struct Mount {
    point: PathBuf,
    image: Option<PathBuf>,
}

fn run(program: &str, args: &[&Path]) {
    let output = Command::new(program).args(args).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {args:?}: {error}");
}

impl Mount {
    /// Mounts a tmpfs on the data directory of each node.
    pub(crate) fn tmpfs_each(cluster: &LocalCluster, mebibytes: u64) -> Vec<Self> {
        cluster.nodes().iter().map(|node| Self::tmpfs(node.data_dir(), mebibytes)).collect()
    }

    /// Mounts a tmpfs at `point`.
    pub(crate) fn tmpfs(point: PathBuf, mebibytes: u64) -> Self {
        std::fs::create_dir_all(&point).unwrap();
        let size = format!("size={mebibytes}m");
        let args = ["-t", "tmpfs", "-o", size.as_str(), "tmpfs"].map(Path::new);
        run("mount", &[&args[..], &[&point]].concat());
        Self { point, image: None }
    }

    /// Mounts a separate ext4 file system on the data directory of each node.
    pub(crate) fn ext4_each(cluster: &LocalCluster, mebibytes: u64) -> Vec<Self> {
        cluster.nodes().iter().map(|node| Self::ext4(node.data_dir(), mebibytes)).collect()
    }

    /// Mounts a new ext4 file system at `point`.
    pub(crate) fn ext4(point: PathBuf, mebibytes: u64) -> Self {
        std::fs::create_dir_all(&point).unwrap();
        let image = point.with_extension("img");
        File::create(&image).unwrap().set_len(mebibytes << 20).unwrap();
        let quick = Path::new("lazy_itable_init=1,lazy_journal_init=1");
        run("mkfs.ext4", &[Path::new("-q"), Path::new("-E"), quick, &image]);
        let mount = Self { point, image: Some(image) };
        mount.mount_image();
        mount
    }

    fn mount_image(&self) {
        let image = self.image.as_ref().unwrap();
        run("mount", &[Path::new("-o"), Path::new("loop"), image, &self.point]);
    }

    /// Consumes all free disk space.
    pub(crate) fn fill(&self) {
        let file = File::create(self.point.join(FILLER)).unwrap();
        let mut length = 0;
        let mut step = 1 << 30;
        while step >= 4096 {
            match fallocate(&file, FallocateFlags::empty(), length, step) {
                Ok(()) => length += step,
                Err(_) => step /= 2,
            }
        }
        assert!(statvfs(&self.point).unwrap().f_bavail < 16, "the disk is not full");
    }

    /// Consumes all free disk space except `bytes` bytes.
    pub(crate) fn fill_all_but(&self, bytes: u64) {
        self.fill();
        let file = File::options().write(true).open(self.point.join(FILLER)).unwrap();
        file.set_len(file.metadata().unwrap().len() - bytes).unwrap();
    }

    /// Releases the disk space consumed by [`Mount::fill`].
    pub(crate) fn free(&self) {
        std::fs::remove_file(self.point.join(FILLER)).unwrap();
    }

    /// Freezes the file system. Every write blocks until the returned guard is dropped.
    pub(crate) fn freeze(&self) -> impl Drop + use<> {
        struct Frozen(PathBuf);
        impl Drop for Frozen {
            fn drop(&mut self) {
                run("fsfreeze", &[Path::new("-u"), &self.0]);
            }
        }
        run("fsfreeze", &[Path::new("-f"), &self.point]);
        Frozen(self.point.clone())
    }

    /// Simulates a power failure: nothing more is written, and unsynced data is lost.
    pub(crate) fn power_off(&self) {
        run("perl", &[Path::new("-e"), Path::new(POWER_OFF), &self.point]);
    }

    /// Remounts the file system as after a power failure. No process may be using it.
    pub(crate) fn power_on(&self) {
        run("umount", &[&self.point]);

        // A mount namespace that another test has created meanwhile keeps the failed file system
        // alive, and mounting the same file would return that one.
        let image = self.image.as_ref().unwrap();
        let copy = image.with_extension("copy");
        std::fs::copy(image, &copy).unwrap();
        std::fs::rename(&copy, image).unwrap();

        self.mount_image();
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // The unmount is lazy, because a server that was just killed may not have exited yet. The
        // loop device is released with its last user.
        let ended = Command::new("umount").arg("-l").arg(&self.point).status();
        if !std::thread::panicking() {
            assert!(ended.unwrap().success(), "{} is still mounted", self.point.display());
        }
    }
}
