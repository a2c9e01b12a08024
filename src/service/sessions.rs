//! Portal sessions. They are replicated, so a login at one server is valid at all of them.
//!
//! Calls in a session are authorised like any other, with the groups that the identity provider last
//! returned. A denial takes effect immediately.

use std::fmt;
use std::str::FromStr;

use holdfast_auth::Caller;
use holdfast_core::crypto::system_rng;
use holdfast_core::domain::{Actor, FieldError, LoginClaims, Timestamp, limits};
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
/// Lifetime of a session that is not renewed, in milliseconds: that of the command line, and that
/// of a person without a role, who is often at a colleague's computer.
const SHORT_SESSION_MS: u64 = limits::MAX_ACCESS_TOKEN_AGE_S * 1000;
/// Size of the server's half of a command-line session's secret, in bytes.
const CODE_BYTES: usize = 16;
/// Shortest interval between two log entries that only renew a session, in milliseconds.
const MIN_RENEWAL_INTERVAL_MS: u64 = 60_000;
/// The operation name in audit records of refused portal logins and logouts.
pub(super) const LOGIN_OPERATION: &str = "Login";

/// The credential that a browser presents to continue a session: the session number and its secret.
/// Only [`SessionKey::expose_text`] reveals the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct SessionKey {
    pub(super) number: u64,
    secret: Zeroizing<[u8; 32]>,
    pub(super) kind: KeyKind,
}

/// The way in which a session key was presented. A key is valid only in the way for which it was
/// issued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyKind {
    /// A cookie at the portal's internal port.
    Internal,
    /// A cookie at the self-service port.
    SelfService,
    /// The access token of `holdfast login`.
    CommandLine,
    /// The secret of a login link.
    LoginLink,
}

impl KeyKind {
    /// Returns true if a key of this kind can belong to the record. Access tokens differ from
    /// cookies by their digest instead.
    fn fits(self, record: &Session) -> bool {
        record.is_unused_link == (self == Self::LoginLink)
            && record.claims.is_self_service_only == (self == Self::SelfService)
    }
}

/// Returns the digest of a command-line session. Its secret has two halves, as in PKCE: a code
/// that reaches `holdfast login` through the browser, and a verifier that never enters the browser,
/// of which `challenge` is the SHA-256.
fn command_line_digest(code: &[u8], challenge: &[u8]) -> [u8; 32] {
    Sha256::new()
        .chain_update(b"command line\0")
        .chain_update(code)
        .chain_update(challenge)
        .finalize()
        .into()
}

impl SessionKey {
    /// Parses the access token that `holdfast login` stores; `None` for any other token.
    pub fn from_access_token(token: &str) -> Option<Self> {
        Some(Self { kind: KeyKind::CommandLine, ..token.parse().ok()? })
    }

    /// Marks a cookie as having been presented at the self-service port.
    #[must_use]
    pub fn at_self_service_port(self) -> Self {
        Self { kind: KeyKind::SelfService, ..self }
    }

    /// Generates the key of a session that has no number yet.
    pub(super) fn generate(kind: KeyKind) -> Self {
        let mut secret = Zeroizing::new([0; 32]);
        system_rng().fill(secret.as_mut_slice());
        Self { number: 0, secret, kind }
    }

    /// Returns the key with the number that the log has assigned to its session.
    pub(super) fn with_number(self, number: u64) -> Self {
        Self { number, ..self }
    }

    pub(super) fn digest(&self) -> [u8; 32] {
        if self.kind != KeyKind::CommandLine {
            return Sha256::digest(self.secret.as_ref()).into();
        }
        let (code, verifier) = self.secret.split_at(CODE_BYTES);
        command_line_digest(code, &Sha256::digest(verifier))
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
        Ok(Self { number, secret, kind: KeyKind::Internal })
    }
}

/// The user of a valid portal session, and when the session's roles were last refreshed.
#[derive(Debug, Clone)]
pub struct LoggedIn {
    pub caller: Caller,
    /// When the session's roles were last obtained from the identity provider.
    pub renewed_at: Timestamp,
}

/// Returns the user of a session. What a provider or a directory has asserted is valid until
/// `claims_end`. The user of a login link is valid for as long as the certificate is.
pub(super) fn caller_of(session: Session, claims_end: Timestamp) -> Option<Caller> {
    let Session { person, claims, accounts, certificate, has_role, .. } = session;
    match person {
        Actor::Oidc(person) => {
            let groups = claims.groups.clone();
            let caller = Caller::from_token(person, claims_end, claims, None);
            Some(caller.with_granted_groups(groups, has_role).with_accounts(accounts))
        }
        Actor::Operator(_) => Some(Caller::from_login_link(person, certificate?, claims)),
        Actor::Agent(_) | Actor::Node(_) => None,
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
        known: Option<SessionKey>,
    ) -> Result<SessionKey, ServiceError> {
        self.refuse_denied(caller, LOGIN_OPERATION)?;
        if let Some(key) = known
            && self.renew_session(caller, &key).await?
        {
            return Ok(key);
        }
        let key = SessionKey::generate(match caller.claims().is_self_service_only {
            true => KeyKind::SelfService,
            false => KeyKind::Internal,
        });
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

    /// Starts a session for the `holdfast login` that has the verifier of `challenge`. Returns the
    /// text that forms the access token when the verifier is appended in hexadecimal.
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
        let number = self.propose_session(caller, 0, digest).await?;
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
    pub(super) async fn stored_session(
        &self,
        key: &SessionKey,
    ) -> Result<Option<Session>, ServiceError> {
        let view = self.consensus().state_store();
        let found = match query::session(view, key.number)? {
            Some(session) => Some(session),
            None => {
                self.read(false).await?;
                query::session(view, key.number)?
            }
        };
        Ok(found.filter(|session| session.digest == key.digest() && key.kind.fits(session)))
    }

    /// Returns the user of the session `key`, or `None` if there is no valid session.
    pub async fn session(&self, key: &SessionKey) -> Result<Option<LoggedIn>, ServiceError> {
        let found = self.stored_session(key).await?;
        let now = self.cluster_time();
        Ok(found.filter(|session| now < session.ends_at()).and_then(|session| {
            let is_short = key.kind != KeyKind::Internal || !session.has_role;
            let ttl = if is_short { SHORT_SESSION_MS } else { ROLES_TTL_MS };
            let roles_end = session.renewed_at.as_millis().saturating_add(ttl);
            let end = session.ends_at().min(Timestamp::from_millis(roles_end));
            let renewed_at = session.renewed_at;
            let caller = caller_of(session, end)?;
            caller.check_valid(now).ok()?;
            Some(LoggedIn { caller, renewed_at })
        }))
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
