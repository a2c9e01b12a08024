//! The mail to the administrators about the start and the end of faults. It omits the details,
//! which can quote the configuration or a remote system.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use holdfast_client::with_causes;
use holdfast_core::backoff::Backoff;
use holdfast_core::domain::SettingGroup;
use holdfast_core::faults::{FaultKind, FaultReporter, Faults, MIN_REDUNDANT_VOTERS};
use holdfast_service::{Context, ServiceError};
use holdfast_state::query;
use lettre::message::Mailbox;
use tokio::time::Instant;

use super::{Mail, Mailer, SendError};

/// Maximum number of mails that wait for a recipient whom the mail server has deferred.
const MAX_DEFERRED_MAILS: usize = 256;
/// Maximum number of concurrent SMTP sessions.
const MAX_SESSIONS: usize = 4;
/// The delays after failed attempts, which with a wrong password could otherwise lock the account.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_secs(600));

/// The schedule of the attempts after a failure.
struct RetrySchedule {
    backoff: Backoff,
    next: Instant,
}

impl RetrySchedule {
    fn new() -> Self {
        Self { backoff: RETRY_BACKOFF, next: Instant::now() }
    }

    fn is_due(&self) -> bool {
        self.next <= Instant::now()
    }

    fn record(&mut self, is_success: bool) {
        if is_success {
            self.backoff.reset();
        } else {
            self.next = Instant::now() + self.backoff.next_delay();
        }
    }
}

/// The text of one mail about faults.
pub(crate) struct FaultMail {
    subject: Arc<str>,
    body: Arc<str>,
}

impl FaultMail {
    /// Returns the mail about the start or the end of `faults`, or `None` if there are none.
    pub(crate) fn compose(
        context: &Context,
        faults: &BTreeMap<FaultKind, Vec<u64>>,
        is_start: bool,
    ) -> Result<Option<Self>, ServiceError> {
        let Some((first, nodes)) = faults.first_key_value() else { return Ok(None) };

        let label = |kind: FaultKind| {
            if is_start { kind.definition().severity.as_str() } else { "resolved" }
        };
        let more = match faults.len() - 1 {
            0 => String::new(),
            count => format!(" (and {count} more)"),
        };
        let addresses = context.server_addresses();
        let summary = first.summary(nodes, &addresses);
        let subject = format!("Holdfast {}: {summary}{more}", label(*first));

        let mut lines = Vec::from_iter(restore_notice(context)?);
        for (kind, nodes) in faults {
            let label = label(*kind).to_uppercase();
            let definition = kind.definition();
            lines.push(format!("{label} ({kind}): {}", kind.summary(nodes, &addresses)));
            let remedy = [definition.remedy, definition.command].map(str::to_owned);
            lines.extend(remedy.into_iter().filter(|line| is_start && !line.is_empty()));
            lines.push(String::new());
        }

        lines.push("For all present faults and their details, run: holdfast cluster status".into());
        let settings = query::settings(context.consensus().state_store(), &[SettingGroup::Portal])?;
        let url = settings.get("portal.url");
        lines.extend(url.map(|url| format!("{}/cluster", url.trim_end_matches('/'))));

        lines.push(format!(
            "\nSent by server {} of cluster {}.",
            context.node(),
            context.cluster()
        ));
        for status in context.consensus().local_view().members {
            lines.push(format!("Server {}: {}", status.member.id, status.member.client_address));
        }

        Ok(Some(Self { subject: subject.into(), body: (lines.join("\n") + "\n").into() }))
    }
}

/// Returns the first paragraph of the mail of a cluster that may be a test restore. Such a cluster
/// has the id, the administrators and the portal's address of production.
fn restore_notice(context: &Context) -> Result<Option<String>, ServiceError> {
    let meta = context.state_meta()?;
    let members = context.consensus().local_view().members;
    let is_complete = meta.unconfirmed_restore().is_none()
        && members.len() >= MIN_REDUNDANT_VOTERS
        && !context.consensus().faults().is_failing(FaultKind::FormerMemberServing);
    if meta.restored.is_none() || is_complete {
        return Ok(None);
    }

    let addresses: Vec<_> =
        members.iter().map(|status| status.member.client_address.as_str()).collect();
    Ok(Some(format!(
        "This mail is about the restored cluster at {}.\n\
         If that is a test restore, change nothing on the production servers.\n",
        addresses.join(", ")
    )))
}

/// The delivery of the mail about faults, in one round after each check.
pub(crate) struct FaultOutbox {
    /// The administrators' addresses.
    recipients: Vec<Mailbox>,
    /// The mails that other recipients already have, oldest first.
    deferred: VecDeque<Mail>,
    /// Whether a mail is due in this round, and has reached nobody.
    has_unsent: bool,
    unsent_retry: RetrySchedule,
    deferred_retry: RetrySchedule,
    mail_server: FaultReporter,
    no_recipient: FaultReporter,
}

impl FaultOutbox {
    pub(crate) fn new(faults: &Faults) -> Self {
        Self {
            recipients: Vec::new(),
            deferred: VecDeque::new(),
            has_unsent: false,
            unsent_retry: RetrySchedule::new(),
            deferred_retry: RetrySchedule::new(),
            mail_server: faults.reporter(FaultKind::MailServer),
            no_recipient: faults.reporter(FaultKind::NoMailRecipient),
        }
    }

    /// Starts a round. The sender looks up the administrators in its own state, without a quorum.
    pub(crate) async fn prepare(
        &mut self,
        mailer: &Mailer,
        context: &Context,
        is_sender: bool,
    ) -> Result<(), ServiceError> {
        self.recipients.clear();
        if is_sender {
            self.recipients = mailer.addresses.of_administrators(context).await?;
        }

        if is_sender && self.recipients.is_empty() {
            self.no_recipient.report("");
        } else {
            self.no_recipient.clear();
        }
        Ok(())
    }

    /// Sends a mail to each administrator. Returns false if it reached nobody, and so remains due.
    pub(crate) async fn send(&mut self, mailer: &Mailer, text: &FaultMail) -> bool {
        if self.recipients.is_empty() || !self.unsent_retry.is_due() {
            self.has_unsent = true;
            return false;
        }

        let mut attempts = Vec::new();
        for to in self.recipients.iter().cloned() {
            let mail = Mail::new(to, Arc::clone(&text.subject), Arc::clone(&text.body));
            attempts.push(async move { (mailer.send(&mail).await, mail) });
        }
        let results: Vec<_> =
            futures::stream::iter(attempts).buffered(MAX_SESSIONS).collect().await;

        let is_sent = results.iter().any(|(result, _)| result.is_ok());
        for (result, mail) in results {
            match result {
                Ok(()) => {}
                Err(error) if is_sent => self.defer(mail, &error),
                Err(error) => self.mail_server.report(describe(&error)),
            }
        }

        self.has_unsent |= !is_sent;
        self.unsent_retry.record(is_sent);
        is_sent
    }

    /// Ends a round, and retries one deferred mail, so that these never delay a new mail for long.
    pub(crate) async fn finish(&mut self, mailer: &Mailer) {
        if !std::mem::take(&mut self.has_unsent) {
            self.mail_server.clear();
        }

        if !self.deferred_retry.is_due() {
            return;
        }

        let Some(mail) = self.deferred.pop_front() else { return };
        let sent = mailer.send(&mail).await;
        self.deferred_retry.record(sent.is_ok());
        if let Err(error) = sent {
            // The recipient's later mails move too, so that an end does not overtake its start.
            let (later, others): (VecDeque<_>, _) =
                self.deferred.drain(..).partition(|other| other.to == mail.to);
            self.deferred = others;
            self.defer(mail, &error);
            self.deferred.extend(later);
        }
    }

    fn defer(&mut self, mail: Mail, error: &SendError) {
        if matches!(error, SendError::Rejected(_)) || self.deferred.len() >= MAX_DEFERRED_MAILS {
            tracing::warn!(
                to = %mail.to,
                error = describe(error),
                event = "fault.mail_dropped",
                "the mail about a fault cannot be delivered to one administrator; check the address"
            );
        } else {
            self.deferred.push_back(mail);
        }
    }
}

fn describe(error: &SendError) -> String {
    let (SendError::Rejected(error) | SendError::Deferred(error) | SendError::Unavailable(error)) =
        error;
    with_causes(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn retries_slow_down_from_30_seconds_to_ten_minutes() {
        let mut retry = RetrySchedule::new();
        for seconds in [30, 60, 120, 240, 480, 600, 600] {
            assert!(retry.is_due());
            retry.record(false);
            assert_eq!((retry.next - Instant::now()).as_secs(), seconds);
            tokio::time::sleep_until(retry.next).await;
        }
    }
}
