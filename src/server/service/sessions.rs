//! People who are logged in at the portal: at every server, whichever they logged in at.
//!
//! What they may do is decided as for any other call, by the roles that the provider gave them last. A denial counts at once.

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

/// How long roles are good that the provider can't be asked for again, in milliseconds.
const ROLES_MS: u64 = 75 * 60_000;
/// Shortest interval between two log entries that only renew a session, in milliseconds.
const MIN_RENEWAL_INTERVAL_MS: u64 = 60_000;
/// What is proposed, in records of refusals.
const LOGIN: &str = "Login";

/// What a browser shows to go on with a session: its number and its secret. Never printed but by [`SessionKey::expose_text`].
#[derive(Clone, PartialEq, Eq)]
pub struct SessionKey {
    number: u64,
    secret: Zeroizing<[u8; 32]>,
}

impl SessionKey {
    fn digest(&self) -> [u8; 32] {
        Sha256::digest(self.secret.as_ref()).into()
    }

    /// Its text, for the browser.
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
        // 0 would begin a session whose secret somebody else has chosen.
        let number = number.parse().ok().filter(|number| *number != 0).ok_or_else(bad)?;
        Ok(Self { number, secret })
    }
}

/// Somebody who is logged in.
#[derive(Debug, Clone)]
pub struct LoggedIn {
    /// Who.
    pub caller: Caller,
    /// When the provider was last asked for their roles.
    pub renewed_at: Timestamp,
}

impl Context {
    /// Keeps somebody logged in whom a token of the provider has just proven: in the session that they have, or in a new one.
    ///
    /// # Errors
    /// If they are denied, have reached the rate limit of logins, or no majority answers.
    pub async fn keep_session(
        &self,
        caller: &Caller,
        known: Option<SessionKey>,
    ) -> Result<SessionKey, ServiceError> {
        self.refuse_denied(caller, LOGIN)?;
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

    /// Answers the log index of the command, or `None` if there is no such session any more.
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
        let answer = self.propose_as(Proposer::of(caller, LOGIN), id, body).await?;
        let kept = matches!(answer.accepted, Accepted::Done { changed: true });
        Ok(kept.then_some(answer.position.index))
    }

    /// Returns the stored session if `keep` would change nothing in it but the time of renewal.
    /// Such a login leaves no audit record and is exempt from the rate limit, so that a person who
    /// has reached the limit keeps the sessions that they have.
    pub(super) fn unchanged_session(
        &self,
        person: &Actor,
        roles: &BTreeSet<Role>,
        keep: &KeepSession,
    ) -> Result<Option<Session>, ServiceError> {
        let stored = query::session(self.consensus().view(), keep.number)?;
        Ok(stored.filter(|session| {
            session.digest == keep.digest
                && session.person == *person
                && session.roles == *roles
                && session.accounts == keep.accounts
                && self.now() < session.ends_at()
        }))
    }

    /// Who is logged in with this key; `None` if nobody is. One that is not known here may have begun at another server just now, so that
    /// the others are asked.
    ///
    /// # Errors
    /// If no majority answers, or the local store fails.
    pub async fn session(&self, key: &SessionKey) -> Result<Option<LoggedIn>, ServiceError> {
        let view = self.consensus().view();
        let found = match query::session(view, key.number)? {
            Some(session) => Some(session),
            None => {
                self.read(false).await?;
                query::session(view, key.number)?
            }
        };
        let now = self.now();
        let good = |session: &Session| session.digest == key.digest() && now < session.ends_at();
        Ok(found.filter(good).and_then(|session| {
            let Actor::Oidc(person) = session.person.clone() else { return None };
            let roles_end = session.renewed_at.as_millis().saturating_add(ROLES_MS);
            let end = session.ends_at().min(Timestamp::from_millis(roles_end));
            let caller = Caller::by_token(person, end, session.roles, None);
            let caller = caller.with_accounts(session.accounts);
            caller.check_valid(now).ok()?;
            Some(LoggedIn { caller, renewed_at: session.renewed_at })
        }))
    }

    /// Logs somebody out, at every server.
    ///
    /// # Errors
    /// If no majority answers.
    pub async fn end_session(&self, caller: &Caller, key: &SessionKey) -> Result<(), ServiceError> {
        let body = CommandBody::EndSession(key.number);
        self.propose_as(Proposer::of(caller, LOGIN), new_request_id(), body).await.map(drop)
    }

    /// The roles that somebody has, by what this node knows: for what a page offers, and for nothing else.
    ///
    /// # Errors
    /// If the local store fails.
    pub fn roles(&self, caller: &Caller) -> Result<BTreeSet<Role>, ServiceError> {
        self.roles_of(caller.actor(), caller.roles())
    }

    /// Until when quotas are lifted, by what this node knows; `None` if they are not.
    ///
    /// # Errors
    /// If the local store fails.
    pub fn mass_recovery_until(&self) -> Result<Option<Timestamp>, ServiceError> {
        let until = self.heads()?.mass_recovery_until;
        Ok((until > self.now()).then_some(until))
    }
}
