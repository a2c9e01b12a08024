//! Who asks for a page, and what their browser keeps.

use std::sync::{Arc, OnceLock};

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Form, FromRequest, FromRequestParts, Request};
use holdfast_auth::{Caller, identify_once};
use holdfast_core::domain::limits;
use holdfast_core::tls::PeerCertificates;
use http::header::{ACCEPT, CONTENT_TYPE, COOKIE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use serde::de::DeserializeOwned;
use subtle::ConstantTimeEq as _;
use uuid::Uuid;

use super::Portal;
use super::answer::{Failure, Next};
use crate::grpc::in_name_of;
use crate::service::SessionKey;

/// Roles older than this are asked for anew when a page is opened, in milliseconds: so a form that was just opened can be sent.
const RENEWED_MS: u64 = 5 * 60_000;
/// The same for a form that is sent.
const SENT_MS: u64 = 15 * 60_000;

/// What a browser keeps. Each can be set by this host alone, and only over TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cookie {
    /// Who is logged in.
    Session,
    /// A login that has begun.
    Login,
    /// What comes with each form of the portal's own.
    Form,
}

impl Cookie {
    const fn name(self) -> &'static str {
        match self {
            Self::Session => "__Host-session",
            Self::Login => "__Host-login",
            Self::Form => "__Host-form",
        }
    }

    /// The header that has a browser keep it until it is closed.
    pub(super) fn set(self, value: &str) -> HeaderValue {
        self.header(value, "")
    }

    /// The header that has a browser forget it.
    pub(super) fn forget(self) -> HeaderValue {
        self.header("", "; Max-Age=0")
    }

    fn header(self, value: &str, rest: &str) -> HeaderValue {
        // Lax: whoever follows a link in a ticket is still logged in.
        let text = format!("{}={value}; Path=/; Secure; HttpOnly; SameSite=Lax{rest}", self.name());
        let mut header = HeaderValue::from_str(&text).unwrap_or(HeaderValue::from_static(""));
        header.set_sensitive(true);
        header
    }
}

/// What a browser has kept; `None` if it has nothing, or another one of the same name.
pub(super) fn cookie(headers: &HeaderMap, which: Cookie) -> Option<String> {
    let all = headers.get_all(COOKIE).iter().filter_map(|header| header.to_str().ok());
    let mut values = all.flat_map(|header| header.split(';')).filter_map(|pair| {
        let (name, value) = pair.trim().split_once('=')?;
        (name == which.name()).then_some(value)
    });
    values.next().filter(|value| !value.is_empty() && values.next().is_none()).map(str::to_owned)
}

/// The session that a browser shows.
pub(super) fn session_key(headers: &HeaderMap) -> Option<SessionKey> {
    cookie(headers, Cookie::Session)?.parse().ok()
}

/// Whether a program asks.
pub(super) fn wants_json(headers: &HeaderMap) -> bool {
    let accept = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok());
    accept.is_some_and(|accept| accept.contains("application/json"))
}

/// What each form of a browser's pages comes with.
#[derive(Debug, Clone)]
pub(super) struct FormToken(pub(super) String);

/// Somebody who is proven: by a token, by being logged in, or by an operator's certificate.
#[derive(Clone)]
pub(super) struct Person {
    pub(super) caller: Arc<Caller>,
    /// Whether a program asks.
    pub(super) json: bool,
    /// What their forms come with.
    pub(super) form: String,
    /// The `X-Request-Id` header, which a proxy keeps unchanged when it retries the request.
    proxy_request_id: Option<Uuid>,
}

impl Person {
    /// Returns the request id of a command: the one in the body, else the proxy's, else a new one.
    /// A proxy that retries a program's request at another server must not cause two disclosures.
    pub(super) fn request_id(&self, in_body: &str) -> String {
        if !in_body.is_empty() {
            return in_body.to_owned();
        }
        self.proxy_request_id.unwrap_or_else(holdfast_core::runtime::draw_uuid).to_string()
    }

    /// A request of the API in their name.
    pub(super) fn ask<M>(&self, message: M) -> tonic::Request<M> {
        in_name_of(&self.caller, message)
    }
}

/// Who turned out to ask for a page, for what is around it if it fails.
#[derive(Clone, Default)]
pub(super) struct Known(pub(super) Arc<OnceLock<Person>>);

impl FromRequestParts<Arc<Portal>> for Person {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, portal: &Arc<Portal>) -> Result<Self, Failure> {
        let json = wants_json(&parts.headers);
        let form = parts.extensions.get::<FormToken>().map(|token| token.0.clone());
        let caller = portal.caller(parts).await?;
        // Other proxies use this header for tracing, with values that are not UUIDs.
        let id = parts.headers.get("x-request-id");
        let proxy_request_id = id.and_then(|id| Uuid::try_parse_ascii(id.as_bytes()).ok());
        let person = Self { caller, json, form: form.unwrap_or_default(), proxy_request_id };
        if let Some(Known(known)) = parts.extensions.get() {
            known.get_or_init(|| person.clone());
        }
        Ok(person)
    }
}

impl Portal {
    async fn caller(&self, parts: &mut Parts) -> Result<Arc<Caller>, Failure> {
        let Some(peer) = parts.extensions.get::<PeerCertificates>().cloned() else {
            return Err(Failure::log_in(Next::Home, "nobody is known to be there"));
        };
        if let Some(shown) = self.bearer.shown(&mut parts.headers, &peer).await {
            return Ok(shown?);
        }
        if let Some(key) = session_key(&parts.headers)
            && let Some(caller) = self.logged_in(&key, parts, &peer).await?
        {
            return Ok(caller);
        }
        if !peer.chain().is_empty() {
            let (cluster, now) = (self.context.cluster(), self.context.now());
            let caller = identify_once(&peer, &self.authorities, cluster, now);
            return caller.map_err(|error| self.bearer.status(&error.into()).into());
        }
        Err(Failure::log_in(back_to(parts), "You are not logged in."))
    }

    /// Who is logged in with this key. If their roles are old, the provider is asked for them again, as long as it can be: while it doesn't
    /// answer, or a login there has not come to its end, the old ones will do until the session refuses them.
    async fn logged_in(
        &self,
        key: &SessionKey,
        parts: &Parts,
        peer: &PeerCertificates,
    ) -> Result<Option<Arc<Caller>>, Failure> {
        let found = self.context.session(key).await;
        let Some(found) = found.map_err(|error| self.bearer.status(&error))? else {
            return Ok(None);
        };
        let age = self.context.now().as_millis().saturating_sub(found.renewed_at.as_millis());
        let most = if parts.method == Method::GET { RENEWED_MS } else { SENT_MS };
        let under_way = cookie(&parts.headers, Cookie::Login).is_some();
        let provider = self.provider.as_ref().filter(|_| age > most && !under_way);
        if let Some(provider) = provider
            && provider.tokens.provider().await.is_some()
        {
            let message =
                "Your login was too old: nothing was done. Log in, and send the form again.";
            return Err(Failure::log_in(back_to(parts), message));
        }
        Ok(Some(Arc::new(found.caller.from_place(peer.remote()))))
    }
}

/// A page comes back by itself after a login; after a form it is the page of the form.
fn back_to(parts: &Parts) -> Next {
    let from = parts.headers.get("sec-fetch-site").map(http::HeaderValue::as_bytes);
    match parts.uri.path_and_query() {
        Some(path) if parts.method != Method::GET => {
            let form = path.path();
            let page = ["/disclose", "/package", "/approval"]
                .iter()
                .find_map(|end| form.strip_suffix(end));
            let page = page.unwrap_or(if form.starts_with("/me/") { "/me" } else { "/" });
            Next::LogIn(page.to_owned())
        }
        // Browsers don't follow a form to another host (`form-action`), and this may be the search.
        Some(path) if from == Some(b"same-origin") => Next::Renew(path.to_string()),
        Some(path) => Next::GoLogIn(path.to_string()),
        _ => Next::LogIn("/".to_owned()),
    }
}

/// What a form or a program has sent. A form has to be one of the portal's own; a browser sends JSON to another host only after it was
/// allowed to, and never is.
pub(super) struct Sent<T>(pub(super) T);

impl<T: DeserializeOwned> FromRequest<Arc<Portal>> for Sent<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, portal: &Arc<Portal>) -> Result<Self, Failure> {
        // Browsers say whose page has sent it (W3C, Fetch Metadata); programs say nothing.
        let site = request.headers().get("sec-fetch-site");
        if site.is_some_and(|site| site != "same-origin" && site != "none") {
            return Err(foreign());
        }
        let unreadable =
            |what: String| Failure::new(StatusCode::BAD_REQUEST, "INVALID_FIELD", what);
        let kind = request.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
        if kind.is_some_and(|kind| kind.starts_with("application/json")) {
            let read = Json::from_request(request, portal).await;
            return read
                .map(|Json(sent)| Self(sent))
                .map_err(|error| unreadable(error.body_text()));
        }
        let own = request.extensions().get::<FormToken>().cloned();
        let (parts, body) = request.into_parts();
        let bytes = Bytes::from_request(Request::new(body), portal).await;
        let bytes = bytes.map_err(|error| unreadable(error.body_text()))?;
        let token = form_urlencoded::parse(&bytes).find(|(name, _)| name == "token");
        let (Some((_, token)), Some(FormToken(own))) = (token, own) else {
            return Err(foreign());
        };
        if !bool::from(token.as_bytes().ct_eq(own.as_bytes())) {
            return Err(foreign());
        }
        let read = Form::from_request(Request::from_parts(parts, Body::from(bytes)), portal).await;
        read.map(|Form(sent)| Self(sent)).map_err(|error| unreadable(error.body_text()))
    }
}

fn foreign() -> Failure {
    let message =
        "This form is not from an open page of the portal: nothing was done. Open the page again.";
    Failure::new(StatusCode::FORBIDDEN, "FOREIGN_FORM", message)
}

const _: () = assert!(SENT_MS <= limits::ACCESS_TOKEN_AGE_S * 1000);
