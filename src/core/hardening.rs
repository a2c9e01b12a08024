//! Process hardening: keeps a process's memory away from the same user's other processes and off
//! the disk.

use std::io;

#[cfg(unix)]
use rustix::mm::{MlockAllFlags, mlockall};
#[cfg(unix)]
use rustix::process::{DumpableBehavior, Resource, Rlimit, set_dumpable_behavior, setrlimit};

/// Environment variable that, if set to `1`, lets the process's user trace it with ptrace, for
/// debuggers and fault injection. A server logs that it is set.
pub const ALLOW_TRACING: &str = "HOLDFAST_ALLOW_TRACING";

/// Returns true if [`ALLOW_TRACING`] lets the process's user trace it.
pub fn tracing_allowed() -> bool {
    std::env::var_os(ALLOW_TRACING).is_some_and(|value| value == "1")
}

/// Disables core dumps and, unless [`tracing_allowed`], prevents every user but root from tracing
/// the process or reading its memory. Child processes do not inherit the tracing restriction.
#[cfg(unix)]
pub fn keep_memory_private() -> io::Result<()> {
    // A core dump handler (`core_pattern` with a pipe) ignores this limit. The non-dumpable flag
    // below covers that case.
    setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })?;
    if !tracing_allowed() {
        set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    }
    Ok(())
}

/// Adds `bits` to the umask, so that a lax inherited umask does not expose new files to other
/// users. Call this before any thread is started.
#[cfg(unix)]
pub fn restrict_umask(bits: u32) {
    let bits = rustix::fs::Mode::from_raw_mode(bits);
    // The umask can be read only by setting it.
    let inherited = rustix::process::umask(bits);
    rustix::process::umask(inherited | bits);
}

/// Locks all current and future memory pages of the process, so that none is swapped out. The
/// allocator can then no longer return memory to the kernel.
///
/// # Errors
/// Fails if the system call fails, usually because `RLIMIT_MEMLOCK` is too low.
#[cfg(unix)]
pub fn lock_memory() -> io::Result<()> {
    // Lock pages only when they are first used, because threads have large stacks that they barely
    // touch.
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    Ok(mlockall(flags)?)
}

/// Best-effort [`lock_memory`] for a process that must keep running without it. Locks nothing
/// unless the process may remove its `RLIMIT_MEMLOCK` limit, because later allocations could
/// otherwise fail.
///
/// # Errors
/// Fails if a system call fails. No memory is locked in that case.
#[cfg(unix)]
pub fn lock_memory_if_unlimited() -> io::Result<()> {
    setrlimit(Resource::Memlock, Rlimit { current: None, maximum: None })?;
    lock_memory()
}

/// Counterpart of the Unix protection against core dumps and tracing. Does nothing on Windows,
/// where only administrators can read the memory of a system service. Crash dumps depend on a
/// Windows Error Reporting setting (`LocalDumps`; without it none are kept), which is not checked.
#[cfg(windows)]
pub const fn keep_memory_private() -> io::Result<()> {
    Ok(())
}

/// Counterpart of locking the process's memory against swapping. Does nothing on Windows, where
/// only individual pages can be locked. The page file is on the Windows volume, which the agent
/// protects first.
#[cfg(windows)]
pub const fn lock_memory_if_unlimited() -> io::Result<()> {
    Ok(())
}

#[cfg(all(test, unix))]
mod tests {
    use std::process::Command;

    use rustix::process::{dumpable_behavior, getrlimit};

    use super::*;

    /// Set in the child process that the test starts.
    const IS_CHILD: &str = "HOLDFAST_TEST_CHILD";

    /// Runs in a child process, because hardening changes the whole process.
    #[allow(clippy::unwrap_used, reason = "a panic fails the test")]
    fn harden_and_check() {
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
        // An unprivileged user may not be allowed to lock memory, and then gets an error.
        assert_eq!(locked.is_ok(), kibibytes > 0, "{locked:?}, {line}");
    }

    #[test]
    fn core_dumps_are_disabled_and_tracing_needs_an_opt_in() {
        if std::env::var_os(IS_CHILD).is_some() {
            return harden_and_check();
        }

        let name = "hardening::tests::core_dumps_are_disabled_and_tracing_needs_an_opt_in";
        for allow in ["", "1"] {
            let mut child = Command::new(std::env::current_exe().unwrap());
            child.args(["--exact", name]).env(IS_CHILD, "1").env(ALLOW_TRACING, allow);
            let output = child.output().unwrap();

            let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
            assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}");
        }
    }
}
