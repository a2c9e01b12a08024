//! The mail that announces a change of the mail settings. It is sent with the old settings.

use holdfast_client::console::time;
use holdfast_core::domain::AuditRecord;
use holdfast_service::{Context, ServiceError};

use super::{Mail, MailError, Mailer, SendError, author};

const SUBJECT: &str = "The mail settings of Holdfast were changed";

/// The unsent mails of one announcement.
pub(crate) struct Announcement<'a> {
    mailer: &'a Mailer,
    unsent: Vec<Mail>,
    /// The last permanent refusal of a recipient.
    refusal: Option<MailError>,
}

impl Mailer {
    /// Composes the mail to the administrators about these `setting-change` records.
    pub(crate) async fn announcement(
        &self,
        context: &Context,
        records: &[AuditRecord],
    ) -> Result<Announcement<'_>, ServiceError> {
        let describe = |record: &AuditRecord| {
            let who = author(record);
            format!("{}\n  by {who}, {}\n", record.details, time(record.time.as_millis()))
        };
        let body = format!(
            "{SUBJECT}.\nThis is the last mail with the old settings.\n\n{}\n\
             If you did not expect this, check `holdfast settings history`.\n",
            records.iter().map(describe).collect::<String>()
        );
        let people = context.administrators().await?;
        let unsent = self.address_to_people(context, SUBJECT, &body, &people)?;
        Ok(Announcement { mailer: self, unsent, refusal: None })
    }
}

impl Announcement<'_> {
    /// Makes one attempt for each unsent mail. Returns the reason if another attempt is needed.
    ///
    /// # Errors
    /// Fails if a mail is undelivered and no further attempt can help.
    pub(crate) async fn send(&mut self) -> Result<Option<MailError>, MailError> {
        let mut temporary = None;
        for mail in std::mem::take(&mut self.unsent) {
            match self.mailer.send(&mail).await {
                Ok(()) => {}
                Err(SendError::Rejected(error)) => self.refusal = Some(error),
                // Retries with a password that has been replaced would lock the account.
                Err(SendError::Unavailable(MailError::Server(error))) if error.is_permanent() => {
                    return Err(error.into());
                }
                Err(SendError::Deferred(error) | SendError::Unavailable(error)) => {
                    self.unsent.push(mail);
                    temporary = Some(error);
                }
            }
        }
        self.refusal.take_if(|_| temporary.is_none()).map_or(Ok(temporary), Err)
    }
}
