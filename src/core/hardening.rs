//! Keeps what is in a process's memory from its user's other processes and from the disk.

use std::io;

#[cfg(unix)]
use rustix::mm::{MlockAllFlags, mlockall};
#[cfg(unix)]
use rustix::process::{DumpableBehavior, Resource, Rlimit, set_dumpable_behavior, setrlimit};

/// With this variable set to `1`, the user of a process may trace it: for debuggers and fault injection. A server says so in its
/// log.
pub const ALLOW_TRACING: &str = "HOLDFAST_ALLOW_TRACING";

/// Whether the user of this process may trace it, because [`ALLOW_TRACING`] says so.
pub fn tracing_allowed() -> bool {
    std::env::var_os(ALLOW_TRACING).is_some_and(|value| value == "1")
}

/// From now on the process leaves no core when it crashes, and only root can trace it or read its memory, unless
/// [`tracing_allowed`]. Processes that it starts begin without the latter.
///
/// # Errors
/// If the system refuses.
#[cfg(unix)]
pub fn keep_memory_private() -> io::Result<()> {
    // A program that the kernel hands cores to (`core_pattern` with a pipe) disregards this limit, and is stopped by the other.
    setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })?;
    if !tracing_allowed() {
        set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    }
    Ok(())
}

/// Adds `bits` to the umask, so that a lax umask of the caller does not open new files to others.
/// Call it before any thread is started.
#[cfg(unix)]
pub fn restrict_umask(bits: u32) {
    let bits = rustix::fs::Mode::from_raw_mode(bits);
    // The umask can be read only by setting it.
    let inherited = rustix::process::umask(bits);
    rustix::process::umask(inherited | bits);
}

/// From now on no page of the process goes to swap. What the allocator has once had it can't give back then.
///
/// # Errors
/// If the system refuses, most often because less may be locked (`RLIMIT_MEMLOCK`).
#[cfg(unix)]
pub fn lock_memory() -> io::Result<()> {
    // As pages come into use: threads have large stacks that they hardly touch.
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    Ok(mlockall(flags)?)
}

/// [`lock_memory`] for a process that has to go on without it. Nothing is locked where the process may not lift the limit on it: memory
/// that is wanted later could not be had then.
///
/// # Errors
/// If the system refuses; then nothing has changed.
#[cfg(unix)]
pub fn lock_memory_if_unlimited() -> io::Result<()> {
    setrlimit(Resource::Memlock, Rlimit { current: None, maximum: None })?;
    lock_memory()
}

/// On Windows nothing is left to do for a service of the system: only administrators can read its memory. Whether dumps of it are kept is a
/// setting of Windows Error Reporting (`LocalDumps`; without it none are), which is not looked at.
///
/// # Errors
/// Never.
#[cfg(windows)]
pub const fn keep_memory_private() -> io::Result<()> {
    Ok(())
}

/// On Windows only single pages can be locked. What goes to the page file lies on the volume of Windows, which the agent protects first.
///
/// # Errors
/// Never.
#[cfg(windows)]
pub const fn lock_memory_if_unlimited() -> io::Result<()> {
    Ok(())
}

#[cfg(all(test, unix))]
mod tests {
    use std::process::Command;

    use rustix::process::{dumpable_behavior, getrlimit};

    use super::*;

    #[test]
    #[ignore = "for a process of its own; the other test starts it"]
    fn in_a_process_of_its_own() {
        assert_eq!(dumpable_behavior().unwrap(), DumpableBehavior::Dumpable);
        keep_memory_private().unwrap();
        let traceable = dumpable_behavior().unwrap() == DumpableBehavior::Dumpable;
        assert_eq!(traceable, tracing_allowed());
        let none = Rlimit { current: Some(0), maximum: Some(0) };
        assert_eq!(getrlimit(Resource::Core), none);
        let locked = lock_memory();
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmLck:")).unwrap();
        let kibibytes: u64 = line.trim().trim_end_matches(" kB").parse().unwrap();
        // An ordinary user may not be allowed to, and hears of that.
        assert_eq!(locked.is_ok(), kibibytes > 0, "{locked:?}, {line}");
    }

    #[test]
    fn a_process_leaves_no_core_and_can_not_be_traced_unless_that_is_allowed() {
        let name = "hardening::tests::in_a_process_of_its_own";
        for allow in ["", "1"] {
            let mut child = Command::new(std::env::current_exe().unwrap());
            child.args(["--ignored", "--exact", name]).env(ALLOW_TRACING, allow);
            let output = child.output().unwrap();
            let said = String::from_utf8_lossy(&output.stdout).into_owned();
            assert!(output.status.success() && said.contains("1 passed"), "{said}");
        }
    }
}
