//! Who is logged in at the portal. The node that took the call has proven the person and their roles, as for each of their commands.

use std::collections::BTreeSet;

use holdfast_core::domain::{Actor, AuditAction, AuditOutcome, Role};

use super::facts::{Facts, action_of, words};
use super::{Batch, Context, Ruled};
use crate::query::{SCAN_RECORDS, Source as _, after, session_from};
use crate::records::{Session, keys};
use crate::{Accepted, KeepSession, Rejection, Store, StoreError, Table, codec};

/// Sessions whose time is over that each new one takes away: more than one, so that they become fewer.
const SWEPT: usize = 2;

impl<S: Store> Batch<'_, S> {
    /// Begins a session, or gives one other roles. Answers whether there is one now: who has logged out meanwhile has none.
    pub(super) fn keep_session(
        &mut self,
        context: &Context<'_>,
        keep: &KeepSession,
    ) -> Ruled<Accepted> {
        let (person, roles) = (&context.command.actor, &context.command.roles);
        if !matches!(person, Actor::Oidc(_)) {
            let action = action_of(&context.command.body);
            return Err(Rejection::NotGranted { actor: person.clone(), action }.into());
        }
        let now = self.heads.time;
        let (session, had) = if keep.number == 0 {
            self.sweep_sessions()?;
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
            let had = Some(found.roles.clone());
            let accounts = keep.accounts.clone();
            (Session { roles: roles.clone(), accounts, renewed_at: now, ..found }, had)
        };
        let key = keys::sequence(session.number);
        self.txn.put(Table::Sessions, &key, codec::encode(&session))?;
        if had.as_ref() != Some(roles) {
            let facts = Facts { detail: words(in_words(roles)), ..Facts::default() };
            self.record(context, AuditAction::Login, AuditOutcome::Ok, facts);
        }
        Ok(Accepted::Done { changed: true })
    }

    /// A person logs out.
    pub(super) fn end_session(&mut self, context: &Context<'_>, number: u64) -> Ruled<Accepted> {
        let found = session_from(&self.txn, number)?;
        let changed = found.is_some_and(|session| session.person == context.command.actor);
        if changed {
            self.txn.remove(Table::Sessions, &keys::sequence(number))?;
            self.record(context, AuditAction::Logout, AuditOutcome::Ok, Facts::default());
        }
        Ok(Accepted::Done { changed })
    }

    /// Somebody is denied: if that is taken back one day, they log in anew.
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
                Some((key, _)) if records.len() == SCAN_RECORDS => from = after(key),
                _ => return Ok(()),
            }
        }
    }

    /// The oldest have the lowest numbers.
    fn sweep_sessions(&mut self) -> Result<(), StoreError> {
        for (key, _) in self.txn.range(Table::Sessions, &[], &[], SWEPT)? {
            let session: Option<Session> = self.txn.record(Table::Sessions, &key)?;
            if session.is_some_and(|session| self.heads.time >= session.ends_at()) {
                self.txn.remove(Table::Sessions, &key)?;
            }
        }
        Ok(())
    }
}

fn in_words(roles: &BTreeSet<Role>) -> String {
    let names: Vec<_> = roles.iter().map(|role| role.as_str()).collect();
    if names.is_empty() { "without a role".to_owned() } else { format!("as {}", names.join(", ")) }
}
