//! The locations from which the machine's storage is read.

use std::path::PathBuf;

/// The directories of system programs. The last one is that of NixOS.
const PROGRAM_DIRS: [&str; 5] =
    ["usr/sbin", "sbin", "usr/bin", "usr/local/sbin", "run/current-system/sw/bin"];

/// The locations of the kernel's virtual file systems.
#[derive(Debug, Clone)]
pub struct KernelPaths {
    /// The mount point of sysfs.
    pub sys: PathBuf,
    /// The mount point of procfs.
    pub proc: PathBuf,
    /// The directory of device nodes.
    pub dev: PathBuf,
    /// The root directory, which contains `blkid` and the programs and key files of ZFS.
    pub root: PathBuf,
}

impl Default for KernelPaths {
    fn default() -> Self {
        Self { sys: "/sys".into(), proc: "/proc".into(), dev: "/dev".into(), root: "/".into() }
    }
}

impl KernelPaths {
    /// Returns the path of a system program, or its usual path if it is not installed.
    pub(in crate::providers::luks2) fn program(&self, name: &str) -> PathBuf {
        PROGRAM_DIRS
            .iter()
            .map(|dir| self.root.join(dir).join(name))
            .find(|path| path.exists())
            .unwrap_or_else(|| self.root.join("usr/sbin").join(name))
    }
}
