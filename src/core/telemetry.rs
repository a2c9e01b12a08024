//! Logging to stderr, as text or as JSON lines.
//!
//! A log line never contains a payload, a secret, or more than the first eight digits of a key id.
//! These logs are not the audit log.

mod queue;

use std::cell::Cell;
use std::io::{self, Write};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::LazyLock;

use parking_lot::Mutex;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::MakeWriter;

pub use queue::{LogQueue, LogQueueStatus};

crate::named_enum! {
    /// The format of log lines.
    #[derive(Default)]
    pub enum LogFormat {
        /// Log lines are human-readable text.
        #[default]
        Text = "text",
        /// Each log line is one JSON object.
        Json = "json",
    }
}

impl FromStr for LogFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text).ok_or_else(|| "must be text or json".to_owned())
    }
}

/// The reason why a log level or filter is invalid.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    /// The log level or filter cannot be parsed.
    #[error(transparent)]
    Syntax(tracing_subscriber::filter::ParseError),
    /// A bare word in the log filter is not a log level. If it were treated as a module name, it
    /// would silence all other logging.
    #[error(
        "{0:?} is not a level (off, error, warn, info, debug, trace); for one part of the program \
         it is written as in 'info,holdfast_replication::raft=debug'"
    )]
    Level(String),
}

/// An error in setting up logging.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The configured log level or filter is invalid.
    #[error("log.level: {0}")]
    Filter(#[from] FilterError),
    /// The log files cannot be written.
    #[error("the log can't be written to {}: {}", .0.display(), .1)]
    Files(PathBuf, String),
    /// Logging is already set up: the process has a global tracing subscriber.
    #[error("logging is already set up: {0}")]
    Installed(String),
}

/// Builds the log filter. If `level` is a bare level such as `info`, the directives in `quieter`
/// are appended to limit libraries that are too verbose for operators. If `level` is a full filter,
/// it is used unchanged.
fn build_filter(level: &str, quieter: &str) -> Result<EnvFilter, FilterError> {
    if let Some(word) = level.split(',').map(str::trim).find(|word| is_invalid_level(word)) {
        return Err(FilterError::Level(word.to_owned()));
    }

    // `>= WARN` means at least as verbose as `warn`. The levels `error` and `off` are used without
    // `quieter`.
    let is_bare_level = level.parse::<LevelFilter>().is_ok_and(|level| level >= LevelFilter::WARN);
    let text = if is_bare_level { format!("{level},{quieter}") } else { level.to_owned() };
    EnvFilter::try_new(text).map_err(FilterError::Syntax)
}

/// Returns true if a part of a log filter is a bare word that is not a log level.
fn is_invalid_level(word: &str) -> bool {
    !word.contains('=') && (word.is_empty() || word.parse::<LevelFilter>().is_err())
}

/// Validates a log level such as `info`, or a log filter such as
/// `info,holdfast_replication::raft=debug`.
pub fn check_filter(level: &str) -> Result<(), FilterError> {
    build_filter(level, "")?;
    Ok(())
}

/// Sends the logs of the whole process to stderr. Call this once. `quieter` is a filter for
/// libraries that applies if `level` is a bare level.
pub fn init(format: LogFormat, level: &str, quieter: &str) -> Result<(), TelemetryError> {
    init_to(io::stderr, format, level, quieter)
}

/// Like [`init`], but sends the logs through [`stderr_queue`], so that logging never blocks. Call
/// [`LogQueue::flush_before_exit`] before the process ends.
pub fn init_queued(format: LogFormat, level: &str, quieter: &str) -> Result<(), TelemetryError> {
    init_to(|| FinalLineWriter(stderr_queue()), format, level, quieter)
}

/// Returns the process's queue of lines for stderr.
pub fn stderr_queue() -> &'static LogQueue {
    static QUEUE: LazyLock<LogQueue> = LazyLock::new(|| LogQueue::new(io::stderr()));
    &QUEUE
}

/// Like [`init`], but sends the logs to `writer`.
pub fn init_to(
    writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
    format: LogFormat,
    level: &str,
    quieter: &str,
) -> Result<(), TelemetryError> {
    let filter = build_filter(level, quieter)?;
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer);
    let result = match format {
        LogFormat::Text => builder.with_ansi(false).try_init(),
        LogFormat::Json => builder.json().flatten_event(true).with_current_span(true).try_init(),
    };

    result.map_err(|error| TelemetryError::Installed(error.to_string()))
}

/// Set once the final log line is being written. Output of other threads is dropped from then on.
static FINAL_LINE_STARTED: Mutex<bool> = Mutex::new(false);

thread_local! {
    static WRITES_FINAL_LINE: Cell<bool> = const { Cell::new(false) };
}

/// Runs `log` to log why the process is exiting. Anything that other threads log from now on, while
/// they shut down, is dropped, so that the log ends with the reason. The log must have been set
/// up with [`init_queued`].
pub fn log_final_line(log: impl FnOnce()) {
    WRITES_FINAL_LINE.set(true);
    *FINAL_LINE_STARTED.lock() = true;
    log();
}

/// A writer that drops other threads' lines once the final line has begun. Each line is written in
/// one piece, under the lock.
struct FinalLineWriter<W>(W);

impl<W: Write> Write for FinalLineWriter<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let final_line_started = FINAL_LINE_STARTED.lock();
        if *final_line_started && !WRITES_FINAL_LINE.get() {
            return Ok(line.len());
        }

        self.0.write_all(line)?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_threads_are_silenced_after_the_final_line() {
        let mut lines = FinalLineWriter(Vec::new());

        // Use a separate thread, so that its thread-local flag does not apply to the rest of the
        // test.
        let output = std::thread::spawn(|| {
            let mut lines = FinalLineWriter(Vec::new());
            log_final_line(|| lines.write_all(b"why").unwrap());
            lines.0
        });
        assert_eq!(output.join().unwrap(), b"why");

        lines.write_all(b"openraft: gone").unwrap();
        assert!(lines.0.is_empty());

        *FINAL_LINE_STARTED.lock() = false;
        lines.write_all(b"as ever").unwrap();
        assert_eq!(lines.0, b"as ever");
    }

    #[test]
    fn a_bare_level_quiets_libraries_and_a_filter_is_taken_as_it_is() {
        let filtered = |level| build_filter(level, "openraft=error").unwrap().to_string();
        assert_eq!(filtered("info"), "openraft=error,info");
        assert_eq!(filtered("warn"), "openraft=error,warn");
        assert_eq!(filtered("error"), "error");
        assert_eq!(filtered("info,openraft=info"), "openraft=info,info");
        assert!(check_filter("a=b=c").is_err());
    }

    #[test]
    fn unknown_level_is_rejected_instead_of_silencing_the_log() {
        for typo in ["infoo", "", "info,hodlfast", "inf,holdfast=debug"] {
            assert!(matches!(check_filter(typo), Err(FilterError::Level(_))), "{typo}");
        }

        for level in ["off", "INFO", "info,holdfast_replication::raft=debug"] {
            check_filter(level).unwrap();
        }
    }
}
