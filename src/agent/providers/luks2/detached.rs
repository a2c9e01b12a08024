//! Runs the one cryptsetup invocation that must not be killed: the encryption of a volume.
//!
//! While a volume is unlocked, cryptsetup suspends I/O to the hotzone that it is working on. If it
//! is killed then, I/O stays suspended until the volume is locked or the machine reboots. It is
//! therefore only sent SIGTERM, and exits once the hotzone is done. Its output goes to a file,
//! because a pipe without a reader would kill it too. If the agent exits first, cryptsetup keeps
//! running, and the next agent detects it by the lock on that file, which cryptsetup has inherited.

use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, Signal};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::run::{Call, ProcessOutput, RunError, command, feed, group, process_output, signal};

/// Interval between polls of the file to which cryptsetup writes its encryption progress.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time that cryptsetup gets after SIGTERM to finish its hotzone, before the agent stops waiting.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of bytes that cryptsetup may write to its output file between two polls. The file
/// is also truncated once this much has been read, because a day of progress lines would exceed it.
const MAX_UNREAD_BYTES: u64 = 5 * 1024 * 1024;
/// Maximum number of bytes of non-progress output that are kept for error messages.
const MAX_MESSAGE_BYTES: usize = 4096;

/// A callback that receives each progress line that cryptsetup writes during an encryption.
pub(super) type LineHandler<'a> = &'a (dyn Fn(&[u8]) + Send + Sync);

/// Runs the program to completion, however long that takes, provided that it keeps producing
/// output. If the future is dropped, the program is sent SIGTERM. `log` is the file that the
/// program writes to.
pub(super) async fn run(
    call: &Call<'_>,
    log: &Path,
    line: LineHandler<'_>,
) -> Result<ProcessOutput, RunError> {
    let output = open_locked(log).map_err(RunError::Pipe)?;
    let mut watch = OutputWatcher::new(log, call.deadline, line).map_err(RunError::Pipe)?;

    let mut command = command(call);
    command.stdout(output.try_clone().map_err(RunError::Pipe)?).stderr(output);
    let mut child = command.spawn().map_err(RunError::Start)?;
    // `command` holds handles to the output file. Dropping it leaves the child process as the only
    // holder of the lock.
    drop(command);

    let mut guard = TerminateOnDrop(group(&child));
    let input =
        child.stdin.take().ok_or_else(|| RunError::Pipe(io::ErrorKind::BrokenPipe.into()))?;
    let exit = async {
        let (feed_result, status) = tokio::join!(feed(input, call.input), child.wait());
        feed_result?;
        status.map_err(RunError::Pipe)
    };
    let completion = watch.wait_for_exit(exit, guard.0).await?;

    // The process has exited, so the guard must not signal its process group.
    guard.0 = None;

    if completion.was_terminated {
        Err(RunError::TimedOut)
    } else {
        Ok(process_output(completion.value, Vec::new().into(), &watch.messages))
    }
}

/// Waits for a process that an earlier agent started, if it is still running. Its exit status is
/// unavailable, so the caller must inspect the volume. Its process id is unknown too, so a process
/// that stalls keeps running after the timeout.
pub(super) async fn wait_for_earlier(
    log: &Path,
    stall_timeout: Duration,
    line: LineHandler<'_>,
) -> Result<(), RunError> {
    if !is_locked(log).map_err(RunError::Pipe)? {
        return Ok(());
    }

    let exit = async {
        while is_locked(log).map_err(RunError::Pipe)? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };

    let mut watch = OutputWatcher::new(log, stall_timeout, line).map_err(RunError::Pipe)?;
    // Skip the output that was written earlier.
    watch.offset = watch.file.metadata().map_err(RunError::Pipe)?.len();
    watch.wait_for_exit(exit, None).await?;
    Ok(())
}

/// Returns true if a process holds the lock on cryptsetup's output file, which means that the
/// encryption is still running.
pub(super) fn is_locked(log: &Path) -> io::Result<bool> {
    match File::open(log) {
        Ok(file) => match file.try_lock_shared() {
            Ok(()) => Ok(false),
            Err(TryLockError::WouldBlock) => Ok(true),
            Err(TryLockError::Error(error)) => Err(error),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Opens, locks and truncates the output file. The child process inherits the lock.
fn open_locked(log: &Path) -> io::Result<File> {
    if let Some(directory) = log.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }

    let file = File::options().create(true).append(true).mode(0o600).open(log)?;
    file.try_lock()?;
    file.set_len(0)?;
    Ok(file)
}

/// A guard that sends SIGTERM to a process group when it is dropped.
struct TerminateOnDrop(Option<Pid>);

impl Drop for TerminateOnDrop {
    fn drop(&mut self) {
        signal(self.0, Signal::TERM);
    }
}

/// The end of a watched program.
struct Completion<T> {
    /// The result of waiting for the program.
    value: T,
    /// Whether the program stalled, and was sent SIGTERM.
    was_terminated: bool,
}

/// A reader that follows cryptsetup's output file, passes on progress lines and detects stalls.
struct OutputWatcher<'a> {
    file: File,
    /// The position in the file up to which the output has been read.
    offset: u64,
    /// The output read since the last newline.
    partial_line: Vec<u8>,
    messages: Vec<u8>,
    line: LineHandler<'a>,
    /// Maximum time that cryptsetup may run without output before it counts as stalled.
    stall_timeout: Duration,
    last_output_at: Instant,
}

impl<'a> OutputWatcher<'a> {
    fn new(log: &Path, stall_timeout: Duration, line: LineHandler<'a>) -> io::Result<Self> {
        let file = File::options().read(true).write(true).open(log)?;
        Ok(Self {
            file,
            offset: 0,
            partial_line: Vec::new(),
            messages: Vec::new(),
            line,
            stall_timeout,
            last_output_at: Instant::now(),
        })
    }

    /// Waits for the program to exit. Sends SIGTERM if it stalls, and fails if it writes too much.
    async fn wait_for_exit<T>(
        &mut self,
        exit: impl Future<Output = Result<T, RunError>>,
        group: Option<Pid>,
    ) -> Result<Completion<T>, RunError> {
        tokio::pin!(exit);
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut terminated_at = None;

        loop {
            tokio::select! {
                result = &mut exit => {
                    self.read_new_output()?;
                    let was_terminated = terminated_at.is_some();
                    return Ok(Completion { value: result?, was_terminated });
                }
                _ = ticks.tick() => {}
            }

            self.read_new_output()?;
            match terminated_at {
                None if self.last_output_at.elapsed() >= self.stall_timeout => {
                    signal(group, Signal::TERM);
                    terminated_at = Some(Instant::now());
                }
                Some(instant) if instant.elapsed() >= TERMINATION_TIMEOUT => {
                    return Err(RunError::TimedOut);
                }
                _ => {}
            }
        }
    }

    fn read_new_output(&mut self) -> Result<(), RunError> {
        let length = self.file.metadata().map_err(RunError::Pipe)?.len();
        if length.saturating_sub(self.offset) > MAX_UNREAD_BYTES {
            return Err(RunError::OutputTooLarge);
        }

        let mut buffer = vec![0; 16 * 1024];
        loop {
            let count = self.file.read_at(&mut buffer, self.offset).map_err(RunError::Pipe)?;
            let Some(bytes) = buffer.get(..count).filter(|bytes| !bytes.is_empty()) else { break };
            self.offset = self.offset.saturating_add(count as u64);
            self.last_output_at = Instant::now();
            for byte in bytes {
                self.take_byte(*byte);
            }
        }

        if self.offset > MAX_UNREAD_BYTES {
            // The program has the file open for appending, so after the truncation it writes at the
            // start again. A progress line written since the last read is lost, but the next line
            // supersedes it.
            self.file.set_len(0).map_err(RunError::Pipe)?;
            self.offset = 0;
        }

        Ok(())
    }

    fn take_byte(&mut self, byte: u8) {
        self.partial_line.push(byte);
        if byte != b'\n' && self.partial_line.len() < MAX_MESSAGE_BYTES {
            return;
        }

        let line = std::mem::take(&mut self.partial_line);

        // Progress lines are JSON objects. Any other line is kept for error messages.
        if line.starts_with(b"{") {
            (self.line)(&line);
        } else if self.messages.len() < MAX_MESSAGE_BYTES {
            self.messages.extend_from_slice(&line);
        }
    }
}
