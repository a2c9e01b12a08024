//! Authentication of portal requests: cookies, sessions and CSRF protection.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use axum::body::{Body, Bytes};
use axum::extract::{Form, FromRequest, FromRequestParts, Request};
use holdfast_auth::{Caller, SessionKey};
use holdfast_core::domain::limits;
use holdfast_core::tls::PeerCertificates;
use http::header::{AUTHORIZATION, COOKIE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use serde::de::DeserializeOwned;
use subtle::ConstantTimeEq as _;
use uuid::Uuid;

use crate::Portal;
use crate::response::{FOREIGN_FORM, Failure, NextAction};

/// Maximum age of a session's roles at which a page opens without a new login, in milliseconds. It
/// is shorter than the limit for forms, so that a freshly opened form can still be submitted.
const MAX_ROLE_AGE_FOR_PAGE_MS: u64 = 5 * 60_000;
/// Maximum age of a session's roles at which a form can be submitted without a new login, in
/// milliseconds.
const MAX_ROLE_AGE_FOR_FORM_MS: u64 = 15 * 60_000;
/// Maximum age of a session's roles after its user has changed the login settings, in milliseconds.
/// The roles are not refreshed before that age, because a refresh with wrong settings would end the
/// session that can correct them.
const MAX_ROLE_AGE_AFTER_CHANGE_MS: u64 = 2 * MAX_ROLE_AGE_FOR_FORM_MS;

holdfast_core::named_enum! {
    /// The portal's cookies. Each can be set only by this host, and only over TLS.
    pub(crate) enum Cookie {
        Session = "__Host-session",
        /// The cookie that holds the secret and return path of an OIDC login in progress.
        Login = "__Host-login",
        /// The cookie that holds the start time of an OIDC login until the provider returns from
        /// it.
        LoginStart = "__Host-login-start",
        /// The cookie that holds the CSRF token, which every portal form must also carry.
        Form = "__Host-form",
        /// The cookie that holds the ID token of the last login, for the logout at the provider.
        IdToken = "__Host-id",
    }
}

impl Cookie {
    /// Returns the `Set-Cookie` value that stores the cookie until the browser closes.
    pub(crate) fn set(self, value: &str) -> HeaderValue {
        self.format_header(value, "")
    }

    /// Returns the `Set-Cookie` value that deletes the cookie.
    pub(crate) fn forget(self) -> HeaderValue {
        self.format_header("", "; Max-Age=0")
    }

    fn format_header(self, value: &str, rest: &str) -> HeaderValue {
        // `SameSite=Lax`, so that a user who follows a link in a ticket is still logged in.
        let text =
            format!("{}={value}; Path=/; Secure; HttpOnly; SameSite=Lax{rest}", self.as_str());
        let mut header = HeaderValue::from_str(&text).unwrap_or(HeaderValue::from_static(""));
        header.set_sensitive(true);

        header
    }
}

/// Returns a cookie's value, or `None` if it is missing, empty or sent more than once.
pub(crate) fn cookie(headers: &HeaderMap, wanted: Cookie) -> Option<String> {
    let mut values = headers
        .get_all(COOKIE)
        .iter()
        .filter_map(|header| header.to_str().ok())
        .flat_map(|header| header.split(';'))
        .filter_map(|pair| pair.trim().split_once('='))
        .filter(|(name, _)| *name == wanted.as_str());

    let (_, value) = values.next()?;
    if value.is_empty() || values.next().is_some() {
        return None;
    }

    Some(value.to_owned())
}

/// Returns whether a request is for the API. Only the address decides between JSON and HTML.
pub(crate) fn is_api(uri: &http::Uri) -> bool {
    uri.path().starts_with("/api/")
}

/// The CSRF token for a browser's forms.
#[derive(Debug, Clone)]
pub(crate) struct CsrfToken(pub(crate) String);

/// A user authenticated by an access token, a session or an operator's certificate.
#[derive(Clone)]
pub(crate) struct PortalUser {
    pub(crate) caller: Arc<Caller>,
    /// The CSRF token for the user's forms.
    pub(crate) csrf_token: String,
    /// The URL of the request, from which the layout marks the menu entry.
    pub(crate) uri: http::Uri,
    /// The tag of the language that the browser prefers among those of the portal.
    pub(crate) language: &'static str,
    /// Whether the user is authenticated by a certificate that is installed in their browser.
    pub(crate) has_browser_certificate: bool,
    /// The `X-Request-Id` header, which a proxy keeps unchanged when it retries the request.
    proxy_request_id: Option<Uuid>,
}

impl PortalUser {
    /// Returns the request id of a command: the one in the body, else the proxy's, else a new one.
    /// With the proxy's id, a request that the proxy retries at another server is recognised as a
    /// repetition, and does not cause a second disclosure.
    pub(crate) fn request_id(&self, in_body: &str) -> String {
        if !in_body.is_empty() {
            return in_body.to_owned();
        }
        self.proxy_request_id.unwrap_or_else(holdfast_core::runtime::random_uuid).to_string()
    }
}

/// Request extension that is filled with the user once they are authenticated, so that an error
/// page can show their menu.
#[derive(Clone, Default)]
pub(crate) struct AuthenticatedUserSlot(pub(crate) Arc<OnceLock<PortalUser>>);

impl FromRequestParts<Arc<Portal>> for PortalUser {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, portal: &Arc<Portal>) -> Result<Self, Failure> {
        let csrf_token = parts.extensions.get::<CsrfToken>().map(|token| token.0.clone());
        let caller = portal.authenticate(parts).await?;

        // Ignore a value that is not a UUID, because other proxies use this header for tracing.
        let proxy_request_id = parts
            .headers
            .get("x-request-id")
            .and_then(|id| Uuid::try_parse_ascii(id.as_bytes()).ok());

        let uri = parts.uri.clone();
        let language = crate::words::words(&parts.headers).tag;
        let has_browser_certificate = portal.is_connection_certificate(parts, &caller);
        let person = Self {
            has_browser_certificate,
            caller,
            uri,
            language,
            csrf_token: csrf_token.unwrap_or_default(),
            proxy_request_id,
        };

        if let Some(AuthenticatedUserSlot(slot)) = parts.extensions.get() {
            slot.get_or_init(|| person.clone());
        }

        Ok(person)
    }
}

impl Portal {
    /// Returns the session key from the request's cookie. A session is valid only at the port at
    /// which it began.
    pub(crate) fn session_key(&self, headers: &HeaderMap) -> Option<SessionKey> {
        let key: SessionKey = cookie(headers, Cookie::Session)?.parse().ok()?;
        Some(if self.self_service_only { key.at_self_service_port() } else { key })
    }

    /// Adds the client's address to a caller from the provider or the directory. At the
    /// self-service port, also restricts the caller to self-service.
    pub(crate) fn caller_at_port(&self, caller: Caller, remote: SocketAddr) -> Caller {
        let caller = caller.with_address(remote);
        if self.self_service_only { caller.for_self_service_only() } else { caller }
    }

    async fn authenticate(&self, parts: &mut Parts) -> Result<Arc<Caller>, Failure> {
        let Some(peer) = parts.extensions.get::<PeerCertificates>().cloned() else {
            return Err(Failure::log_in(NextAction::Home, "the client could not be identified"));
        };

        // Only the API takes tokens, and the self-service port does not serve the API.
        let is_api = is_api(&parts.uri);
        if is_api
            && let Some(result) = self.backend.authenticate_headers(&mut parts.headers, &peer).await
        {
            return Ok(result?);
        }

        if let Some(key) = self.session_key(&parts.headers)
            && let Some(caller) = self.resume_session(&key, parts, &peer).await?
        {
            return Ok(caller);
        }

        // The self-service port does not accept client certificates, because they carry roles.
        if !self.self_service_only && !peer.chain().is_empty() {
            return Ok(self.backend.identify(&peer)?);
        }

        // An `Authorization` header alone does not identify a program, because a proxy with its own
        // login may add one to a browser's requests. Browsers also send `Sec-Fetch-Site`.
        let is_program = parts.headers.contains_key(AUTHORIZATION)
            && !parts.headers.contains_key("sec-fetch-site");
        if is_api || (is_program && !self.self_service_only) {
            let message = "A program has to call an address under /api/v1, with its token in the \
                 header Authorization: Bearer.";
            return Err(Failure::new(StatusCode::UNAUTHORIZED, "TOKEN_REQUIRED", message));
        }

        Err(Failure::log_in(login_action_for(parts), "You are not logged in."))
    }

    /// Returns whether `caller` is the holder of the connection's certificate, and not the user of
    /// a session or of a token.
    fn is_connection_certificate(&self, parts: &Parts, caller: &Caller) -> bool {
        let Some(peer) = parts.extensions.get::<PeerCertificates>() else { return false };
        if peer.chain().is_empty() {
            return false;
        }

        self.backend.identify(peer).is_ok_and(|holder| {
            holder.actor() == caller.actor() && holder.not_after() == caller.not_after()
        })
    }

    /// Returns the user of the session with this key. If the session's roles are old, they are
    /// read from Active Directory again, or a new login at the provider is required. While neither
    /// is reachable, the old roles are used until the session rejects them.
    async fn resume_session(
        &self,
        key: &SessionKey,
        parts: &Parts,
        peer: &PeerCertificates,
    ) -> Result<Option<Arc<Caller>>, Failure> {
        let Some(session) = self.backend.session(key).await? else {
            return Ok(None);
        };

        // The session of a login link has no provider that could refresh it, and its roles come
        // from the grants. It is valid as long as its certificate is trusted.
        if let Some(certificate) = session.caller.user_certificate() {
            let caller = session.caller.with_address(peer.remote());
            return Ok(self.authorities.trusts(&certificate).then(|| Arc::new(caller)));
        }

        let age_ms =
            self.backend.cluster_time().as_millis().saturating_sub(session.renewed_at.as_millis());
        if session.has_changed_login && age_ms <= MAX_ROLE_AGE_AFTER_CHANGE_MS {
            return Ok(Some(Arc::new(session.caller.with_address(peer.remote()))));
        }

        if let Some(login) = &self.directory {
            let caller = login.refresh(self, key, session.caller, age_ms, peer.remote()).await?;
            return Ok(caller.map(Arc::new));
        }

        // While a login is unfinished, apply the longer limit to pages too. A person who has
        // returned from a login that does not complete can then still open pages.
        let is_logging_in = cookie(&parts.headers, Cookie::Login).is_some();
        let max_age_ms = if parts.method == Method::GET && !is_logging_in {
            MAX_ROLE_AGE_FOR_PAGE_MS
        } else {
            MAX_ROLE_AGE_FOR_FORM_MS
        };

        // A session without a role is never renewed.
        let needs_renewal = age_ms > max_age_ms && session.caller.has_role();
        if needs_renewal
            && let Some(provider) = &self.provider
            && provider.tokens.provider().await.is_some()
        {
            let message =
                "Your login was too old: nothing was done. Log in, and send the form again.";
            return Err(Failure::log_in(login_action_for(parts), message));
        }

        Ok(Some(Arc::new(session.caller.with_address(peer.remote()))))
    }
}

/// Returns how to resume after a login: a GET request is repeated automatically. A submitted form
/// is kept by [`crate::cluster::failover::offer_retry`].
fn login_action_for(parts: &Parts) -> NextAction {
    let path = match parts.uri.path_and_query() {
        Some(path) if parts.method == Method::GET => path.to_string(),
        _ => return NextAction::LogIn("/".to_owned()),
    };

    // A same-origin GET request may come from the search form. It cannot be redirected to the
    // provider, because browsers do not follow a form's redirect to another host (`form-action`).
    if parts.headers.get("sec-fetch-site").is_some_and(|site| site == "same-origin") {
        NextAction::RefreshLogin(path)
    } else {
        NextAction::RedirectToLogin(path)
    }
}

/// Extractor for a submitted form, with CSRF protection: the form must carry the portal's token.
pub(crate) struct Submitted<T>(pub(crate) T);

impl<T: DeserializeOwned> FromRequest<Arc<Portal>> for Submitted<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, portal: &Arc<Portal>) -> Result<Self, Failure> {
        refuse_cross_site(request.headers())?;

        let unreadable_form_failure =
            |problem: String| Failure::new(StatusCode::BAD_REQUEST, "INVALID_FIELD", problem);
        let expected = request.extensions().get::<CsrfToken>().cloned();
        let (parts, body) = request.into_parts();
        let bytes = Bytes::from_request(Request::new(body), portal)
            .await
            .map_err(|error| unreadable_form_failure(error.body_text()))?;

        let token = form_urlencoded::parse(&bytes).find(|(name, _)| name == "token");
        let (Some((_, token)), Some(CsrfToken(expected))) = (token, expected) else {
            return Err(csrf_failure());
        };
        if !bool::from(token.as_bytes().ct_eq(expected.as_bytes())) {
            return Err(csrf_failure());
        }

        let request = Request::from_parts(parts, Body::from(bytes));
        let Form(fields) = Form::<T>::from_request(request, portal)
            .await
            .map_err(|error| unreadable_form_failure(error.body_text()))?;
        Ok(Self(fields))
    }
}

/// Refuses a request that a browser reports as coming from another site (W3C Fetch Metadata).
pub(crate) fn refuse_cross_site(headers: &HeaderMap) -> Result<(), Failure> {
    match headers.get("sec-fetch-site") {
        Some(site) if site != "same-origin" && site != "none" => Err(csrf_failure()),
        _ => Ok(()),
    }
}

fn csrf_failure() -> Failure {
    let message =
        "This form is not from an open page of the portal: nothing was done. Open the page again.";
    Failure::new(StatusCode::FORBIDDEN, FOREIGN_FORM, message)
}

const _: () = assert!(MAX_ROLE_AGE_FOR_FORM_MS <= limits::MAX_ACCESS_TOKEN_AGE_S * 1000);
