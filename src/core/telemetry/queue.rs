//! A bounded queue between the threads that log and the log's destination.
//!
//! A write to a pipe blocks while the pipe's reader, such as journald or a container runtime, is
//! not reading. Only the queue's own thread writes to the destination, so the threads that log
//! never block.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// Maximum total size of the waiting lines, in bytes. A full queue drops its oldest lines, so that
/// there is always room for the last line, which gives the reason for an exit.
const MAX_QUEUED_BYTES: usize = 1024 * 1024;
/// Timeout for writing all waiting lines before the process ends.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Additional timeout for writing only the last line.
const LAST_LINE_TIMEOUT: Duration = Duration::from_secs(1);

/// A queue of log lines, and the thread that writes them. Each call of `write` adds one line, and
/// never waits for the destination.
pub struct LogQueue(Arc<Shared>);

/// The condition of a log's destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogQueueStatus {
    /// The age of the line that is being written; zero if there is none.
    pub delay: Duration,
    /// The error of the last write; `None` if it succeeded.
    pub error: Option<String>,
    /// Number of lines that were lost, because the queue was full or a write failed.
    pub dropped: u64,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    line_added: Condvar,
    line_written: Condvar,
}

/// A line that waits to be written.
struct QueuedLine {
    logged_at: Instant,
    bytes: Vec<u8>,
}

#[derive(Default)]
struct State {
    lines: VecDeque<QueuedLine>,
    bytes: usize,
    /// The time at which the line that is being written was logged.
    writing: Option<Instant>,
    error: Option<String>,
    dropped: u64,
}

impl State {
    fn pop(&mut self) -> Option<QueuedLine> {
        let line = self.lines.pop_front()?;
        self.bytes = self.bytes.saturating_sub(line.bytes.len());
        Some(line)
    }

    /// Drops the oldest lines, but never the newest, until at most `max_bytes` bytes are waiting.
    fn shrink_to(&mut self, max_bytes: usize) {
        while self.bytes > max_bytes && self.lines.len() > 1 {
            self.pop();
            self.dropped = self.dropped.saturating_add(1);
        }
    }
}

impl LogQueue {
    /// Starts the thread that writes to `output`. If that fails, the status contains the error.
    pub(super) fn new(output: impl Write + Send + 'static) -> Self {
        let shared = Arc::<Shared>::default();
        let thread = std::thread::Builder::new().name("log".to_owned());
        let writer = shared.clone();
        if let Err(error) = thread.spawn(move || writer.write_lines(output)) {
            shared.state.lock().error = Some(format!("its thread can't be started: {error}"));
        }

        Self(shared)
    }

    /// Adds a line, which includes its line end.
    pub fn push(&self, line: Vec<u8>) {
        let mut state = self.0.state.lock();
        state.bytes = state.bytes.saturating_add(line.len());
        state.lines.push_back(QueuedLine { logged_at: Instant::now(), bytes: line });
        state.shrink_to(MAX_QUEUED_BYTES);
        self.0.line_added.notify_one();
    }

    /// Returns the condition of the destination.
    pub fn status(&self) -> LogQueueStatus {
        let state = self.0.state.lock();
        LogQueueStatus {
            delay: state.writing.map(|logged| logged.elapsed()).unwrap_or_default(),
            error: state.error.clone(),
            dropped: state.dropped,
        }
    }

    /// Waits until all lines are written. After 2 seconds, drops all lines but the last, which has
    /// the reason for the exit, and waits for one more second.
    pub fn flush_before_exit(&self) {
        let is_busy = |state: &mut State| state.writing.is_some() || !state.lines.is_empty();
        let mut state = self.0.state.lock();
        self.0.line_written.wait_while_for(&mut state, is_busy, FLUSH_TIMEOUT);

        // This keeps only the newest line, because `shrink_to` never drops it.
        state.shrink_to(0);
        self.0.line_written.wait_while_for(&mut state, is_busy, LAST_LINE_TIMEOUT);
    }
}

impl Shared {
    fn write_lines(&self, mut output: impl Write) {
        let mut state = self.state.lock();
        loop {
            let Some(line) = state.pop() else {
                self.line_added.wait(&mut state);
                continue;
            };

            // The lock is released first, because the write can block.
            state.writing = Some(line.logged_at);
            drop(state);
            let result = output.write_all(&line.bytes);

            state = self.state.lock();
            if result.is_err() {
                state.dropped = state.dropped.saturating_add(1);
            }
            state.writing = None;
            state.error = result.err().map(|error| error.to_string());
            self.line_written.notify_all();
        }
    }
}

impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn a_full_pipe_costs_the_oldest_lines_which_are_counted_but_never_the_last() {
        const LINES: usize = 4096;
        let (reader, writer) = io::pipe().unwrap();
        let queue = LogQueue::new(writer);

        for number in 1..=LINES {
            queue.push(format!("{number:01023}\n").into_bytes());
        }
        assert!(queue.0.state.lock().bytes <= MAX_QUEUED_BYTES);

        queue.flush_before_exit();
        let status = queue.status();
        assert!(status.delay >= LAST_LINE_TIMEOUT && status.error.is_none(), "{status:?}");

        let numbers = BufReader::new(reader).lines().map(|line| line.unwrap().parse().unwrap());
        let before_last = numbers.take_while(|number: &usize| *number != LINES).count();
        assert_eq!(before_last + 1 + usize::try_from(status.dropped).unwrap(), LINES);
    }

    #[test]
    fn a_closed_pipe_is_reported() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        let queue = LogQueue::new(writer);

        // A child process of another test may hold the read end for a moment.
        while queue.status().error.is_none() {
            queue.push(b"lost\n".to_vec());
            queue.flush_before_exit();
        }

        assert_eq!(queue.status().dropped, 1);
    }
}
