//! Waits for a learner to catch up. The duration depends on the size of the state and the speed of
//! the link, so there is no overall timeout. The wait fails only if the learner stops making
//! progress.

use std::time::Duration;

use holdfast_client::console::{CliError, Estimate, Printer, Unit};
use holdfast_client::{Client, ClientError, ErrorKind, ErrorReason};
use holdfast_core::domain::NodeId;
use holdfast_proto::v1::{self, SnapshotPhase};
use tokio::time::Instant;

/// Time without progress after which the wait fails. It outlasts a reboot of either server.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Minimum interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of times that the transfer of a snapshot may start again. A transfer that always
/// breaks off would otherwise count as progress permanently.
const MAX_SNAPSHOT_RESTARTS: u32 = 5;
/// Maximum number of promotion requests, each of which writes an audit record. Section 4.2.1 of
/// Ongaro's dissertation suggests the same number of catch-up rounds.
const MAX_PROMOTION_ATTEMPTS: u32 = 10;

/// The steps in which a learner catches up, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Waiting,
    Snapshot(SnapshotPhase),
    Log,
}

/// The progress of an incoming snapshot. A later phase compares greater than an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SnapshotProgress {
    phase: i32,
    done_bytes: u64,
}

/// The progress of one learner, as successive status responses show it.
#[derive(Debug)]
pub struct CatchUp {
    printer: Printer,
    node: NodeId,
    /// The leader's last log index at the start of the current round.
    target: Option<u64>,
    /// The highest sum of the learner's last and applied log indexes.
    log: u64,
    /// The phase and the processed bytes of the snapshot when it was last seen.
    snapshot: Option<SnapshotProgress>,
    snapshot_restarts: u32,
    /// The step in which the learner was last seen, and the estimate of its remaining time.
    step: Option<(Step, Estimate)>,
    progressed_at: Instant,
    printed_at: Instant,
}

impl CatchUp {
    /// Starts to watch the learner `node`.
    pub fn new(printer: Printer, node: NodeId) -> Self {
        let now = Instant::now();
        Self {
            printer,
            node,
            target: None,
            log: 0,
            snapshot: None,
            snapshot_restarts: 0,
            step: None,
            progressed_at: now,
            printed_at: now,
        }
    }

    /// Prints the progress that `status` shows. Returns true when a round ends, which is when the
    /// learner has applied all entries that the leader had at the start of the round.
    ///
    /// # Errors
    /// Fails after ten minutes without progress, or if the snapshot starts again too often.
    pub fn observe(
        &mut self,
        status: Result<&v1::GetStatusResponse, &ClientError>,
    ) -> Result<bool, CliError> {
        let status = match status {
            Ok(status) => status,
            Err(error) if error.has_reason(ErrorReason::ClusterNotInitialised) => {
                self.report("has received nothing from the cluster yet")?;
                return Ok(false);
            }
            Err(error) => {
                self.report(&format!("has no status: {error}"))?;
                return Ok(false);
            }
        };

        let joining =
            if status.node_id == self.node.get() { status.joining.as_ref() } else { None };
        let learner = match member(status, self.node).or(joining) {
            Some(learner) if learner.reachable => learner,
            other => {
                let reason = other.map_or("it is not a member", |learner| learner.error.as_str());
                self.report(&format!("does not respond: {reason}"))?;
                return Ok(false);
            }
        };
        self.track_progress(learner)?;

        let leader = status
            .members
            .iter()
            .filter(|member| member.role() == v1::MemberRole::Leader)
            .max_by_key(|leader| leader.last_log_index);
        self.target = self.target.or(leader.map(|leader| leader.last_log_index));
        if self.target.is_some_and(|target| learner.applied_index >= target) {
            self.target = None;
            return Ok(true);
        }

        let disk = if learner.disk_low { ", and is low on disk space" } else { "" };
        let activity = self.describe_step(learner, leader) + disk;
        self.report(&activity)?;
        Ok(false)
    }

    /// Describes the learner's current step, with its remaining time.
    fn describe_step(
        &mut self,
        learner: &v1::MemberStatus,
        leader: Option<&v1::MemberStatus>,
    ) -> String {
        let building = leader.and_then(|leader| leader.building_snapshot);
        let has_empty_log = learner.last_log_index == 0;
        let (step, done, total) = match (learner.incoming_snapshot, building, leader) {
            (Some(snapshot), ..) => {
                (Step::Snapshot(snapshot.phase()), snapshot.done_bytes, snapshot.size_bytes)
            }
            (_, Some(building), _) if has_empty_log => {
                (Step::Waiting, building.done_records, building.total_records)
            }
            (.., Some(leader)) => (Step::Log, learner.applied_index, leader.last_log_index),
            (.., None) if has_empty_log => {
                return "is waiting for the leader, which may be preparing a snapshot".to_owned();
            }
            (.., None) => return format!("has applied {} log entries", learner.applied_index),
        };

        // Each step has its own estimate. If the step has changed, drop the old estimate, so that a
        // new one is started below.
        self.step.take_if(|(last, _)| *last != step);
        let (_, estimate) = self.step.get_or_insert_with(|| (step, Estimate::start(done)));

        let (activity, unit) = match step {
            Step::Waiting => ("is waiting for the leader's snapshot:", Unit::Items("records")),
            Step::Snapshot(SnapshotPhase::Installing) => {
                ("is installing the snapshot:", Unit::Bytes)
            }
            Step::Snapshot(_) => ("is receiving the snapshot:", Unit::Bytes),
            Step::Log => ("has applied", Unit::Items("log entries")),
        };
        format!("{activity} {}", estimate.describe(done, total, unit))
    }

    /// Prints what the learner is doing or waiting for, as a predicate such as "is a learner".
    ///
    /// # Errors
    /// Fails after ten minutes without progress.
    pub fn report(&mut self, activity: &str) -> Result<(), CliError> {
        let node = self.node;
        if self.progressed_at.elapsed() >= STALL_TIMEOUT {
            let minutes = STALL_TIMEOUT.as_secs() / 60;
            return Err(CliError::failed(format!(
                "server {node} has made no progress for {minutes} minutes, and {activity}"
            )));
        }

        if self.printed_at.elapsed() >= PROGRESS_INTERVAL {
            self.printer.progress(format!("server {node} {activity}"));
            self.printed_at = Instant::now();
        }

        Ok(())
    }

    fn track_progress(&mut self, learner: &v1::MemberStatus) -> Result<(), CliError> {
        // Receiving an entry and applying one both count as progress, and both increase this sum.
        let log = learner.last_log_index.saturating_add(learner.applied_index);
        let snapshot = learner
            .incoming_snapshot
            .map(|incoming| SnapshotProgress {
                phase: incoming.phase,
                done_bytes: incoming.done_bytes,
            })
            .or(self.snapshot);
        if log > self.log || snapshot != self.snapshot {
            self.progressed_at = Instant::now();
        }

        // A snapshot's progress goes backwards only if its transfer has started again.
        if snapshot < self.snapshot {
            self.snapshot_restarts += 1;
        }
        self.log = log.max(self.log);
        self.snapshot = snapshot;
        if self.snapshot_restarts > MAX_SNAPSHOT_RESTARTS {
            return Err(CliError::failed(format!(
                "the transfer of the snapshot to server {} has started again {} times; the \
                 leader's log has the cause",
                self.node, self.snapshot_restarts
            )));
        }

        Ok(())
    }
}

/// Returns the status of the member `node`.
pub fn member(status: &v1::GetStatusResponse, node: NodeId) -> Option<&v1::MemberStatus> {
    status.members.iter().find(|member| {
        member.node.as_ref().is_some_and(|spec: &v1::NodeSpec| spec.node_id == node.get())
    })
}

/// Waits until a learner has caught up, and promotes it. The call can be repeated.
///
/// # Errors
/// Fails if the learner stalls ([`CatchUp::observe`]), or the cluster refuses the promotion.
pub async fn promote_when_caught_up(
    printer: Printer,
    client: &Client,
    node: NodeId,
) -> Result<v1::PromoteNodeResponse, CliError> {
    let mut catch_up = CatchUp::new(printer, node);
    let mut attempts = 0;
    loop {
        let is_ready = match client.status_of_all_members_with_leader().await {
            Err(error) if error.kind() != ErrorKind::Unavailable => return Err(error.into()),
            // A node that is already a voter, or is not a member, has nothing to catch up on. Send
            // the request at once, and let the leader accept or refuse it.
            Ok(status)
                if status.joining.is_none()
                    && member(&status, node).is_none_or(|member| member.voter) =>
            {
                true
            }
            status => catch_up.observe(status.as_ref())?,
        };

        if is_ready {
            attempts += 1;
            match client.promote(node).await {
                Err(error) if can_retry(&error) && attempts < MAX_PROMOTION_ATTEMPTS => {
                    printer.progress(format!("server {node} has no vote yet: {error}"));
                }
                result => return Ok(result?),
            }
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn can_retry(error: &ClientError) -> bool {
    error.has_reason(ErrorReason::LearnerNotCaughtUp) || error.kind() == ErrorKind::Unavailable
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a status in which the leader has `last` entries, and learner 4 has these.
    fn status(last: u64, applied: u64, received: Option<u64>) -> v1::GetStatusResponse {
        let member = |node_id, role: v1::MemberRole, index| v1::MemberStatus {
            node: Some(v1::NodeSpec { node_id, ..Default::default() }),
            reachable: true,
            role: role.into(),
            last_log_index: index,
            applied_index: index,
            ..Default::default()
        };

        let mut learner = member(4, v1::MemberRole::Learner, applied);
        learner.incoming_snapshot = received.map(|done_bytes| v1::IncomingSnapshot {
            phase: 1,
            done_bytes,
            size_bytes: 1 << 30,
        });

        let members = vec![member(1, v1::MemberRole::Leader, last), learner];
        v1::GetStatusResponse { members, ..Default::default() }
    }

    fn catch_up() -> CatchUp {
        CatchUp::new(Printer::default(), NodeId::new(4))
    }

    #[tokio::test(start_paused = true)]
    async fn slow_progress_is_awaited_for_hours_and_a_stall_for_ten_minutes() {
        let mut catch_up = catch_up();
        let steps = (1..10).map(|n| status(50, 0, Some(n)));
        for step in steps.chain((1..10).map(|n| status(50, n, None))) {
            tokio::time::advance(STALL_TIMEOUT / 2).await;
            assert!(!catch_up.observe(Ok(&step)).unwrap());
        }

        tokio::time::advance(Duration::from_secs(599)).await;
        assert!(!catch_up.observe(Ok(&status(60, 9, None))).unwrap());

        tokio::time::advance(Duration::from_secs(1)).await;
        let error = catch_up.observe(Ok(&status(70, 9, None))).unwrap_err().to_string();
        assert!(error.contains("10 minutes, and has applied 9 of 70 log entries"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn round_ends_although_the_log_grows() {
        let mut catch_up = catch_up();
        let steps = [(50, 0), (60, 49), (70, 50), (80, 60)];

        let ended = steps.map(|(last, at)| catch_up.observe(Ok(&status(last, at, None))).unwrap());
        assert_eq!(ended, [false, false, true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn snapshot_may_start_again_five_times() {
        let mut catch_up = catch_up();
        for received in [[Some(1), Some(9), None]; 6].concat() {
            catch_up.observe(Ok(&status(50, 0, received))).unwrap();
        }

        assert!(catch_up.observe(Ok(&status(50, 0, Some(1)))).is_err());
    }
}
