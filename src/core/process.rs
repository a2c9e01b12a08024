//! The one way in which Holdfast's programs exit.

use std::io::Write as _;

/// Flushes standard output, and ends the process with `code`, without running C exit handlers.
///
/// No program waits for all its threads, because a thread may wait forever for a hung mount or name
/// server. Exit handlers would destroy the global state of libraries that such threads still use.
/// With AWS-LC, a clean shutdown then sometimes ends with SIGABRT.
pub fn exit(code: u8) -> ! {
    // Commands report the errors of their own writes.
    drop(std::io::stdout().flush());
    signal_hook::low_level::exit(code.into())
}
