//! Login with the name and password of an Active Directory account, and the refresh of such
//! sessions.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::response::{Redirect, Response};
use holdfast_auth::directory::{AccountQuery, Directory, FoundAccount, PasswordCheck};
use holdfast_auth::{Caller, SessionKey};
use holdfast_core::domain::{Actor, limits};
use holdfast_core::faults::FaultReporter;
use holdfast_core::tls::PeerCertificates;
use http::{HeaderMap, StatusCode};
use serde::Deserialize;
use tokio::sync::Semaphore;
use tonic::Status;
use zeroize::Zeroizing;

use super::shared::{landing_page, local_path, with_cookies};
use crate::Portal;
use crate::access::person::{Cookie, CsrfToken, Submitted};
use crate::phrases::translate;
use crate::response::{Failure, HandlerResult, page};
use crate::words::words;

/// Maximum number of logins that one port sends to the domain controllers at a time. Further logins
/// wait.
const MAX_CONCURRENT_LOGINS: usize = 16;
// Logins in progress count as failures of their address, which must leave room for real failures.
const _: () = assert!(MAX_CONCURRENT_LOGINS < limits::MAX_LOGIN_FAILURES_PER_ADDRESS as usize);
/// Timeout for that wait. While the controllers hang, logins arrive faster than they fail.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// Age of a session's roles from which a request reads the account again, in milliseconds.
const REFRESH_INTERVAL_MS: u64 = 60_000;

/// The Active Directory domain that people log in with.
pub struct PasswordLogin {
    directory: Arc<Directory>,
    logins: Semaphore,
    /// The self-service port has its own queue, so that the internet cannot fill the other one.
    self_service_logins: Semaphore,
}

/// The reason why a login was refused, as far as the person may learn it.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    /// Everything that would otherwise reveal which accounts exist: an unknown name, a wrong
    /// password, a disabled account, and the limit on attempts.
    Refused,
    /// The client's address has had too many failed logins.
    AddressLimited,
    PasswordExpired,
    NoRole,
    Unavailable,
}

impl Fault {
    const fn status(self) -> StatusCode {
        match self {
            Self::Refused => StatusCode::UNAUTHORIZED,
            Self::AddressLimited => StatusCode::TOO_MANY_REQUESTS,
            Self::PasswordExpired | Self::NoRole => StatusCode::FORBIDDEN,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    const fn reason(self) -> &'static str {
        match self {
            Self::Refused => "LOGIN_REFUSED",
            Self::AddressLimited => "TOO_MANY_FAILED_LOGINS",
            Self::PasswordExpired => "PASSWORD_EXPIRED",
            Self::NoRole => "DIRECTORY_NO_ROLE",
            Self::Unavailable => "DIRECTORY_UNAVAILABLE",
        }
    }

    const fn message(self) -> &'static str {
        match self {
            Self::Refused => {
                "The name or the password is wrong, or the account is disabled. After several \
                 wrong passwords, even the right one is refused for a while: wait, or ask the \
                 help desk."
            }
            Self::AddressLimited => {
                "Too many logins from your network have failed. Your password was not checked. \
                 Try again in a minute."
            }
            Self::PasswordExpired => {
                "Your password must be changed first. Change it on another computer, or ask the \
                 help desk."
            }
            Self::NoRole => {
                "Neither you nor one of your groups has a role here. Ask an administrator for one."
            }
            Self::Unavailable => {
                "No domain controller answers: nothing is wrong with your account. Try again in a \
                 minute. Existing sessions continue, and an operator's certificate still works."
            }
        }
    }
}

/// A refused login: what the person is told, and the reason in the audit log.
type Refusal = (Fault, &'static str);

impl From<Fault> for Refusal {
    fn from(fault: Fault) -> Self {
        (fault, fault.reason())
    }
}

/// Counts a refused login for the audit log, and returns what the person is told.
fn refuse(
    portal: &Portal,
    account: Option<&Caller>,
    remote: SocketAddr,
    refusal: Refusal,
) -> Fault {
    let (fault, reason) = refusal;
    let address = remote.ip().to_canonical();
    portal.backend.count_refused_login(account, address, portal.self_service_only, reason);
    fault
}

/// The fields of the password form.
#[derive(Deserialize)]
pub(crate) struct PasswordForm {
    name: String,
    /// `None` when the retry page sends the form again, because that page does not keep it.
    password: Option<String>,
    /// The path to return to.
    #[serde(default)]
    to: String,
}

#[derive(Template)]
#[template(path = "password.html")]
struct PasswordPage<'a> {
    language: &'a str,
    notice: &'a str,
    help_label: &'a str,
    help_desk: &'a str,
    token: &'a str,
    to: &'a str,
    /// The name that was typed before.
    name: &'a str,
    fault: Option<Fault>,
}

impl PasswordPage<'_> {
    fn t<'a>(&self, english: &'a str) -> &'a str {
        translate(self.language, english)
    }
}

/// Renders the password form, with the name that was typed and the fault of the last attempt.
pub(super) fn form(
    portal: &Portal,
    headers: &HeaderMap,
    CsrfToken(token): &CsrfToken,
    to: &str,
    name: &str,
    fault: Option<Fault>,
) -> Response {
    let (language, words) = words(headers);
    let mut response = page(&PasswordPage {
        language,
        notice: &portal.notice,
        help_label: &words.help,
        help_desk: &portal.help_desk,
        token,
        to,
        name,
        fault,
    });

    if let Some(fault) = fault {
        *response.status_mut() = fault.status();
    }
    response
}

/// Checks a name and password, and starts a session.
pub(crate) async fn submit(
    State(portal): State<Arc<Portal>>,
    Extension(peer): Extension<PeerCertificates>,
    Extension(token): Extension<CsrfToken>,
    headers: HeaderMap,
    Submitted(PasswordForm { name, password, to }): Submitted<PasswordForm>,
) -> HandlerResult {
    let password = password.map(Zeroizing::new);
    let to = local_path(&to);

    let Some(login) = &portal.directory else {
        let message = "This portal does not use Active Directory: open its start page.";
        return Err(Failure::new(StatusCode::NOT_FOUND, "NOT_FOUND", message));
    };
    let Some(password) = password else {
        return Ok(form(&portal, &headers, &token, to, &name, None));
    };

    match login.log_in(&portal, &name, &password, peer.remote()).await? {
        Ok(caller) => {
            let key = portal.backend.keep_session(&caller, portal.session_key(&headers)).await?;
            let cookie = Cookie::Session.set(&key.expose_text());
            Ok(with_cookies(Redirect::to(landing_page(&portal, &key, to).await?), [cookie]))
        }
        Err(fault) => Ok(form(&portal, &headers, &token, to, &name, Some(fault))),
    }
}

impl PasswordLogin {
    /// Creates the login for a domain.
    pub fn new(directory: Arc<Directory>) -> Self {
        let queue = || Semaphore::new(MAX_CONCURRENT_LOGINS);
        Self { directory, logins: queue(), self_service_logins: queue() }
    }

    /// Checks the domain controllers periodically, and records the result in `fault`. Never
    /// returns.
    pub async fn monitor(self: Arc<Self>, fault: FaultReporter) {
        self.directory.monitor(fault).await;
    }

    /// Returns the person whose name and password these are. A refusal is audited.
    async fn log_in(
        &self,
        portal: &Portal,
        name: &str,
        password: &str,
        remote: SocketAddr,
    ) -> Result<Result<Caller, Fault>, Status> {
        if password.is_empty() {
            return Ok(Err(Fault::Refused));
        }

        let queue = if portal.self_service_only { &self.self_service_logins } else { &self.logins };
        let Ok(_permit) = tokio::time::timeout(QUEUE_TIMEOUT, queue.acquire()).await else {
            return Ok(Err(refuse(portal, None, remote, Fault::Unavailable.into())));
        };
        let Some(refund) = portal.backend.reserve_login_failure(remote, portal.self_service_only)
        else {
            return Ok(Err(refuse(portal, None, remote, Fault::AddressLimited.into())));
        };

        let checked = self.check(portal, name, password, remote).await;
        if !matches!(checked, Ok(Err(Fault::Refused))) {
            refund();
        }
        checked
    }

    /// Looks up an account, and checks its password.
    async fn check(
        &self,
        portal: &Portal,
        name: &str,
        password: &str,
        remote: SocketAddr,
    ) -> Result<Result<Caller, Fault>, Status> {
        let refuse =
            |account: Option<&Caller>, refusal| Err(refuse(portal, account, remote, refusal));

        let mut found =
            match self.directory.find(AccountQuery::Name(name), portal.backend.now()).await {
                Ok(Some(found)) => found,
                Ok(None) => return Ok(refuse(None, (Fault::Refused, "UNKNOWN_ACCOUNT"))),
                // The directory has logged the fault of each controller.
                Err(_) => return Ok(refuse(None, Fault::Unavailable.into())),
            };

        let caller = found.account.caller.clone().with_address(remote);
        let caller = portal.backend.resolve_groups(caller)?;
        Ok(match authenticate(portal, &mut found, password).await? {
            Ok(()) if caller.has_access() => Ok(portal.caller_at_port(caller, remote)),
            Ok(()) => {
                portal.backend.record_login(&caller).await?;
                refuse(Some(&caller), (Fault::NoRole, Fault::NoRole.reason()))
            }
            Err(refusal) => refuse(Some(&caller), refusal),
        })
    }

    /// Returns the user of a session with their current roles, or ends the session if the account
    /// is disabled, deleted or without access. `age_ms` is the age of the session's roles.
    pub(crate) async fn refresh(
        &self,
        portal: &Portal,
        key: &SessionKey,
        stored: Caller,
        age_ms: u64,
        remote: SocketAddr,
    ) -> Result<Option<Caller>, Failure> {
        let backend = &portal.backend;
        let stored = stored.with_address(remote);
        let Actor::Oidc(person) = stored.actor() else { return Ok(None) };
        if age_ms < REFRESH_INTERVAL_MS || self.directory.is_unavailable() {
            return Ok(Some(stored));
        }

        let found = self.directory.find(AccountQuery::Sid(person.subject()), backend.now()).await;
        // The directory has logged the fault, and the session limits how long its roles are used.
        let Ok(found) = found else { return Ok(Some(stored)) };

        let account = found.map(|found| found.account).filter(|account| account.is_enabled);
        let caller = match account {
            Some(account) => Some(backend.resolve_groups(account.caller)?),
            None => None,
        };
        let Some(caller) = caller.filter(Caller::has_access) else {
            backend.end_session(key).await?;
            return Ok(None);
        };

        let caller = portal.caller_at_port(caller, remote);
        // A session without a role is never renewed. Some pages work without a majority, so a
        // renewal that cannot be stored is repeated by the next request.
        if stored.has_role() && backend.check_caught_up().await.is_ok() {
            match backend.renew_session(&caller, key).await {
                Ok(true) => {}
                Ok(false) => return Ok(None),
                Err(error) => {
                    tracing::debug!(%error, "the refreshed roles of a session were not stored")
                }
            }
        }

        Ok(Some(caller))
    }
}

/// Checks the password of an account, unless that could lock it.
async fn authenticate(
    portal: &Portal,
    found: &mut FoundAccount,
    password: &str,
) -> Result<Result<(), Refusal>, Status> {
    let backend = &portal.backend;
    let refused_with = |fault: Fault| Err(fault.into());

    if !found.account.is_enabled {
        return Ok(Err((Fault::Refused, "ACCOUNT_DISABLED")));
    }
    if !backend.count_login_attempt(&found.account, portal.self_service_only).await? {
        return Ok(Err((Fault::Refused, "TOO_MANY_ATTEMPTS")));
    }

    Ok(match found.check_password(password).await {
        Ok(PasswordCheck::Accepted) => {
            backend.clear_login_attempts(&found.account.caller).await?;
            Ok(())
        }
        Ok(PasswordCheck::MustChange) => refused_with(Fault::PasswordExpired),
        Ok(PasswordCheck::Refused) => Err((Fault::Refused, "WRONG_PASSWORD")),
        Err(error) => {
            tracing::warn!(%error, event = "portal.login_failed", "a login at the portal failed");
            refused_with(Fault::Unavailable)
        }
    })
}
