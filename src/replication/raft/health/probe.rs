//! A health test that runs on demand. Only one instance runs at a time, and callers wait for it
//! only for a limited time.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use futures::future::BoxFuture;
use holdfast_core::domain::NodeId;
use holdfast_core::faults::{Announcements, Fault};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::raft::api::MemberReport;

/// How long the result of a successful test is reused. This also limits the work that callers can
/// cause.
const REUSE_PERIOD: Duration = Duration::from_secs(2);
/// How long a caller waits for a test that failed last time, so that a lasting fault does not slow
/// down every status.
const RETEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a test, with a human-readable error.
pub(in crate::raft) type Outcome = Result<(), String>;

/// A test that has ended.
#[derive(Clone)]
struct FinishedTest {
    started: Instant,
    outcome: Outcome,
}

#[derive(Default)]
struct ProbeState {
    running_since: Option<Instant>,
    /// The start and the result of the last test. The reuse period counts from the start, so the
    /// success of a slow test is never reused.
    last: Option<FinishedTest>,
}

/// The state of one repeated test. Clones share it.
#[derive(Clone, Default)]
pub(in crate::raft) struct Probe(watch::Sender<ProbeState>);

impl Probe {
    /// Returns a recent success, or else the result of the running test or of `test`. A test that
    /// takes longer than `timeout` counts as failed, but continues, so that a hung disk occupies
    /// only one thread.
    pub(super) async fn run(
        &self,
        timeout: Duration,
        test: BoxFuture<'static, Outcome>,
    ) -> Outcome {
        let last = self.0.borrow().last.clone();
        let (timeout, late_error) = match last {
            Some(FinishedTest { started, outcome: Ok(()) }) if started.elapsed() < REUSE_PERIOD => {
                return Ok(());
            }
            Some(FinishedTest { outcome: Err(error), .. }) => (RETEST_TIMEOUT, error),
            Some(_) | None => (timeout, format!("no response within {timeout:.1?}")),
        };

        // Start a test unless one is running. In both cases `started` ends up as the start time of
        // the running test, which identifies that test below.
        let mut started = Instant::now();
        let is_new = self.0.send_if_modified(|state| {
            let is_idle = state.running_since.is_none();
            started = *state.running_since.get_or_insert(started);
            is_idle
        });
        if is_new {
            let state = self.0.clone();
            tokio::spawn(async move {
                let outcome = test.await;
                let last = Some(FinishedTest { started, outcome });
                state.send_replace(ProbeState { running_since: None, last });
            });
        }

        let mut state = self.0.subscribe();
        let test_end = state.wait_for(|state| state.running_since != Some(started));
        let Ok(Ok(final_state)) = tokio::time::timeout_at(started + timeout, test_end).await else {
            return Err(late_error);
        };
        match &final_state.last {
            Some(last) => last.outcome.clone(),
            None => Err(late_error),
        }
    }
}

/// A function that returns the present faults of the layers above the node.
pub(in crate::raft) type FaultSource = Box<dyn Fn() -> Vec<Fault> + Send + Sync>;

/// The tests of one node, and their last results.
#[derive(Default)]
pub(crate) struct SelfCheck {
    pub(in crate::raft) connections: Mutex<BTreeMap<NodeId, Probe>>,
    pub(in crate::raft) disk: Probe,
    pub(in crate::raft) read: Probe,
    pub(in crate::raft) source: OnceLock<FaultSource>,
    /// The faults that this node's last tests found.
    pub(in crate::raft) last_faults: Mutex<Vec<Fault>>,
    /// The result of the last check of each member.
    pub(in crate::raft) reports: Mutex<BTreeMap<NodeId, Result<MemberReport, String>>>,
    pub(in crate::raft) announcements: Announcements,
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::future::{pending, ready};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(3);

    #[tokio::test(start_paused = true)]
    async fn a_success_is_reused_for_two_seconds_and_a_failure_never() {
        let probe = Probe::default();
        let failure = || Err("refused".to_owned());
        let run = |outcome: Outcome| probe.run(TIMEOUT, ready(outcome).boxed());

        assert_eq!(run(failure()).await, failure());
        assert_eq!(run(Ok(())).await, Ok(()));
        assert_eq!(run(failure()).await, Ok(()));

        tokio::time::advance(REUSE_PERIOD).await;
        assert_eq!(run(failure()).await, failure());

        let begun = Instant::now();
        assert_eq!(probe.run(TIMEOUT, pending().boxed()).await, failure());
        assert_eq!(begun.elapsed(), RETEST_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_test_is_waited_for_once_and_not_started_again() {
        let probe = Probe::default();
        let begun = Instant::now();

        probe.run(TIMEOUT, pending().boxed()).await.unwrap_err();
        probe.run(TIMEOUT, ready(Ok(())).boxed()).await.unwrap_err();
        assert_eq!(begun.elapsed(), TIMEOUT);
    }
}
