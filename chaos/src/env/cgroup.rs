//! The location of a host's cgroups, in both versions of the kernel's interface.

use std::path::{Path, PathBuf};

use super::files;

const ROOT: &str = "/sys/fs/cgroup";
const CONTROLLERS: [&str; 2] = ["cpu", "memory"];

/// Returns true for cgroups v2, in which all controllers share one hierarchy.
pub(crate) fn is_unified() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

/// Returns the root of the cgroup hierarchy that contains the given controller.
pub fn hierarchy(controller: &str) -> PathBuf {
    if is_unified() { ROOT.into() } else { Path::new(ROOT).join(controller) }
}

/// Returns the roots of all hierarchies in which a host has a cgroup.
pub fn hierarchies() -> Vec<PathBuf> {
    let mut roots = CONTROLLERS.map(hierarchy).to_vec();
    roots.dedup();
    roots
}

/// Makes the CPU and memory controllers available to the cgroups of the hosts.
pub(crate) fn enable_controllers() -> anyhow::Result<()> {
    for controller in CONTROLLERS {
        let root = hierarchy(controller);
        if is_unified() {
            files::write_kernel_file(
                &root.join("cgroup.subtree_control"),
                &format!("+{controller}"),
            )?;
        } else {
            anyhow::ensure!(
                root.join("cgroup.procs").exists(),
                "{} is not mounted",
                root.display()
            );
        }
    }

    Ok(())
}
