//! Portal sessions. They are replicated, so a login at one server is valid at all of them.
//!
//! Calls in a session are authorised like any other, with the groups that the identity provider
//! last returned. A denial takes effect immediately.

use holdfast_auth::{CODE_BYTES, Caller, KeyKind, LoggedIn, SessionKey, command_line_digest};
use holdfast_core::crypto::system_rng;
use holdfast_core::domain::{Actor, LoginClaims, Timestamp, limits};
use holdfast_state::{Accepted, CommandBody, KeepSession, Session, query};
use rand::RngExt as _;

use crate::context::new_request_id;
use crate::proposing::Proposer;
use crate::{Context, ServiceError};

/// How long a portal session's roles stay valid if they cannot be refreshed from the identity
/// provider, in milliseconds.
const ROLES_TTL_MS: u64 = 75 * 60_000;
/// Lifetime of a session that is not renewed, in milliseconds. It applies to sessions of the
/// command line, and to a person without a role, who is often at a colleague's computer.
const SHORT_SESSION_MS: u64 = limits::MAX_ACCESS_TOKEN_AGE_S * 1000;
/// Shortest interval between two log entries that only renew a session, in milliseconds.
const MIN_RENEWAL_INTERVAL_MS: u64 = 60_000;
/// The session number that asks for a new session instead of the renewal of an existing session.
const NEW_SESSION: u64 = 0;
/// The operation name in audit records of refused portal logins and logouts.
pub(crate) const LOGIN_OPERATION: &str = "Login";

/// Returns true if a key of this kind can belong to the record. This does not tell access tokens
/// from cookies: their digests already differ.
fn kind_matches_session(kind: KeyKind, record: &Session) -> bool {
    record.is_unused_link == (kind == KeyKind::LoginLink)
        && record.claims.is_self_service_only == (kind == KeyKind::SelfService)
}

/// Returns the user of a session. The claims from an identity provider or a directory are valid
/// until `claims_end`. The user of a login link is instead valid until their certificate expires.
pub(crate) fn caller_of(session: Session, claims_end: Timestamp) -> Option<Caller> {
    let Session { person, claims, accounts, certificate, has_role, .. } = session;
    match person {
        Actor::Oidc(person) => {
            let groups = claims.groups.clone();
            let caller = Caller::from_token(person, claims_end, claims, None);
            Some(caller.with_granted_groups(groups, has_role).with_accounts(accounts))
        }
        Actor::Operator(_) => Some(Caller::from_login_link(person, certificate?, claims)),
        Actor::Agent(_) | Actor::Node(_) | Actor::Service(_) => None,
    }
}

impl Context {
    /// Renews the session of a user who has just authenticated at the identity provider or with
    /// Active Directory, or starts a new session.
    ///
    /// # Errors
    /// Fails if the user is on the deny-list or has reached the login rate limit.
    pub async fn keep_session(
        &self,
        caller: &Caller,
        current_key: Option<SessionKey>,
    ) -> Result<SessionKey, ServiceError> {
        self.refuse_denied(caller, LOGIN_OPERATION)?;

        if let Some(key) = current_key
            && self.renew_session(caller, &key).await?
        {
            return Ok(key);
        }

        let kind = if caller.claims().is_self_service_only {
            KeyKind::SelfService
        } else {
            KeyKind::Internal
        };
        let key = SessionKey::generate(kind);
        let number = self.start_session(caller, key.digest()).await?;
        Ok(key.with_number(number))
    }

    /// Stores the current roles of a session's user. Returns false if the session has ended or
    /// belongs to another person.
    pub async fn renew_session(
        &self,
        caller: &Caller,
        key: &SessionKey,
    ) -> Result<bool, ServiceError> {
        Ok(self.propose_session(caller, key.number, key.digest()).await?.is_some())
    }

    /// Starts a session for `holdfast login`, which holds the verifier of `challenge`. Returns the
    /// first part of the access token. The command line completes the token by appending the
    /// verifier in hexadecimal.
    pub async fn start_command_line_session(
        &self,
        caller: &Caller,
        challenge: &[u8; 32],
    ) -> Result<String, ServiceError> {
        self.refuse_denied(caller, LOGIN_OPERATION)?;

        let code: [u8; CODE_BYTES] = system_rng().random();
        let number = self.start_session(caller, command_line_digest(&code, challenge)).await?;
        Ok(format!("{number}.{}", hex::encode(code)))
    }

    async fn start_session(&self, caller: &Caller, digest: [u8; 32]) -> Result<u64, ServiceError> {
        let number = self.propose_session(caller, NEW_SESSION, digest).await?;
        number.ok_or(ServiceError::Unexpected("a new session was refused"))
    }

    /// Starts or renews a portal session. Returns the command's log index, which is a new session's
    /// number, or `None` if the session no longer exists. A recently renewed, unchanged session
    /// needs no command, and its number is returned.
    async fn propose_session(
        &self,
        caller: &Caller,
        number: u64,
        digest: [u8; 32],
    ) -> Result<Option<u64>, ServiceError> {
        let accounts = caller.accounts().to_vec();
        let keep = KeepSession { number, digest, accounts };

        let now = self.cluster_time().as_millis();
        if let Some(session) = self.unchanged_session(caller.actor(), caller.claims(), &keep)?
            && now.saturating_sub(session.renewed_at.as_millis()) < MIN_RENEWAL_INTERVAL_MS
        {
            return Ok(Some(session.number));
        }

        let id = new_request_id();
        let body = CommandBody::KeepSession(keep);
        let answer =
            self.propose_as(Proposer::for_caller(caller, LOGIN_OPERATION), id, body).await?;

        let is_kept = matches!(answer.accepted, Accepted::Done { changed: true });
        Ok(is_kept.then_some(answer.position.index))
    }

    /// Returns the stored session if `keep` would change nothing in it but the time of renewal. A
    /// renewal without changes leaves no audit record and is exempt from the rate limit, so that a
    /// user who has reached the limit keeps their existing sessions.
    pub(crate) fn unchanged_session(
        &self,
        person: &Actor,
        claims: &LoginClaims,
        keep: &KeepSession,
    ) -> Result<Option<Session>, ServiceError> {
        let stored = query::session(self.consensus().state_store(), keep.number)?;
        Ok(stored.filter(|session| {
            session.digest == keep.digest
                && session.person == *person
                && session.claims == *claims
                && session.accounts == keep.accounts
                && self.cluster_time() < session.ends_at()
        }))
    }

    /// Returns the stored session of `key`, whatever its age. A session that is unknown locally may
    /// have just started at another server, so a miss is retried with a linearizable read.
    pub(crate) async fn stored_session(
        &self,
        key: &SessionKey,
    ) -> Result<Option<Session>, ServiceError> {
        let view = self.consensus().state_store();
        let stored = match query::session(view, key.number)? {
            Some(session) => Some(session),
            None => {
                self.read_barrier().await?;
                query::session(view, key.number)?
            }
        };

        Ok(stored.filter(|session| {
            session.digest == key.digest() && kind_matches_session(key.kind, session)
        }))
    }

    /// Returns the user of the session `key`, or `None` if there is no valid session.
    pub async fn session(&self, key: &SessionKey) -> Result<Option<LoggedIn>, ServiceError> {
        let stored = self.stored_session(key).await?;
        let now = self.cluster_time();
        let Some(session) = stored.filter(|session| now < session.ends_at()) else {
            return Ok(None);
        };

        let is_short = key.kind != KeyKind::Internal || !session.has_role;
        let ttl = if is_short { SHORT_SESSION_MS } else { ROLES_TTL_MS };
        let roles_end = session.renewed_at.as_millis().saturating_add(ttl);
        let end = session.ends_at().min(Timestamp::from_millis(roles_end));

        let Session { renewed_at, has_changed_login, .. } = session;
        let caller = caller_of(session, end).filter(|caller| caller.check_valid(now).is_ok());
        Ok(caller.map(|caller| LoggedIn { caller, renewed_at, has_changed_login }))
    }

    /// Ends the session `key` on all servers, if it exists, and returns its user. The age of its
    /// roles is ignored, because a session with expired roles can still be renewed.
    pub async fn end_session(&self, key: &SessionKey) -> Result<Option<Actor>, ServiceError> {
        let Some(session) = self.stored_session(key).await? else { return Ok(None) };
        let end = session.ends_at();
        let caller = caller_of(session, end)
            .ok_or(ServiceError::Unexpected("a session does not belong to a user"))?;

        let body = CommandBody::EndSession(key.number);
        self.propose_as(Proposer::for_caller(&caller, LOGIN_OPERATION), new_request_id(), body)
            .await?;
        Ok(Some(caller.actor().clone()))
    }

    /// Returns the time until which a mass recovery lifts the disclosure quotas according to the
    /// local state, or `None` if they are not lifted.
    pub fn mass_recovery_until(&self) -> Result<Option<Timestamp>, ServiceError> {
        let until = self.state_meta()?.mass_recovery_until;
        Ok((until > self.cluster_time()).then_some(until))
    }
}
