//! Waits for a learner to catch up. The time that this takes depends on the state and the link, so
//! only a lack of progress is limited.

use std::time::Duration;

use holdfast_client::console::{CliError, Printer};
use holdfast_client::{Client, ClientError, ErrorKind, ErrorReason};
use holdfast_core::domain::NodeId;
use holdfast_proto::v1;
use tokio::time::Instant;

/// Time without progress after which the wait fails. It outlasts a reboot of either server.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Minimum interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of times that the transfer of a snapshot may start again. A transfer that always
/// breaks off would otherwise count as progress permanently.
const MAX_SNAPSHOT_RESTARTS: u32 = 5;
/// Maximum number of promotion requests, each of which writes an audit record. Section 4.2.1 of
/// Ongaro's dissertation suggests the same number of catch-up rounds.
const MAX_PROMOTION_ATTEMPTS: u32 = 10;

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
    snapshot: Option<(i32, u64)>,
    snapshot_restarts: u32,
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
                return self.report("has received nothing from the cluster yet").map(|()| false);
            }
            Err(error) => return self.report(&format!("has no status: {error}")).map(|()| false),
        };
        let own = status.joining.as_ref().filter(|_| status.node_id == self.node.get());
        let learner = match member(status, self.node).or(own) {
            Some(learner) if learner.reachable => learner,
            other => {
                let why = other.map_or("it is not a member", |learner| learner.error.as_str());
                return self.report(&format!("does not respond: {why}")).map(|()| false);
            }
        };
        self.record(learner)?;
        let leaders = status.members.iter().filter(|one| one.role() == v1::MemberRole::Leader);
        let last = leaders.map(|leader| leader.last_log_index).max();
        self.target = self.target.or(last);
        if self.target.take_if(|target| learner.applied_index >= *target).is_some() {
            return Ok(true);
        }
        self.report(&describe(learner, last)).map(|()| false)
    }

    /// Prints what the learner is doing or waiting for, as a predicate such as "is a learner".
    ///
    /// # Errors
    /// Fails after ten minutes without progress.
    pub fn report(&mut self, what: &str) -> Result<(), CliError> {
        let node = self.node;
        if self.progressed_at.elapsed() >= STALL_TIMEOUT {
            let minutes = STALL_TIMEOUT.as_secs() / 60;
            return Err(CliError::failed(format!(
                "server {node} has made no progress for {minutes} minutes, and {what}"
            )));
        }
        if self.printed_at.elapsed() >= PROGRESS_INTERVAL {
            self.printer.progress(format!("server {node} {what}"));
            self.printed_at = Instant::now();
        }
        Ok(())
    }

    fn record(&mut self, learner: &v1::MemberStatus) -> Result<(), CliError> {
        let log = learner.last_log_index.saturating_add(learner.applied_index);
        let snapshot = learner.incoming_snapshot.map(|one| (one.phase, one.done_bytes));
        let snapshot = snapshot.or(self.snapshot);
        if log > self.log || snapshot != self.snapshot {
            self.progressed_at = Instant::now();
        }
        self.snapshot_restarts += u32::from(snapshot < self.snapshot);
        (self.log, self.snapshot) = (log.max(self.log), snapshot);
        if self.snapshot_restarts > MAX_SNAPSHOT_RESTARTS {
            return Err(CliError::failed(format!(
                "the transfer of the snapshot to server {} has started again {} times; the leader's log has the cause",
                self.node, self.snapshot_restarts
            )));
        }
        Ok(())
    }
}

/// Returns the status of the member `node`.
pub fn member(status: &v1::GetStatusResponse, node: NodeId) -> Option<&v1::MemberStatus> {
    let has_id = |spec: &v1::NodeSpec| spec.node_id == node.get();
    status.members.iter().find(|member| member.node.as_ref().is_some_and(has_id))
}

/// Describes what a learner is doing. `last` is the leader's last log index, if it is known.
fn describe(learner: &v1::MemberStatus, last: Option<u64>) -> String {
    if let Some(snapshot) = learner.incoming_snapshot {
        let phase = match snapshot.phase() {
            v1::SnapshotPhase::Receiving | v1::SnapshotPhase::Unspecified => "receiving",
            v1::SnapshotPhase::Verifying => "verifying",
            v1::SnapshotPhase::Installing => "installing",
        };
        let [done, size] = [snapshot.done_bytes, snapshot.size_bytes]
            .map(|bytes| format!("{}.{}", bytes / 1_000_000, bytes / 100_000 % 10));
        return format!("is {phase} the snapshot: {done} of {size} MB");
    }
    let of = last.map(|last| format!(" of {last}")).unwrap_or_default();
    let disk = if learner.disk_low { ", and is low on disk space" } else { "" };
    format!("has applied {}{of} log entries{disk}", learner.applied_index)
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
    let (mut catch_up, mut attempts) = (CatchUp::new(printer, node), 0);
    loop {
        let is_ready = match client.status(true).await {
            Err(error) if error.kind() != ErrorKind::Unavailable => return Err(error.into()),
            // The leader decides about a voter, and about a node that is not a member.
            Ok(status)
                if status.joining.is_none() && member(&status, node).is_none_or(|it| it.voter) =>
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
