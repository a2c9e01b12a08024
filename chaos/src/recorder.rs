//! Writes the history of a run: one event per line, in recording order, fsynced at a short
//! interval.

use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::history::{Event, Micros};

/// Maximum time for which a recorded event is only in the page cache.
const SYNC_INTERVAL: Duration = Duration::from_millis(50);

/// The writer of a run's history, shared by all tasks that record events.
///
/// An event has reached the kernel when [`Recorder::record`] returns, and reaches the disk shortly
/// afterwards. The history therefore survives a crash of this process, and a machine crash loses
/// only the most recent events.
#[derive(Debug)]
pub struct Recorder {
    began: Instant,
    path: PathBuf,
    file: Arc<Mutex<Output>>,
    stop: Mutex<Option<SyncThread>>,
}

/// The thread that syncs the history periodically.
#[derive(Debug)]
struct SyncThread {
    /// Dropping the sender stops the thread.
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

#[derive(Debug)]
struct Output {
    file: File,
    dirty: bool,
    /// The first failure, which invalidates all later events.
    failed: Option<String>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Every value behind these locks is consistent between any two statements, so poisoning can be
    // ignored.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Output {
    fn write(&mut self, line: &[u8]) {
        if self.failed.is_none() {
            match self.file.write_all(line) {
                Ok(()) => self.dirty = true,
                Err(error) => self.failed = Some(format!("write: {error}")),
            }
        }
    }

    /// Returns a duplicate descriptor if there is unsynced data. The caller syncs the duplicate
    /// without holding the lock, so that recording never waits for the disk.
    fn take_dirty(&mut self) -> Option<std::io::Result<File>> {
        let was_dirty = std::mem::take(&mut self.dirty);
        was_dirty.then(|| self.file.try_clone())
    }
}

fn sync(output: &Mutex<Output>) {
    let Some(file) = locked(output).take_dirty() else { return };
    if let Err(error) = file.and_then(|file| file.sync_data()) {
        locked(output).failed.get_or_insert_with(|| format!("fsync: {error}"));
    }
}

impl Recorder {
    /// Creates a new history file and starts the run's clock.
    ///
    /// # Errors
    /// Fails if the file already exists or cannot be created.
    pub fn create(path: &Path) -> anyhow::Result<Arc<Self>> {
        let file = OpenOptions::new()
            .append(true)
            .create_new(true)
            .open(path)
            .with_context(|| format!("creating {}", path.display()))?;
        let output = Arc::new(Mutex::new(Output { file, dirty: false, failed: None }));

        let (stop, stop_receiver) = channel();
        let thread_output = Arc::clone(&output);
        let thread = std::thread::Builder::new()
            .name("history".to_owned())
            .spawn(move || {
                while stop_receiver.recv_timeout(SYNC_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    sync(&thread_output);
                }
            })
            .context("a thread for the history")?;

        Ok(Arc::new(Self {
            began: Instant::now(),
            path: path.to_owned(),
            file: output,
            stop: Mutex::new(Some(SyncThread { stop, thread })),
        }))
    }

    /// Returns the microseconds since the start of the run.
    pub fn now(&self) -> Micros {
        Micros::try_from(self.began.elapsed().as_micros()).unwrap_or(Micros::MAX)
    }

    /// Converts an instant to microseconds since the start of the run.
    pub fn at(&self, moment: Instant) -> Micros {
        let elapsed = moment.saturating_duration_since(self.began).as_micros();
        Micros::try_from(elapsed).unwrap_or(Micros::MAX)
    }

    /// Records an event. Failures are reported by [`Recorder::finish`], which every valid run must
    /// call.
    pub fn record(&self, event: &Event) {
        let line = serde_json::to_vec(event).map(|mut line| {
            line.push(b'\n');
            line
        });

        let mut output = locked(&self.file);
        match line {
            Ok(line) => output.write(&line),
            Err(error) => {
                output.failed.get_or_insert_with(|| error.to_string());
            }
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Syncs the recorded events. More events may be recorded afterwards.
    ///
    /// # Errors
    /// Fails if any event so far was not stored durably.
    pub fn finish(&self) -> anyhow::Result<()> {
        if let Some(SyncThread { stop, thread }) = locked(&self.stop).take() {
            drop(stop);
            if thread.join().is_err() {
                anyhow::bail!("the thread that syncs the history panicked");
            }
        }

        sync(&self.file);
        match &locked(&self.file).failed {
            None => Ok(()),
            Some(reason) => anyhow::bail!("{} is incomplete: {reason}", self.path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_written_in_order_and_a_history_is_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        let recorder = Recorder::create(&path).unwrap();

        for name in ["warm-up", "faults"] {
            let at = recorder.now();
            recorder.record(&Event::Phase { at, name: name.to_owned() });
        }

        // Read before `finish`: the file must be up to date while the process is still running.
        let text = std::fs::read_to_string(&path).unwrap();
        let lines: Vec<Event> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let [Event::Phase { at: first, name }, Event::Phase { at: second, .. }] = &lines[..] else {
            panic!("{text}")
        };
        assert!(first <= second && name == "warm-up", "{text}");

        recorder.finish().unwrap();
        assert!(Recorder::create(&path).unwrap_err().to_string().contains("history.jsonl"));
    }

    #[test]
    fn write_failure_is_reported_by_finish() {
        let dir = tempfile::tempdir().unwrap();
        let recorder = Recorder::create(&dir.path().join("history.jsonl")).unwrap();
        locked(&recorder.file).file = File::open("/dev/null").unwrap();

        recorder.record(&Event::End { at: 0 });
        assert!(recorder.finish().unwrap_err().to_string().contains("is incomplete"));
    }
}
