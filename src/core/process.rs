//! The one way in which Holdfast's programs exit.

use std::io::Write as _;

/// Flushes standard output, and ends the process with `code`, without running C exit handlers.
///
/// A program does not wait for all its threads before it exits, because a thread may be blocked
/// forever on a hung mount or name server. Exit handlers would destroy the global state of
/// libraries that those threads still use. With AWS-LC, a clean shutdown would then sometimes end
/// with SIGABRT.
pub fn exit(code: u8) -> ! {
    // A failed flush is ignored, because commands report the errors of their own writes.
    drop(std::io::stdout().flush());
    signal_hook::low_level::exit(code.into())
}
