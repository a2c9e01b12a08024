//! Audit log forwarding: which records a destination still needs, and how far forwarding has
//! progressed.
//!
//! The leader forwards. Its progress is replicated, so that the next leader resumes from there.
//! Records sent after the last replicated position may be sent again.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_core::domain::{Actor, AuditRecord, Text, User, UserDomains, limits};
use holdfast_state::{CommandBody, Destination, Forwarded, StateMeta, query};

use crate::context::new_request_id;
use crate::{Context, ServiceError};

/// How far the delivery of notification mail has progressed.
#[derive(Debug)]
pub struct MailProgress {
    /// The sequence number of the last audit record that was considered for mail.
    pub read: u64,
    /// The disclosures up to that record that have undelivered mail.
    pub pending: Vec<AuditRecord>,
}

/// Returns the progress report that `to` has received the records up to `sequence`.
fn progress_at(to: Destination, sequence: u64) -> Forwarded {
    let none = Forwarded::default();
    match to {
        Destination::File => Forwarded { file: sequence, ..none },
        Destination::Syslog => Forwarded { syslog: sequence, ..none },
        Destination::Webhook => Forwarded { webhook: sequence, ..none },
        Destination::Mail => Forwarded { mail: sequence, ..none },
    }
}

impl Context {
    /// Returns true if this server is responsible for forwarding audit records: it is the leader of
    /// an initialised cluster.
    pub fn is_forwarder(&self) -> Result<bool, ServiceError> {
        // The forwarding progress cannot be recorded before the cluster is bootstrapped.
        Ok(self.consensus().is_leader() && self.state_meta()?.cluster.is_some())
    }

    /// Returns the next audit records to forward to destination `to`. The result is empty if the
    /// destination is up to date or another server is responsible. `sent` is the last sequence
    /// number that this server has sent.
    pub async fn records_to_forward(
        &self,
        to: Destination,
        sent: u64,
    ) -> Result<Vec<AuditRecord>, ServiceError> {
        if !self.is_forwarder()? {
            return Ok(Vec::new());
        }

        let last_forwarded = query::forwarded(self.consensus().state_store())?.last(to);
        self.records_after(last_forwarded.max(sent)).await
    }

    /// Returns the page of audit records that follows the record `sequence`.
    pub async fn records_after(&self, sequence: u64) -> Result<Vec<AuditRecord>, ServiceError> {
        let from = sequence.saturating_add(1);
        self.scan(move |view| query::audit_records(view, from, u64::MAX, limits::MAX_PAGE_ITEMS))
            .await
    }

    /// Records in the replicated state that destination `to` has received all audit records up to
    /// sequence number `last`.
    ///
    /// # Errors
    /// The caller should retry after a failure.
    pub async fn note_forwarded(&self, to: Destination, last: u64) -> Result<(), ServiceError> {
        let body = CommandBody::NoteForwarded(progress_at(to, last));
        self.propose_as(self.node_proposer(), new_request_id(), body).await?;
        Ok(())
    }

    /// Returns the progress of notification mail, as the replicated state records it.
    pub async fn mail_progress(&self) -> Result<MailProgress, ServiceError> {
        self.scan(|view| {
            let Forwarded { mail, mail_pending, .. } = query::forwarded(view)?;
            let mut pending = Vec::new();
            for sequence in mail_pending {
                pending.extend(query::audit_records(view, sequence, sequence, 1)?);
            }

            // When mail is first configured, start at the head of the log, so that no mail is sent
            // for earlier disclosures.
            let has_started = mail != 0;
            let read = if has_started { mail } else { StateMeta::load(view)?.audit.sequence };
            Ok(MailProgress { read, pending })
        })
        .await
    }

    /// Records in the replicated state that notification mail is finished up to audit record
    /// `read`, except for the disclosures in `pending`. Proposes nothing if the state already
    /// records that.
    ///
    /// # Errors
    /// The caller should retry after a failure.
    pub async fn note_mailed(&self, read: u64, pending: BTreeSet<u64>) -> Result<(), ServiceError> {
        let forwarded = query::forwarded(self.consensus().state_store())?;
        if read <= forwarded.mail && forwarded.mail_pending.is_subset(&pending) {
            return Ok(());
        }

        let progress = Forwarded { mail_pending: pending, ..progress_at(Destination::Mail, read) };
        let body = CommandBody::NoteForwarded(progress);
        self.propose_as(self.node_proposer(), new_request_id(), body).await?;
        Ok(())
    }

    /// Returns the host name of the device that an audit record's key belongs to, and the
    /// users to notify ([`query::users_to_notify`]).
    pub fn affected_host_and_users(
        &self,
        record: &AuditRecord,
    ) -> Result<(Text, query::UsersToNotify), ServiceError> {
        let Some(protector) = record.protector else { return Ok(Default::default()) };
        let view = self.consensus().state_store();
        let key = query::key(view, protector, record.version)?;
        let Some(key) = key else { return Ok(Default::default()) };

        Ok((key.summary.host_name, query::users_to_notify(view, protector, record.version)?))
    }

    /// Returns the records of all keys of the disclosure that `first` begins. The list is empty if
    /// `first` is a later record of its disclosure, so that each disclosure is listed once.
    pub fn records_of_disclosure(
        &self,
        first: &AuditRecord,
    ) -> Result<Vec<AuditRecord>, ServiceError> {
        let view = self.consensus().state_store();

        // Also read the record before `first`, to detect whether `first` begins its disclosure.
        let from = first.sequence.saturating_sub(1);
        let last = StateMeta::load(view)?.audit.sequence;
        let mut records = query::audit_records(view, from, last, limits::MAX_BOOT_KEYS + 1)?;

        records.retain(|record| {
            (record.log_index, record.request_id, record.action)
                == (first.log_index, first.request_id, first.action)
        });
        if records.iter().any(|record| record.sequence < first.sequence) {
            records.clear();
        }

        Ok(records)
    }

    /// Returns the users of the device that an audit record names; none if it names none.
    pub fn users_of_device(&self, record: &AuditRecord) -> Result<Vec<User>, ServiceError> {
        let Some(device) = record.device else { return Ok(Vec::new()) };
        Ok(query::all_users(self.consensus().state_store(), device)?)
    }

    /// Returns the rule that decides which user names are one person, from the local state.
    pub fn user_domains(&self) -> Result<UserDomains, ServiceError> {
        Ok(query::user_domains(self.consensus().state_store())?)
    }

    /// Returns the rule that decides which address template applies to a user. It depends only on
    /// the setting and the templates, and not on what devices report, so that no device can stop
    /// the notifications of another device's users.
    pub fn mail_domains(&self) -> Result<UserDomains, ServiceError> {
        Ok(query::trusted_user_domains(self.consensus().state_store(), &[])?)
    }

    /// Returns the credentials whose role or access an audit record has ended.
    pub async fn removed_people(&self, record: AuditRecord) -> Result<Vec<Actor>, ServiceError> {
        self.scan(move |view| query::removed_people(view, &record)).await
    }

    /// Returns the current administrators, and the administrators who were removed shortly before
    /// the record `last`.
    pub async fn recent_administrators(
        &self,
        last: AuditRecord,
    ) -> Result<Vec<Actor>, ServiceError> {
        self.scan(move |view| query::recent_administrators(view, &last)).await
    }

    /// Returns the age of the oldest audit record not yet forwarded to `to`, or zero if the
    /// destination is up to date.
    pub fn forwarding_lag(&self, to: Destination) -> Result<Duration, ServiceError> {
        let view = self.consensus().state_store();
        let forwarded = query::forwarded(view)?;
        let next = if to == Destination::Mail
            && let Some(pending) = forwarded.mail_pending.first()
        {
            *pending
        } else {
            forwarded.last(to).saturating_add(1)
        };

        let records = query::audit_records(view, next, u64::MAX, 1)?;
        let Some(oldest) = records.first() else { return Ok(Duration::ZERO) };
        let age_ms = self.now().as_millis().saturating_sub(oldest.time.as_millis());
        Ok(Duration::from_millis(age_ms))
    }
}
