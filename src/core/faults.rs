//! The kinds of faults, and the registry in which a server's tasks report them.
//!
//! Code that detects a fault reports it here, and nowhere else. The servers combine their reports
//! into one list, which the status command, the console, the metric and the mails all show.

mod announcements;
mod kinds;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

pub use announcements::{Announcement, Announcements, FaultKey};
pub use kinds::{Definition, FaultKind, Scope, Severity, StopEffect};

/// Minimum number of voters with which a cluster survives the failure of one voter.
pub const MIN_REDUNDANT_VOTERS: usize = 3;

/// Maximum length of a fault's description, in bytes. A description may quote a remote system.
const MAX_DETAIL_BYTES: usize = 1024;

/// The id of the next [`FaultReporter`]. Ids start at 1, because 0 is used for faults that are
/// reported directly through [`Faults`].
static NEXT_REPORTER: AtomicU64 = AtomicU64::new(1);

/// A fault in a server's status report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub kind: FaultKind,
    /// The error or the facts behind the fault; may be empty.
    pub detail: String,
    /// How long the fault has lasted, by the monotonic clock; zero if that is not known.
    pub duration: Duration,
    /// For a fault of a connection, the id of the node at the other end.
    pub peer: Option<u64>,
}

impl Fault {
    /// Creates a fault of unknown duration. Truncates `detail` to 1,024 bytes.
    pub fn new(kind: FaultKind, detail: impl Display) -> Self {
        let mut detail = detail.to_string();
        detail.truncate(detail.floor_char_boundary(MAX_DETAIL_BYTES));
        Self { kind, detail, duration: Duration::ZERO, peer: None }
    }
}

/// One reporter's report of a fault.
#[derive(Debug)]
struct Report {
    /// The start of the fault.
    since: Instant,
    detail: String,
}

/// The reports of the faults of one kind, by the id of their reporter.
type Reports = BTreeMap<u64, Report>;

/// The registry of one server's faults, with at most one for each kind. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Faults {
    failing: Arc<Mutex<BTreeMap<FaultKind, Reports>>>,
    reporter: u64,
}

impl Faults {
    /// Records a fault, and logs it if it is new.
    ///
    /// Every user who may read the cluster's status sees `detail`, so it must contain no secret. It
    /// is truncated to 1,024 bytes.
    pub fn report(&self, kind: FaultKind, detail: impl Display) {
        let Fault { detail, .. } = Fault::new(kind, detail);
        let is_new = {
            let mut failing = self.failing.lock();
            let reports = failing.entry(kind).or_default();

            // A fault keeps its original start time when it is reported again, or by another
            // reporter.
            let earliest = reports.values().map(|report| report.since).min();
            let since = earliest.unwrap_or_else(Instant::now);
            reports.insert(self.reporter, Report { since, detail: detail.clone() });
            earliest.is_none()
        };

        if is_new {
            tracing::warn!(
                component = %kind,
                detail,
                event = "component.failed",
                "a component has failed"
            );
        }
    }

    /// Ends a fault, and logs the recovery if the fault was present.
    pub fn clear(&self, kind: FaultKind) {
        if let Some(since) = self.withdraw(kind) {
            let failed_for_s = since.elapsed().as_secs();
            tracing::info!(component = %kind, failed_for_s, "a component works again");
        }
    }

    /// Removes this reporter's report of a fault. Returns the start of the fault if that was the
    /// last report of this kind, which means that the fault has ended.
    fn withdraw(&self, kind: FaultKind) -> Option<Instant> {
        let mut failing = self.failing.lock();
        let reports = failing.get_mut(&kind)?;
        let Report { since, .. } = reports.remove(&self.reporter)?;
        if !reports.is_empty() {
            return None;
        }

        failing.remove(&kind);
        Some(since)
    }

    /// Returns a reporter for a task that shares `kind` with other tasks, or that may end.
    pub fn reporter(&self, kind: FaultKind) -> FaultReporter {
        let reporter = NEXT_REPORTER.fetch_add(1, Ordering::Relaxed);
        FaultReporter { faults: Self { failing: Arc::clone(&self.failing), reporter }, kind }
    }

    /// Reports the error of `result`, or clears the fault if `result` is a success.
    pub fn report_or_clear<T, E: Display>(&self, kind: FaultKind, result: &Result<T, E>) {
        match result {
            Ok(_) => self.clear(kind),
            Err(error) => self.report(kind, error),
        }
    }

    /// Returns whether a fault of this kind is present.
    pub fn is_failing(&self, kind: FaultKind) -> bool {
        self.failing.lock().contains_key(&kind)
    }

    /// Returns the current faults, ordered by kind.
    pub fn current(&self) -> Vec<Fault> {
        let mut faults = Vec::new();
        for (kind, reports) in self.failing.lock().iter() {
            if let Some(Report { since, detail }) = reports.values().next() {
                faults.push(Fault { duration: since.elapsed(), ..Fault::new(*kind, detail) });
            }
        }

        faults
    }
}

/// A handle with which one task reports one kind of fault. The fault is present as long as at least
/// one reporter of that kind reports it.
///
/// Dropping the reporter withdraws its fault, so that a removed setting leaves no fault behind.
#[derive(Debug)]
pub struct FaultReporter {
    faults: Faults,
    kind: FaultKind,
}

impl FaultReporter {
    /// Records a fault, like [`Faults::report`].
    pub fn report(&self, detail: impl Display) {
        self.faults.report(self.kind, detail);
    }

    /// Ends this reporter's fault, like [`Faults::clear`].
    pub fn clear(&self) {
        self.faults.clear(self.kind);
    }

    /// Reports the error of `result`, or ends this reporter's fault if `result` is a success.
    pub fn report_or_clear<T, E: Display>(&self, result: &Result<T, E>) {
        self.faults.report_or_clear(self.kind, result);
    }
}

impl Drop for FaultReporter {
    fn drop(&mut self) {
        self.faults.withdraw(self.kind);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_repeated_fault_keeps_its_start_and_shows_the_newest_description() {
        let faults = Faults::default();
        faults.report(FaultKind::Webhook, "connection refused");
        tokio::time::advance(Duration::from_secs(5)).await;
        faults.report(FaultKind::Webhook, "timeout");

        assert_eq!(
            faults.current(),
            [Fault {
                duration: Duration::from_secs(5),
                ..Fault::new(FaultKind::Webhook, "timeout")
            }]
        );

        faults.report_or_clear(FaultKind::Webhook, &Ok::<(), String>(()));
        assert_eq!(faults.current(), []);
    }

    #[tokio::test]
    async fn a_component_fails_until_each_reporter_has_recovered_or_ended() {
        let faults = Faults::default();
        let [first, second] = [(); 2].map(|()| faults.reporter(FaultKind::SyslogServer));

        first.report("first");
        second.report("second");
        assert_eq!(faults.current().len(), 1);

        first.clear();
        faults.clear(FaultKind::SyslogServer);
        assert_eq!(faults.current()[0].detail, "second");

        drop(second);
        assert!(!faults.is_failing(FaultKind::SyslogServer));
    }

    #[tokio::test]
    async fn a_long_description_is_truncated_at_a_character_boundary() {
        let faults = Faults::default();
        faults.report(FaultKind::Webhook, "€".repeat(MAX_DETAIL_BYTES));
        assert_eq!(faults.current()[0].detail.len(), MAX_DETAIL_BYTES - 1);
    }
}
