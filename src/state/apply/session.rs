//! Portal login sessions. As for every command of a portal user, the node that received the request
//! has verified the user's identity and roles.

use std::collections::BTreeSet;

use holdfast_core::domain::{Actor, AuditAction, AuditOutcome, Role, Text};

use super::audit_fields::{AuditFields, action_of, detail_text};
use super::{Batch, Context, RuleResult};
use crate::query::{SCAN_RECORDS, Source as _, key_successor, session_from};
use crate::records::{Session, keys};
use crate::{Accepted, KeepSession, Rejection, Store, StoreError, Table, codec};

/// Maximum number of expired sessions that each new session deletes. It is greater than one, so
/// that the backlog shrinks.
const MAX_SESSIONS_PER_SWEEP: usize = 2;

impl<S: Store> Batch<'_, S> {
    /// Creates a portal session, or renews one with the current roles. `changed` in the response
    /// reports whether the session now exists; it does not if it has expired or the user has logged
    /// out in the meantime.
    pub(super) fn keep_session(
        &mut self,
        context: &Context<'_>,
        keep: &KeepSession,
    ) -> RuleResult<Accepted> {
        let (person, roles) = (&context.command.actor, &context.command.roles);
        if !matches!(person, Actor::Oidc(_)) {
            let action = action_of(&context.command.body);
            return Err(Rejection::NotGranted { actor: person.clone(), action }.into());
        }
        let now = self.meta.time;
        let (session, previous_roles) = if keep.number == 0 {
            self.sweep_sessions()?;
            self.observe_domains(&keep.accounts, &Text::default())?;
            let session = Session {
                number: context.position.index,
                digest: keep.digest,
                person: person.clone(),
                roles: roles.clone(),
                accounts: keep.accounts.clone(),
                begun_at: now,
                renewed_at: now,
            };
            (session, None)
        } else {
            let found = session_from(&self.txn, keep.number)?.filter(|session| {
                session.digest == keep.digest
                    && session.person == *person
                    && now < session.ends_at()
            });
            let Some(found) = found else { return Ok(Accepted::Done { changed: false }) };
            let previous_roles = Some(found.roles.clone());
            let accounts = keep.accounts.clone();
            (Session { roles: roles.clone(), accounts, renewed_at: now, ..found }, previous_roles)
        };
        let key = keys::sequence(session.number);
        self.txn.put(Table::Sessions, &key, codec::encode(&session))?;
        if previous_roles.as_ref() != Some(roles) {
            // The account links the login to the user, so that an erasure finds the login.
            let audit_fields = AuditFields {
                user: session.accounts.first().cloned(),
                detail: detail_text(roles_detail(roles)),
                ..AuditFields::default()
            };
            self.record(context, AuditAction::Login, AuditOutcome::Ok, audit_fields);
        }
        Ok(Accepted::Done { changed: true })
    }

    /// Ends the actor's portal session on logout.
    pub(super) fn end_session(
        &mut self,
        context: &Context<'_>,
        number: u64,
    ) -> RuleResult<Accepted> {
        let found = session_from(&self.txn, number)?;
        let changed = found.is_some_and(|session| session.person == context.command.actor);
        if changed {
            self.txn.remove(Table::Sessions, &keys::sequence(number))?;
            self.record(context, AuditAction::Logout, AuditOutcome::Ok, AuditFields::default());
        }
        Ok(Accepted::Done { changed })
    }

    /// Ends all sessions of a denied user, who must log in again if the denial is lifted.
    pub(super) fn end_sessions_of(&mut self, person: &Actor) -> Result<(), StoreError> {
        let mut from = Vec::new();
        loop {
            let records = self.txn.range(Table::Sessions, &[], &from, SCAN_RECORDS)?;
            for (key, _) in &records {
                let session: Option<Session> = self.txn.record(Table::Sessions, key)?;
                if session.is_some_and(|session| session.person == *person) {
                    self.txn.remove(Table::Sessions, key)?;
                }
            }
            match records.last() {
                Some((key, _)) if records.len() == SCAN_RECORDS => from = key_successor(key),
                _ => return Ok(()),
            }
        }
    }

    /// Deletes the expired sessions among the few oldest portal sessions, which have the lowest
    /// numbers.
    fn sweep_sessions(&mut self) -> Result<(), StoreError> {
        for (key, _) in self.txn.range(Table::Sessions, &[], &[], MAX_SESSIONS_PER_SWEEP)? {
            let session: Option<Session> = self.txn.record(Table::Sessions, &key)?;
            if session.is_some_and(|session| self.meta.time >= session.ends_at()) {
                self.txn.remove(Table::Sessions, &key)?;
            }
        }
        Ok(())
    }
}

fn roles_detail(roles: &BTreeSet<Role>) -> String {
    let names: Vec<_> = roles.iter().map(|role| role.as_str()).collect();
    if names.is_empty() { "without a role".to_owned() } else { format!("as {}", names.join(", ")) }
}
