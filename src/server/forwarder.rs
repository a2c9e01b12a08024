//! Audit records on their way to whoever watches them: a file, the collector of logs, a webhook.
//!
//! The server that leads sends them, in order. A destination that fails gets them later, and holds up no other. Each record gets there at
//! least once: what a leader had sent when it was lost may come again from the next one.

use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::evidence::event;
use holdfast_core::causes::with_causes;
use holdfast_core::domain::{AuditPosition, AuditRecord, Text, limits};
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use tokio::time::MissedTickBehavior;

use super::checkpoints::open_or_make;
use super::mailer::{Delivery, MailError, Mailer};
use super::renewal::Renewal;
use super::syslog::{Backoff, Collector, CollectorError, Origin};
use super::webhook::{Webhook, WebhookError};
use crate::service::{Context, Destination, ServiceError};

/// How often the chain is looked at.
const LOOK: Duration = Duration::from_secs(1);
/// Most bytes that are sent at once, but for a single record that is longer: less than web servers commonly take.
const BATCH_BYTES: usize = 512 * 1024;

/// Why records were not forwarded.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("the audit chain can't be read, or how far it was forwarded can't be recorded")]
    Service(#[from] ServiceError),
    #[error("{}", .0.display())]
    File(PathBuf, #[source] std::io::Error),
    #[error("the collector doesn't get them")]
    Collector(#[from] CollectorError),
    #[error("the webhook doesn't take them")]
    Webhook(#[from] WebhookError),
    #[error("users can't be told of disclosures")]
    Mail(#[from] Arc<MailError>),
    #[error("a record can't be written as JSON")]
    Format(#[from] serde_json::Error),
    #[error("the server is stopping")]
    CutOff(#[from] holdfast_core::runtime::CutOff),
}

/// How a destination is reached.
pub(super) enum Way {
    /// Lines are appended to this file.
    File(PathBuf),
    /// Messages go to the collector.
    Syslog(Arc<Collector>, Origin),
    /// A list is posted.
    Webhook(Box<Webhook>),
    /// Users are told of disclosures.
    Mail(Arc<Mailer>),
}

/// How far this server has come.
#[derive(Default)]
struct Progress {
    sent: u64,
    /// What the cluster knows of it.
    noted: u64,
    /// The mail that this server has to send, while it leads.
    mail: Option<Delivery>,
}

/// What became of looking for records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sent {
    /// There was nothing for this server to send.
    Nothing,
    /// Some were sent, and there may be more.
    Some { more: bool },
}

/// The next records, as they are sent.
struct Batch {
    last: AuditPosition,
    bytes: Vec<u8>,
}

/// Forwards to one destination.
pub(super) struct Forwarder {
    context: Arc<Context>,
    way: Way,
    /// Why this server's last try failed.
    failure: Mutex<Option<String>>,
}

impl Forwarder {
    pub(super) fn new(context: Arc<Context>, way: Way) -> Self {
        Self { context, way, failure: Mutex::default() }
    }

    /// Where it forwards to.
    pub(super) const fn to(&self) -> Destination {
        match self.way {
            Way::File(_) => Destination::File,
            Way::Syslog(..) => Destination::Syslog,
            Way::Webhook(_) => Destination::Webhook,
            Way::Mail(_) => Destination::Mail,
        }
    }

    /// Whether this server's last try failed.
    pub(super) fn failing(&self) -> bool {
        self.failure.lock().is_some()
    }

    /// For how long the oldest record has been waiting that the destination lacks, whichever server sends it.
    ///
    /// # Errors
    /// If the state can't be read.
    pub(super) fn lag(&self) -> Result<Duration, ServiceError> {
        self.context.forwarding_lag(self.to())
    }

    /// For ever.
    pub(super) async fn run(self: Arc<Self>, renewal: Arc<Renewal>) {
        let mut tick = tokio::time::interval(LOOK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut progress, mut backoff) = (Progress::default(), Backoff::new());
        let mut more = false;
        loop {
            // A long backlog doesn't wait for the clock.
            if !more {
                tick.tick().await;
            }
            let sent = self.forward(&renewal, &mut progress).await;
            if let Err(Failure::Service(ServiceError::Store(fault))) = &sent {
                self.context.report_fault(fault);
                return;
            }
            more = matches!(sent, Ok(Sent::Some { more: true }));
            self.report(&sent);
            match sent {
                Ok(_) => backoff = Backoff::new(),
                Err(_) => tokio::time::sleep(backoff.next(holdfast_core::runtime::draw())).await,
            }
        }
    }

    /// Sends the next records, if this server leads.
    async fn forward(&self, renewal: &Renewal, progress: &mut Progress) -> Result<Sent, Failure> {
        if let Way::Mail(mailer) = &self.way {
            return self.mail(mailer, progress).await;
        }
        let waiting = self.context.to_forward(self.to(), progress.sent).await?;
        let batch = self.batch(&waiting)?;
        if let Some(batch) = &batch {
            self.send(renewal, batch).await?;
            progress.sent = batch.last.sequence;
        }
        if progress.sent > progress.noted {
            self.context.note_forwarded(self.to(), progress.sent).await?;
            progress.noted = progress.sent;
        }
        let Some(batch) = batch else { return Ok(Sent::Nothing) };
        let all = waiting.last().map(|(record, _)| record.sequence);
        let more = waiting.len() == limits::PAGE_ITEMS || all != Some(batch.last.sequence);
        Ok(Sent::Some { more })
    }

    /// Takes one step of mail delivery, if this server leads.
    async fn mail(&self, mailer: &Arc<Mailer>, progress: &mut Progress) -> Result<Sent, Failure> {
        if !self.context.forwards()? {
            progress.mail = None;
            return Ok(Sent::Nothing);
        }
        let delivery = match &mut progress.mail {
            Some(delivery) => delivery,
            none => none.insert(Delivery::resume(&self.context, mailer).await?),
        };
        let more = delivery.step(&self.context).await?;
        delivery.outage().map_or(Ok(Sent::Some { more }), |error| Err(error.into()))
    }

    /// As many records as are sent at once; `None` if there are none.
    fn batch(&self, waiting: &[(AuditRecord, Text)]) -> Result<Option<Batch>, Failure> {
        let Some((first, _)) = waiting.first() else { return Ok(None) };
        let mut batch = Batch { last: first.head(), bytes: Vec::new() };
        for (record, host_name) in waiting {
            let line = event(record, self.context.cluster(), host_name.as_str())?;
            let begins = batch.bytes.is_empty();
            let piece = match &self.way {
                Way::Syslog(_, origin) => origin.record(self.context.cluster(), record, &line),
                Way::File(_) | Way::Mail(_) => [line.as_bytes(), b"\n"].concat(),
                Way::Webhook(_) => [if begins { b"[" } else { b"," }, line.as_bytes()].concat(),
            };
            if !begins && batch.bytes.len() + piece.len() > BATCH_BYTES {
                break;
            }
            batch.bytes.extend(piece);
            batch.last = record.head();
        }
        if matches!(self.way, Way::Webhook(_)) {
            batch.bytes.push(b']');
        }
        Ok(Some(batch))
    }

    async fn send(&self, renewal: &Renewal, batch: &Batch) -> Result<(), Failure> {
        match &self.way {
            Way::File(path) => {
                let (path, lines) = (path.clone(), batch.bytes.clone());
                let (path, written) = holdfast_core::runtime::blocking(move || {
                    let written = append(&path, &lines);
                    (path, written)
                })
                .await?;
                written.map_err(|error| Failure::File(path, error))
            }
            Way::Syslog(collector, _) => {
                collector.deliver(&renewal.identity(), &batch.bytes).await?;
                Ok(())
            }
            Way::Webhook(webhook) => {
                // By the hash: after a restore from a backup, numbers are used again for other records.
                let id = hex::encode(batch.last.hash);
                Ok(webhook.post(&id, self.context.now(), &batch.bytes).await?)
            }
            // Mail is sent per recipient: see `mail`.
            Way::Mail(_) => Ok(()),
        }
    }

    /// Says once why it fails, and once that it works again. Where there is nothing to send, perhaps because another server leads by now,
    /// nothing fails and nothing is shown to work.
    fn report(&self, sent: &Result<Sent, Failure>) {
        let (to, failure) =
            (self.to().as_str(), sent.as_ref().err().map(|error| with_causes(error)));
        let before = std::mem::replace(&mut *self.failure.lock(), failure.clone());
        match (sent, failure) {
            (_, Some(error)) if before.as_ref() != Some(&error) => {
                tracing::error!(error, to, "audit records can't be forwarded; retrying");
            }
            (Ok(Sent::Some { .. }), _) if before.is_some() => {
                tracing::info!(to, "audit records are forwarded again");
            }
            _ => {}
        }
    }
}

/// Appends lines and brings them to disk. The file is opened anew each time, so that it may be moved away.
fn append(path: &Path, lines: &[u8]) -> std::io::Result<()> {
    let (mut file, _) = open_or_make(path)?;
    let before = file.metadata()?.len();
    let mut last = [b'\n'];
    match file.read_exact_at(&mut last, before.saturating_sub(1)) {
        Err(error) if error.kind() != ErrorKind::UnexpectedEof => return Err(error),
        Ok(()) | Err(_) => {}
    }
    // Nothing is written that doesn't fit: whoever follows the file would take it for another one if it were cut off again.
    let length = u64::try_from(lines.len()).unwrap_or(u64::MAX).saturating_add(1);
    match fallocate(&file, FallocateFlags::KEEP_SIZE, before, length) {
        Err(error) if error != Errno::OPNOTSUPP => return Err(error.into()),
        Ok(()) | Err(_) => {}
    }
    // A crash has left half a line, which comes again as a whole one.
    let ended = if last == *b"\n" { Ok(()) } else { file.write_all(b"\n") };
    ended.and_then(|()| file.write_all(lines)).and_then(|()| file.sync_data())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_follow_one_another_also_after_half_a_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        append(&path, b"one\n").unwrap();
        append(&path, b"two\nthree\n").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"one\ntwo\nthree\n");
        std::fs::File::create(&path).unwrap().write_all(b"one\ntw").unwrap();
        append(&path, b"two\n").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"one\ntw\ntwo\n");
        assert!(append(Path::new("/dev/full/x"), b"one\n").is_err());
    }
}
