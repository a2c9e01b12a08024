//! The audit chain on its way out: which records a destination lacks, and how far it has come.
//!
//! The server that leads forwards. How far it has come is replicated, so that the next one goes on from there; what was sent since may be sent
//! once more.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_core::domain::{AuditRecord, Text, User, limits};
use holdfast_replication::storage::view::View;
use holdfast_state::{CommandBody, Forwarded, Heads, StateVersion, StoreError, query};

use super::context::new_request_id;
use super::{Context, ServiceError, host_names};

/// Where audit records are forwarded to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// A file.
    File,
    /// A collector of logs.
    Syslog,
    /// A webhook.
    Webhook,
    /// The users of devices, by mail.
    Mail,
}

impl Destination {
    /// Its name in metrics and log lines.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::File => "file",
            Self::Syslog => "syslog",
            Self::Webhook => "webhook",
            Self::Mail => "mail",
        }
    }

    fn reached(self, sequence: u64) -> Forwarded {
        let none = Forwarded::default();
        match self {
            Self::File => Forwarded { file: sequence, ..none },
            Self::Syslog => Forwarded { syslog: sequence, ..none },
            Self::Webhook => Forwarded { webhook: sequence, ..none },
            Self::Mail => Forwarded { mail: sequence, ..none },
        }
    }

    const fn of(self, forwarded: &Forwarded) -> u64 {
        match self {
            Self::File => forwarded.file,
            Self::Syslog => forwarded.syslog,
            Self::Webhook => forwarded.webhook,
            Self::Mail => forwarded.mail,
        }
    }
}

/// Returns the records, each with the current host name of its device.
fn named(view: &View, records: Vec<AuditRecord>) -> Result<Vec<(AuditRecord, Text)>, StoreError> {
    let names = host_names(view, &records)?;
    let named = |record: AuditRecord| {
        let name = record.device.and_then(|device| names.get(&device));
        (record, name.cloned().unwrap_or_default())
    };
    Ok(records.into_iter().map(named).collect())
}

impl Context {
    /// Returns whether this server is the one that forwards.
    ///
    /// # Errors
    /// If the local store fails.
    pub fn forwards(&self) -> Result<bool, ServiceError> {
        // Before that, how far it has come can't be recorded.
        Ok(self.consensus().leads() && self.heads()?.version >= StateVersion::COMPLIANCE)
    }

    /// The next records that a destination lacks, each with what its device calls itself now; none if it has all, or another server has to
    /// send them. `sent` is the last that this server has sent.
    ///
    /// # Errors
    /// If the local store fails.
    pub async fn to_forward(
        &self,
        to: Destination,
        sent: u64,
    ) -> Result<Vec<(AuditRecord, Text)>, ServiceError> {
        if !self.forwards()? {
            return Ok(Vec::new());
        }
        let known = to.of(&query::forwarded(self.consensus().view())?);
        self.records_after(known.max(sent)).await
    }

    /// Returns the page of audit records that follows the record `sequence`, each with the host
    /// name of its device.
    ///
    /// # Errors
    /// If the local store fails.
    pub async fn records_after(
        &self,
        sequence: u64,
    ) -> Result<Vec<(AuditRecord, Text)>, ServiceError> {
        let from = sequence.saturating_add(1);
        self.scan(move |view| {
            named(view, query::audit_records(view, from, u64::MAX, limits::PAGE_ITEMS)?)
        })
        .await
    }

    /// Has the cluster know that a destination has got all records up to this one.
    ///
    /// # Errors
    /// If no majority records it: call again.
    pub async fn note_forwarded(&self, to: Destination, last: u64) -> Result<(), ServiceError> {
        let body = CommandBody::NoteForwarded(to.reached(last));
        self.propose_as(self.own(), new_request_id(), body).await.map(drop)
    }

    /// Returns the last audit record that was considered for mail, and the disclosures up to it
    /// that have undelivered mail.
    ///
    /// # Errors
    /// If the local store fails.
    pub async fn mail_progress(&self) -> Result<(u64, Vec<AuditRecord>), ServiceError> {
        self.scan(|view| {
            let Forwarded { mail, mail_pending, .. } = query::forwarded(view)?;
            let mut pending = Vec::new();
            for sequence in mail_pending {
                pending.extend(query::audit_records(view, sequence, sequence, 1)?);
            }
            // Disclosures from before mail was configured get none.
            let read = if mail == 0 { Heads::load(view)?.audit.sequence } else { mail };
            Ok((read, pending))
        })
        .await
    }

    /// Replicates that all mail up to the record `read` is finished, except for the disclosures in
    /// `pending`. Proposes nothing if the state already has that.
    ///
    /// # Errors
    /// If no majority records it: call again.
    pub async fn note_mailed(&self, read: u64, pending: BTreeSet<u64>) -> Result<(), ServiceError> {
        let known = query::forwarded(self.consensus().view())?;
        if read <= known.mail && known.mail_pending.is_subset(&pending) {
            return Ok(());
        }
        let reached = Forwarded { mail_pending: pending, ..Destination::Mail.reached(read) };
        let body = CommandBody::NoteForwarded(reached);
        self.propose_as(self.own(), new_request_id(), body).await.map(drop)
    }

    /// Returns the host name of the installation that an audit record's key belongs to, and the
    /// users to notify: its present users, and those who were known when the key was escrowed.
    ///
    /// # Errors
    /// If the local store fails.
    pub fn concerned(&self, record: &AuditRecord) -> Result<(Text, Vec<User>), ServiceError> {
        let Some(protector) = record.protector else { return Ok(Default::default()) };
        let key = query::key(self.consensus().view(), protector, record.version)?;
        let Some(key) = key else { return Ok(Default::default()) };
        let mut users = key.summary.users;
        for former in key.users_at_escrow {
            if !users.iter().any(|user| user.is_same(&former)) {
                users.push(former);
            }
        }
        Ok((key.summary.host_name, users))
    }

    /// For how long the oldest record that a destination lacks has been waiting; zero if it has all.
    ///
    /// # Errors
    /// If the local store fails.
    pub fn forwarding_lag(&self, to: Destination) -> Result<Duration, ServiceError> {
        let view = self.consensus().view();
        let forwarded = query::forwarded(view)?;
        let pending = forwarded.mail_pending.first().filter(|_| to == Destination::Mail);
        let next = pending.copied().unwrap_or_else(|| to.of(&forwarded).saturating_add(1));
        let oldest = query::audit_records(view, next, next, 1)?;
        let waited =
            |record: &AuditRecord| self.now().as_millis().saturating_sub(record.time.as_millis());
        Ok(Duration::from_millis(oldest.first().map_or(0, waited)))
    }
}
