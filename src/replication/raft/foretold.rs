//! Planted bugs that answer a command before it is committed (`holdfast_core::planted`): as soon as it stands in the leader's own
//! log. What apply is going to say is found out by applying the log to the state as it is here, without keeping that.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_core::planted::{self, Plant};
use holdfast_state::{Applied, Command, CommandBody, Entry, codec};

use super::link::LeaderLink;
use super::scratch::foretell;
use crate::storage::wal::{LogEntry, Payload};

/// How often the log is looked at.
const LOOK: Duration = Duration::from_millis(1);

/// The answer to a command that this leader has in its own log only, if that is the bug.
pub async fn answer(link: &Arc<LeaderLink>, command: &Command) -> Option<Applied> {
    let foretell = match command.body {
        CommandBody::Escrow(_) => planted::is(Plant::AckBeforeCommit),
        CommandBody::Disclose(_) => planted::is(Plant::DiscloseBeforeAudit),
        _ => false,
    };
    let leads = link.leader().is_some_and(|leader| leader.id == link.id());
    if !foretell || !leads {
        return None;
    }
    let bytes = codec::encode_command(command);
    let (proposing, proposed) = (Arc::clone(link), bytes.clone());
    let mut proposal = tokio::spawn(async move { proposing.propose(proposed).await });
    loop {
        tokio::select! {
            biased;
            done = &mut proposal => return done.ok()?.ok(),
            () = tokio::time::sleep(LOOK) => {}
        }
        if let Some(applied) = foresee(link, &bytes) {
            return Some(applied);
        }
    }
}

/// What apply will say to a command that stands in the log and is not applied yet.
fn foresee(link: &LeaderLink, command: &Bytes) -> Option<Applied> {
    let next = link.applied.heads().position?.index + 1;
    let entries = link.wal.read(next, u64::MAX, usize::MAX).ok()?;
    let is_it =
        |entry: &LogEntry| matches!(&entry.payload, Payload::Command(bytes) if bytes == command);
    let place = entries.iter().position(is_it)?;
    let entries = entries.into_iter().take(place + 1).map(|entry| match entry.payload {
        Payload::Command(bytes) => (entry.id, Entry::Command(bytes)),
        Payload::Blank | Payload::Membership(_) => (entry.id, Entry::Blank),
    });
    foretell(&link.applied.view, entries)
}
