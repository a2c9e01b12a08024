//! The faults that follow from the present values of this server's services.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use holdfast_core::faults::{Fault, FaultKind};
use holdfast_service::{Context, Sealing, ServiceError};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

use crate::retention::{Blocked, Retention};
use crate::running::RunningServices;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
/// Maximum time for which an audit record may wait to be forwarded.
const MAX_FORWARDING_LAG: Duration = Duration::from_secs(600);
/// Maximum number of elections that a healthy server starts in an hour.
const MAX_ELECTIONS_PER_HOUR: usize = 10;

/// The times of the most recent increments of a counter.
#[derive(Default)]
pub(crate) struct RecentEvents {
    total: u64,
    times: VecDeque<Instant>,
}

impl RecentEvents {
    /// Returns whether the counter, which is now `total`, has grown by more than `limit` within
    /// `window`.
    pub(super) fn exceed(&mut self, total: u64, limit: usize, window: Duration) -> bool {
        let previous_total = std::mem::replace(&mut self.total, total);

        // Keep the times of only the newest `limit + 1` events, newest first. The limit is exceeded
        // exactly if the oldest of these events is within the window.
        for _ in (previous_total..total).take(limit + 1) {
            self.times.push_front(Instant::now());
        }
        self.times.truncate(limit + 1);

        self.times.get(limit).is_some_and(|oldest| oldest.elapsed() < window)
    }
}

/// The services from which this server's checked reports take further faults.
pub(crate) struct LocalFaults {
    pub(crate) context: Arc<Context>,
    pub(crate) sealing: Arc<Sealing>,
    pub(crate) running: Arc<RunningServices>,
    pub(crate) retention: Arc<Retention>,
    /// The number of calls that were refused because of overload.
    pub(crate) shed: Counter,
    pub(crate) events: Mutex<BTreeMap<FaultKind, RecentEvents>>,
}

impl LocalFaults {
    /// Returns the present faults. The consensus thread calls this, so it reads only memory.
    pub(super) fn current(&self) -> Vec<Fault> {
        let counters = self.context.counters();
        let block_reason = self.retention.blocked();
        let block_label = Blocked::LABELS
            .into_iter()
            .find(|(reason, _)| block_reason == Some(*reason))
            .map(|(_, label)| label);
        let disclosure_check = self.context.check_local_disclosure(&self.sealing);

        let mut faults = Vec::new();
        if let Some(conflict) = self.context.chain_conflict() {
            faults.push(Fault::new(FaultKind::AuditChainConflict, conflict));
        }
        if counters.self_test_failed() {
            faults.push(Fault::new(FaultKind::SelfTestFailed, ""));
        }
        if counters.invalid_keys() > 0 {
            faults.push(Fault::new(FaultKind::InvalidKeys, ""));
        }
        if let Some(label) = block_label {
            faults.push(Fault::new(FaultKind::AuditRetentionBlocked, label));
        }
        if let Err(refusal) = disclosure_check {
            faults.push(Fault::new(FaultKind::CannotDisclose, refusal));
        }

        faults.extend(self.frequent_events());
        faults
    }

    fn frequent_events(&self) -> Vec<Fault> {
        let syslog = self.running.syslog.lock().clone();
        let lost = syslog.map_or(0, |sender| sender.lost());
        let elections = self.context.consensus().elections();

        let mut events = self.events.lock();
        let mut faults = Vec::new();
        for (kind, total, limit, window) in [
            (FaultKind::FrequentElections, elections, MAX_ELECTIONS_PER_HOUR, HOUR),
            (FaultKind::Overload, self.shed.get(), 0, MINUTE),
            (FaultKind::CheckpointsLost, lost, 0, 24 * HOUR),
        ] {
            if events.entry(kind).or_default().exceed(total, limit, window) {
                faults.push(Fault::new(kind, ""));
            }
        }

        faults
    }

    /// Reports the destinations for which audit records have been waiting too long.
    pub(super) fn check_forwarding(&self) -> Result<(), ServiceError> {
        let forwarders = self.running.forwarders.lock().clone();
        let mut late = Vec::new();
        for forwarder in forwarders.values() {
            if forwarder.lag()? > MAX_FORWARDING_LAG {
                late.push(forwarder.destination().as_str());
            }
        }

        let result = if late.is_empty() { Ok(()) } else { Err(late.join(", ")) };
        self.context.consensus().faults().report_or_clear(FaultKind::AuditNotForwarded, &result);
        Ok(())
    }
}
