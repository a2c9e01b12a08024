//! Portal sessions. They are replicated, so a login at one server is valid at all of them.
//!
//! Calls in a session are authorised like any other, with the roles that the identity provider last
//! returned. A denial takes effect immediately.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use holdfast_auth::Caller;
use holdfast_core::crypto::system_rng;
use holdfast_core::domain::{Actor, FieldError, Role, Timestamp};
use holdfast_state::{Accepted, CommandBody, KeepSession, Session, query};
use rand::Rng as _;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::context::new_request_id;
use super::proposing::Proposer;
use super::{Context, ServiceError};

/// How long a portal session's roles stay valid if they cannot be refreshed from the identity
/// provider, in milliseconds.
const ROLES_TTL_MS: u64 = 75 * 60_000;
/// Shortest interval between two log entries that only renew a session, in milliseconds.
const MIN_RENEWAL_INTERVAL_MS: u64 = 60_000;
/// The operation name in audit records of refused portal logins and logouts.
const LOGIN_OPERATION: &str = "Login";

/// The credential that a browser presents to continue a session: the session number and its secret.
/// Only [`SessionKey::expose_text`] reveals the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct SessionKey {
    number: u64,
    secret: Zeroizing<[u8; 32]>,
}

impl SessionKey {
    fn digest(&self) -> [u8; 32] {
        Sha256::digest(self.secret.as_ref()).into()
    }

    /// Returns the session key as text for the browser, including its secret: `NUMBER.HEX_SECRET`.
    pub fn expose_text(&self) -> Zeroizing<String> {
        Zeroizing::new(format!("{}.{}", self.number, hex::encode(self.secret.as_ref())))
    }
}

impl fmt::Debug for SessionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SessionKey({}, [redacted])", self.number)
    }
}

impl FromStr for SessionKey {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let bad = || FieldError::new("session", "is not one of this portal");
        let (number, digits) = text.split_once('.').ok_or_else(bad)?;
        let mut secret = Zeroizing::new([0; 32]);
        hex::decode_to_slice(digits, secret.as_mut()).map_err(|_| bad())?;
        // Number 0 would start a new session with a secret that an attacker has chosen.
        let number = number.parse().ok().filter(|number| *number != 0).ok_or_else(bad)?;
        Ok(Self { number, secret })
    }
}

/// The user of a valid portal session, and when the session's roles were last refreshed.
#[derive(Debug, Clone)]
pub struct LoggedIn {
    pub caller: Caller,
    /// When the session's roles were last obtained from the identity provider.
    pub renewed_at: Timestamp,
}

impl Context {
    /// Renews the session of a user who has just authenticated with a token from the identity
    /// provider, or starts a new session.
    ///
    /// # Errors
    /// Fails if the user is on the deny-list or has reached the login rate limit, or if no quorum
    /// is reachable.
    pub async fn keep_session(
        &self,
        caller: &Caller,
        known: Option<SessionKey>,
    ) -> Result<SessionKey, ServiceError> {
        self.refuse_denied(caller, LOGIN_OPERATION)?;
        if let Some(key) = known
            && self.propose_session(caller, &key).await?.is_some()
        {
            return Ok(key);
        }
        let mut secret = Zeroizing::new([0; 32]);
        system_rng().fill(secret.as_mut_slice());
        let key = SessionKey { number: 0, secret };
        let number = self.propose_session(caller, &key).await?;
        let number = number.ok_or(ServiceError::Unexpected("a new session was refused"))?;
        Ok(SessionKey { number, ..key })
    }

    /// Starts or renews a portal session. Returns the command's log index, which is a new session's
    /// number, or `None` if the session no longer exists. A recently renewed, unchanged session
    /// needs no command, and its number is returned.
    async fn propose_session(
        &self,
        caller: &Caller,
        key: &SessionKey,
    ) -> Result<Option<u64>, ServiceError> {
        let accounts = caller.accounts().to_vec();
        let keep = KeepSession { number: key.number, digest: key.digest(), accounts };
        let now = self.now().as_millis();
        if let Some(session) = self.unchanged_session(caller.actor(), caller.roles(), &keep)?
            && now.saturating_sub(session.renewed_at.as_millis()) < MIN_RENEWAL_INTERVAL_MS
        {
            return Ok(Some(session.number));
        }
        let (id, body) = (new_request_id(), CommandBody::KeepSession(keep));
        let answer =
            self.propose_as(Proposer::for_caller(caller, LOGIN_OPERATION), id, body).await?;
        let kept = matches!(answer.accepted, Accepted::Done { changed: true });
        Ok(kept.then_some(answer.position.index))
    }

    /// Returns the stored session if `keep` would change nothing in it but the time of renewal.
    /// Such a login leaves no audit record and is exempt from the rate limit, so that a user who
    /// has reached the limit keeps their existing sessions.
    pub(super) fn unchanged_session(
        &self,
        person: &Actor,
        roles: &BTreeSet<Role>,
        keep: &KeepSession,
    ) -> Result<Option<Session>, ServiceError> {
        let stored = query::session(self.consensus().state_store(), keep.number)?;
        Ok(stored.filter(|session| {
            session.digest == keep.digest
                && session.person == *person
                && session.roles == *roles
                && session.accounts == keep.accounts
                && self.now() < session.ends_at()
        }))
    }

    /// Returns the stored session of `key`, whatever its age. A session that is unknown locally may
    /// have just started at another server, so a miss is retried with a linearizable read.
    async fn stored_session(&self, key: &SessionKey) -> Result<Option<Session>, ServiceError> {
        let view = self.consensus().state_store();
        let found = match query::session(view, key.number)? {
            Some(session) => Some(session),
            None => {
                self.read(false).await?;
                query::session(view, key.number)?
            }
        };
        Ok(found.filter(|session| session.digest == key.digest()))
    }

    /// Returns the user of the session `key`, or `None` if there is no valid session.
    ///
    /// # Errors
    /// Fails if no quorum is reachable or the state store fails.
    pub async fn session(&self, key: &SessionKey) -> Result<Option<LoggedIn>, ServiceError> {
        let found = self.stored_session(key).await?;
        let now = self.now();
        Ok(found.filter(|session| now < session.ends_at()).and_then(|session| {
            let Actor::Oidc(person) = session.person.clone() else { return None };
            let roles_end = session.renewed_at.as_millis().saturating_add(ROLES_TTL_MS);
            let end = session.ends_at().min(Timestamp::from_millis(roles_end));
            let caller = Caller::from_token(person, end, session.roles, None);
            let caller = caller.with_accounts(session.accounts);
            caller.check_valid(now).ok()?;
            Some(LoggedIn { caller, renewed_at: session.renewed_at })
        }))
    }

    /// Ends the session `key` on all servers, if it exists. The age of its roles is ignored,
    /// because a session with expired roles can still be renewed.
    ///
    /// # Errors
    /// Fails if no quorum is reachable or the state store fails.
    pub async fn end_session(&self, key: &SessionKey) -> Result<(), ServiceError> {
        let Some(session) = self.stored_session(key).await? else { return Ok(()) };
        let end = session.ends_at();
        let Actor::Oidc(person) = session.person else {
            return Err(ServiceError::Unexpected("a session does not belong to an OIDC user"));
        };
        let caller = Caller::from_token(person, end, session.roles, None);
        let body = CommandBody::EndSession(key.number);
        self.propose_as(Proposer::for_caller(&caller, LOGIN_OPERATION), new_request_id(), body)
            .await
            .map(drop)
    }

    /// Returns the caller's roles from the local state. Use this only to decide what a page offers,
    /// never for authorisation.
    ///
    /// # Errors
    /// Fails if the state store fails.
    pub fn roles(&self, caller: &Caller) -> Result<BTreeSet<Role>, ServiceError> {
        self.roles_of(caller.actor(), caller.roles())
    }

    /// Returns the time until which a mass recovery lifts the disclosure quotas according to the
    /// local state, or `None` if they are not lifted.
    ///
    /// # Errors
    /// Fails if the state store fails.
    pub fn mass_recovery_until(&self) -> Result<Option<Timestamp>, ServiceError> {
        let until = self.state_meta()?.mass_recovery_until;
        Ok((until > self.now()).then_some(until))
    }
}
