//! Injected bugs (`holdfast_core::bug_injection`) that respond to a command before it is committed,
//! as soon as it is in the leader's own log. The result is predicted by applying the log to the
//! local state and discarding the changes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_core::bug_injection::{self, InjectedBug};
use holdfast_state::{Applied, Command, CommandBody, Entry, codec};

use crate::raft::scratch::dry_run;
use crate::raft::transport::link::LeaderLink;
use crate::storage::wal::Payload;

/// Interval between checks of whether the proposed command has reached the leader's own log.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Returns the predicted result of a command that is only in this leader's own log, if the
/// corresponding injected bug is enabled.
pub(in crate::raft) async fn answer(link: &Arc<LeaderLink>, command: &Command) -> Option<Applied> {
    let bug_enabled = match command.body {
        CommandBody::Escrow(_) => bug_injection::is(InjectedBug::AckBeforeCommit),
        CommandBody::Disclose(_) => bug_injection::is(InjectedBug::DiscloseBeforeAudit),
        _ => false,
    };
    let is_leader = link.leader().is_some_and(|leader| leader.id == link.id());
    if !bug_enabled || !is_leader {
        return None;
    }

    let bytes = codec::encode_command(command);
    let task_link = Arc::clone(link);
    let task_bytes = bytes.clone();
    let mut proposal = tokio::spawn(async move { task_link.propose(task_bytes).await });

    loop {
        tokio::select! {
            biased;
            done = &mut proposal => return done.ok()?.ok(),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }

        if let Some(applied) = predict_result(link, &bytes) {
            return Some(applied);
        }
    }
}

/// Predicts the result of a command that is in the log but not yet applied.
fn predict_result(link: &LeaderLink, command: &Bytes) -> Option<Applied> {
    let next = link.applied.meta().position?.index + 1;
    let entries = link.wal.read(next, u64::MAX, usize::MAX).ok()?;

    // Compare only the prefix, because the leader appends its clock reading to the command.
    let offset = entries.iter().position(
        |entry| matches!(&entry.payload, Payload::Command(bytes) if bytes.starts_with(command)),
    )?;

    let entries = entries.into_iter().take(offset + 1).map(|entry| match entry.payload {
        Payload::Command(bytes) => (entry.id, Entry::Command(bytes)),
        Payload::Blank | Payload::Membership(_) => (entry.id, Entry::Blank),
    });
    dry_run(&link.applied.state_store, entries)
}
