//! Portal login sessions. As for every command of a portal user, the node that received the request
//! has verified the user's identity and groups.

use holdfast_core::domain::{
    Actor, AuditAction, AuditCode, AuditDetails, AuditOutcome, DenialSubject, Detail, Grants,
    Right, SettingGroup, Text, Timestamp,
};

use crate::apply::audit::fields::AuditFields;
use crate::apply::{Batch, Context, RuleResult, require_node};
use crate::bounds::{MAX_SESSIONS_PER_SWEEP, UNLOCK_TTL_MS};
use crate::query::{
    SCAN_RECORDS, Source as _, credentials_from, granted_from, key_successor, login_attempts_from,
    session_from, settings_from,
};
use crate::records::{LoginAttempts, Session, keys};
use crate::{
    Accepted, Command, CommandBody, KeepSession, LoginAttempt, Rejection, StoreError, Table, codec,
};

impl Batch<'_> {
    /// Rejects claims that were verified under earlier login settings. A change of these settings
    /// ends the sessions, but a request may still be in flight. In two-person mode, every new
    /// command with outdated claims is rejected. In standard mode, only starting or renewing a
    /// session is rejected, so that the author of a wrong setting can still correct it.
    pub(in crate::apply) fn refuse_outdated_login(&self, context: &Context<'_>) -> RuleResult<()> {
        let Command { actor, claims, body, .. } = context.command;
        let needs_current_login =
            self.meta.mode.is_two_person() || matches!(body, CommandBody::KeepSession(_));
        if matches!(actor, Actor::Oidc(_))
        && needs_current_login
            && !context.is_released
            // The retried command may be the one that changed the settings.
            && !self.is_remembered(context)
                        && claims.login_digest
                            != settings_from(&self.txn, &[SettingGroup::Login])?.login_digest()
        {
            return Err(Rejection::LoginOutdated.into());
        }

        Ok(())
    }

    /// Creates a portal session, or renews one with the current roles. `changed` in the response
    /// reports whether the session now exists; it does not if it has expired or the user has logged
    /// out in the meantime.
    pub(in crate::apply) fn keep_session(
        &mut self,
        context: &Context<'_>,
        keep: &KeepSession,
    ) -> RuleResult<Accepted> {
        let person = &context.command.actor;
        let claims = &context.command.claims;
        if !matches!(person, Actor::Oidc(_)) {
            let action = context.command.body.audit_action();
            return Err(Rejection::NotGranted { actor: person.clone(), action }.into());
        }

        let now = self.meta.time;
        let grants = granted_from(&self.txn, person, claims)?;
        let has_role = !grants.is_empty();

        let is_new_session = keep.number == 0;
        let (session, has_new_access) = if is_new_session {
            self.sweep_sessions()?;
            self.observe_domains(&keep.accounts, &Text::default())?;
            let session = Session {
                number: context.position.index,
                digest: keep.digest,
                person: person.clone(),
                claims: claims.clone(),
                accounts: keep.accounts.clone(),
                has_role,
                begun_at: now,
                renewed_at: now,
                certificate: None,
                is_unused_link: false,
                has_changed_login: false,
            };
            (session, true)
        } else {
            let stored = session_from(&self.txn, keep.number)?.filter(|session| {
                session.digest == keep.digest
                    && session.person == *person
                    && session.claims.is_self_service_only == claims.is_self_service_only
                    && now < session.ends_at()
            });
            let Some(stored) = stored else { return Ok(Accepted::Done { changed: false }) };

            let has_new_access =
                stored.claims.groups != claims.groups || stored.has_role != has_role;
            let session = Session {
                claims: claims.clone(),
                accounts: keep.accounts.clone(),
                has_role,
                renewed_at: now,
                has_changed_login: false,
                ..stored
            };
            (session, has_new_access)
        };

        let key = keys::sequence(session.number);
        self.txn.put(Table::Sessions, &key, codec::encode(&session))?;

        // Audit a new session, and a renewal only if the user's groups or access have changed.
        if has_new_access {
            let port = claims.is_self_service_only.then_some(AuditCode::SelfServicePort);
            // Recording the account links the login to the user, so that an erasure of the user
            // also finds the login.
            let audit_fields = AuditFields {
                user: session.accounts.first().cloned(),
                details: role_details(&grants).with_all(Detail::Event, port),
                ..AuditFields::default()
            };
            self.record(context, AuditAction::Login, AuditOutcome::Ok, audit_fields);
        }

        Ok(Accepted::Done { changed: true })
    }

    /// Ends the actor's portal session on logout.
    pub(in crate::apply) fn end_session(
        &mut self,
        context: &Context<'_>,
        number: u64,
    ) -> RuleResult<Accepted> {
        let stored = session_from(&self.txn, number)?;
        let changed = stored.is_some_and(|session| session.person == context.command.actor);
        if changed {
            self.txn.remove(Table::Sessions, &keys::sequence(number))?;
            self.record(context, AuditAction::Logout, AuditOutcome::Ok, AuditFields::default());
        }

        Ok(Accepted::Done { changed })
    }

    /// Counts a login attempt. `changed` in the response is false if the account has reached its
    /// limit. An attempt over the limit is never sent to a domain controller, so it is not counted
    /// and does not extend the time window.
    pub(in crate::apply) fn count_login_attempt(
        &mut self,
        context: &Context<'_>,
        attempt: &LoginAttempt,
    ) -> RuleResult<Accepted> {
        require_node(context)?;

        let old_attempts = login_attempts_from(&self.txn, &attempt.login)?;
        let new_attempts = old_attempts.try_add_attempt(attempt, self.meta.time);
        if let Some(attempts) = &new_attempts {
            let key = keys::login_attempts(&attempt.login);
            self.txn.put(Table::Tallies, &key, codec::encode(attempts))?;
        }

        Ok(Accepted::Done { changed: new_attempts.is_some() })
    }

    /// Resets an account's count of login attempts.
    pub(in crate::apply) fn clear_login_attempts(
        &mut self,
        context: &Context<'_>,
        login: &Actor,
    ) -> RuleResult<Accepted> {
        require_node(context)?;
        self.txn.remove(Table::Tallies, &keys::login_attempts(login))?;
        Ok(Accepted::Done { changed: true })
    }

    /// Discards an account's count of login attempts at an administrator's request.
    pub(in crate::apply) fn unlock_login(
        &mut self,
        context: &Context<'_>,
        login: &Actor,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeDenials)? {
            return Ok(accepted);
        }

        let until_ms = self.meta.time.as_millis().saturating_add(UNLOCK_TTL_MS);
        let unlocked_until = Timestamp::from_millis(until_ms);
        let attempts = LoginAttempts { unlocked_until, ..LoginAttempts::default() };
        self.txn.put(Table::Tallies, &keys::login_attempts(login), codec::encode(&attempts))?;

        self.finish_effective_change(context)
    }

    /// Ends the sessions and the login links that depend on a denied identity or certificate. Their
    /// user must log in again if the denial is lifted.
    pub(super) fn end_denied_sessions(
        &mut self,
        subject: &DenialSubject,
    ) -> Result<(), StoreError> {
        match subject {
            DenialSubject::Identity(actor) => {
                let credentials = credentials_from(&self.txn, actor)?;
                self.end_sessions(|session| credentials.contains(&session.person))
            }
            DenialSubject::Certificate(denied) => self.end_sessions(|session| {
                session.certificate.is_some_and(|certificate| {
                    certificate.first == *denied || certificate.renewal == Some(*denied)
                })
            }),
            DenialSubject::AgentCa(_) => Ok(()),
        }
    }

    /// Ends all sessions and login links of a user.
    pub(in crate::apply) fn end_sessions_of(&mut self, person: &Actor) -> Result<(), StoreError> {
        self.end_sessions(|session| session.person == *person)
    }

    /// Ends the sessions that `is_affected` selects.
    pub(in crate::apply) fn end_sessions(
        &mut self,
        is_affected: impl Fn(&Session) -> bool,
    ) -> Result<(), StoreError> {
        self.update_sessions(|session| if is_affected(&session) { None } else { Some(session) })
    }

    /// Replaces each session with the result of `update`. Ends the session if `update` returns
    /// `None`.
    pub(in crate::apply) fn update_sessions(
        &mut self,
        update: impl Fn(Session) -> Option<Session>,
    ) -> Result<(), StoreError> {
        let mut from = Vec::new();
        loop {
            let records = self.txn.range(Table::Sessions, &[], &from, SCAN_RECORDS)?;
            for (key, _) in &records {
                let session: Option<Session> = self.txn.record(Table::Sessions, key)?;
                let updated_session = session.clone().and_then(&update);
                if updated_session == session {
                    continue;
                }
                match updated_session {
                    Some(new) => self.txn.put(Table::Sessions, key, codec::encode(&new))?,
                    None => self.txn.remove(Table::Sessions, key)?,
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
    pub(super) fn sweep_sessions(&mut self) -> Result<(), StoreError> {
        for (key, _) in self.txn.range(Table::Sessions, &[], &[], MAX_SESSIONS_PER_SWEEP)? {
            let session: Option<Session> = self.txn.record(Table::Sessions, &key)?;
            if session.is_some_and(|session| self.meta.time >= session.ends_at()) {
                self.txn.remove(Table::Sessions, &key)?;
            }
        }
        Ok(())
    }
}

/// Returns the roles of a login. A role that is limited to groups has one value for each group.
fn role_details(grants: &Grants) -> AuditDetails {
    let mut details = AuditDetails::default();
    for (role, scope) in grants.iter() {
        details = if scope.is_limited() {
            details.with_all(Detail::Roles, scope.groups().map(|group| format!("{role}:{group}")))
        } else {
            details.with(Detail::Roles, role)
        };
    }
    details
}
