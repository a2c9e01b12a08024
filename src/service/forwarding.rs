//! The audit chain on its way out: which records a destination lacks, and how far it has come.
//!
//! The server that leads forwards. How far it has come is replicated, so that the next one goes on from there; what was sent since may be sent
//! once more.

use std::time::Duration;

use super::context::new_request_id;
use super::{Context, ServiceError, host_names};
use crate::domain::{AuditRecord, Text, User, limits};
use crate::state::{CommandBody, Forwarded, StateVersion, query};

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

    const fn reached(self, sequence: u64) -> Forwarded {
        let none = Forwarded { file: 0, syslog: 0, webhook: 0, mail: 0 };
        match self {
            Self::File => Forwarded { file: sequence, ..none },
            Self::Syslog => Forwarded { syslog: sequence, ..none },
            Self::Webhook => Forwarded { webhook: sequence, ..none },
            Self::Mail => Forwarded { mail: sequence, ..none },
        }
    }

    const fn of(self, forwarded: Forwarded) -> u64 {
        match self {
            Self::File => forwarded.file,
            Self::Syslog => forwarded.syslog,
            Self::Webhook => forwarded.webhook,
            Self::Mail => forwarded.mail,
        }
    }
}

impl Context {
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
        // Before that, how far it has come can't be recorded.
        if !self.consensus().leads() || self.heads()?.version < StateVersion::COMPLIANCE {
            return Ok(Vec::new());
        }
        self.scan(move |view| {
            let from = to.of(query::forwarded(view)?).max(sent).saturating_add(1);
            let records = query::audit_records(view, from, u64::MAX, limits::PAGE_ITEMS)?;
            let names = host_names(view, &records)?;
            let named = |record: AuditRecord| {
                let name = record.device.and_then(|device| names.get(&device));
                (record, name.cloned().unwrap_or_default())
            };
            Ok(records.into_iter().map(named).collect())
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

    /// The last record, if nothing was ever forwarded there: what came before mail was configured is no news to anybody.
    ///
    /// # Errors
    /// If the local store fails.
    pub fn first_to_tell(&self) -> Result<Option<u64>, ServiceError> {
        let begun = Destination::Mail.of(query::forwarded(self.consensus().view())?) != 0;
        Ok(if begun { None } else { Some(self.heads()?.audit.sequence) })
    }

    /// Returns the users to notify about an audit record: the present users of the installation
    /// that its key belongs to, and the users who were known when the key was escrowed.
    ///
    /// # Errors
    /// If the local store fails.
    pub fn concerned(&self, record: &AuditRecord) -> Result<Vec<User>, ServiceError> {
        let Some(protector) = record.protector else { return Ok(Vec::new()) };
        let key = query::key(self.consensus().view(), protector, record.version)?;
        let Some(key) = key else { return Ok(Vec::new()) };
        let mut users = key.summary.users;
        for former in key.users_at_escrow {
            if !users.iter().any(|user| user.is_same(&former)) {
                users.push(former);
            }
        }
        Ok(users)
    }

    /// For how long the oldest record that a destination lacks has been waiting; zero if it has all.
    ///
    /// # Errors
    /// If the local store fails.
    pub fn forwarding_lag(&self, to: Destination) -> Result<Duration, ServiceError> {
        let view = self.consensus().view();
        let next = to.of(query::forwarded(view)?).saturating_add(1);
        let oldest = query::audit_records(view, next, next, 1)?;
        let waited =
            |record: &AuditRecord| self.now().as_millis().saturating_sub(record.time.as_millis());
        Ok(Duration::from_millis(oldest.first().map_or(0, waited)))
    }
}
