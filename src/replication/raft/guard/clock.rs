//! Reports a clock that is in doubt, and keeps the clock of an idle cluster current.

use std::time::Duration;

use holdfast_core::domain::{Actor, RequestId};
use holdfast_core::faults::FaultKind;
use holdfast_state::{ClockStatus, Command, CommandBody, codec};

use super::ticker::Ticker;
use crate::raft::node::Node;

/// Interval between checks of the clock.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum elapsed time that is not yet recorded in the log, in milliseconds. Unrecorded time is
/// lost if all servers stop, so this limit must be well below the tolerated clock skew.
const MAX_UNLOGGED_MS: u64 = 300_000;

/// Checks the clock until the node stops.
pub(super) async fn watch(node: Node) {
    let mut tick = Ticker::new(node.inner.started, POLL_INTERVAL);
    while !node.is_stopping() {
        tick.tick().await;

        let link = &node.inner.link;
        let applied = node.inner.applied.meta();
        let mut current = applied.clone();
        let has_changed = current.advance_clock(link.time.reading(applied.elapsed_ms()));

        match describe_fault(&node, current.clock_status()) {
            Some(detail) => node.faults().report(FaultKind::Clock, detail),
            None => node.faults().clear(FaultKind::Clock),
        }

        let is_outdated = has_changed
            || !current.clock_status().is_same_kind(applied.clock_status())
            || current.elapsed_ms().saturating_sub(applied.elapsed_ms()) >= MAX_UNLOGGED_MS;
        if is_outdated && applied.cluster.is_some() && node.is_leader() {
            log_clock(&node).await;
        }
    }
}

/// Proposes an empty command, whose only effect is to record the leader's clock readings in the
/// replicated state.
async fn log_clock(node: &Node) {
    let command = Command {
        salt: Default::default(),
        address: None,
        actor: Actor::Node(node.inner.identity.id),
        certificate: None,
        claims: Default::default(),
        request_id: RequestId::new(holdfast_core::runtime::random_uuid()),
        time: node.inner.link.time.now(),
        body: CommandBody::Refusals(Vec::new()),
    };

    // The next check repeats a failed proposal, and other monitors report its cause.
    if let Err(error) = node.inner.link.propose(codec::encode_command(&command)).await {
        tracing::debug!(%error, "failed to write the clock to the log");
    }
}

/// Returns the description of this node's clock fault, or `None` if the clock is trusted. The text
/// suggests no command line, because the web console shows it too.
fn describe_fault(node: &Node, status: ClockStatus) -> Option<String> {
    let time = &node.inner.link.time;
    if time.clock_is_ahead() {
        return Some(
            "this server's clock is more than 10 minutes ahead of the other servers' clocks, so it \
             proposes no writes: correct it"
                .to_owned(),
        );
    }

    match status {
        ClockStatus::Ahead(by) => Some(format!(
            "the clock is {} ahead of the time that the cluster has counted: correct the time \
             source; if the clock is right, because all servers were stopped or suspended, this \
             alarm ends within 24 hours",
            format_duration(by)
        )),
        ClockStatus::Behind(by) => Some(format!(
            "the clock is {} behind the time that the cluster has counted: correct the time \
             source; if the clock is right, two administrators must accept it \
             (see \"Accept the clocks\" in the manual)",
            format_duration(by)
        )),
        ClockStatus::Trusted if time.clock_is_behind() => Some(
            "this server's clock is more than 10 minutes behind the other servers' clocks: \
             correct it"
                .to_owned(),
        ),
        ClockStatus::Trusted => None,
    }
}

/// Formats a duration in the largest unit of which it has at least two, rounded to the nearest.
fn format_duration(duration: Duration) -> String {
    match duration.as_secs().saturating_add(30) / 60 {
        minutes @ 0..120 => format!("{minutes} minutes"),
        minutes @ 120..2880 => format!("{} hours", (minutes + 30) / 60),
        minutes => format!("{} days", (minutes + 720) / 1440),
    }
}
