//! Answers: a page for a person, JSON for a program, and what went wrong for both.

use std::sync::Arc;

use askama::Template;
use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::response::{Html, IntoResponse, Redirect, Response};
use holdfast_client::{ErrorKind, Refusal};
use holdfast_core::domain::{Actor, FieldError};
use http::header::{CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, StatusCode};
use serde::Serialize;
use tonic::{Code, Status};

use super::Portal;
use super::frame::Frame;
use super::person::Person;
use super::words::Words;

/// How long a browser keeps the style and the script, which a newer server may have changed.
const ASSETS: HeaderValue = HeaderValue::from_static("public, max-age=600");

/// What a page that failed offers to do next.
#[derive(Debug, Clone)]
pub(super) enum Next {
    /// To search anew.
    Home,
    /// To log in, and to come back to this path.
    LogIn(String),
    /// The same without being asked.
    GoLogIn(String),
    /// The same, from a page of the portal.
    Renew(String),
    /// To see what this server has, at this path.
    Stale(String),
    /// To send the same request again, to another server if there is one.
    Retry(Box<Retry>),
}

/// A failed request, in the form in which the retry page sends it again.
#[derive(Debug, Clone)]
pub(super) struct Retry {
    /// Path and query.
    pub(super) target: String,
    /// The submitted form; `None` for a GET request.
    pub(super) fields: Option<Vec<(String, String)>>,
    /// Language tag and texts of the page.
    pub(super) language: &'static (&'static str, Words),
    /// Whether the page links to the reports, which need no majority.
    pub(super) links_reports: bool,
}

/// What went wrong. [`super::around::each`] makes a page or JSON of it.
#[derive(Debug, Clone)]
pub(super) struct Failure {
    pub(super) status: StatusCode,
    /// In UPPER_SNAKE, as `docs/errors.md` lists it.
    pub(super) reason: String,
    pub(super) message: String,
    pub(super) retry_after_s: Option<u64>,
    pub(super) next: Next,
}

#[derive(Template)]
#[template(path = "failure.html")]
struct FailurePage<'a> {
    frame: Frame,
    failure: &'a Failure,
    next: &'a str,
    link: &'a str,
}

#[derive(Template)]
#[template(path = "again.html")]
struct RetryPage<'a> {
    frame: Frame,
    failure: &'a Failure,
    retry: &'a Retry,
}

#[derive(Serialize)]
struct FailureView<'a> {
    reason: &'a str,
    message: &'a str,
}

/// The address at which a login begins that ends at this path.
fn login_at(back_to: &str) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    format!("/login?{}", query.append_pair("to", back_to).finish())
}

impl Failure {
    pub(super) fn new(status: StatusCode, reason: &str, message: impl Into<String>) -> Self {
        let (reason, message) = (reason.to_owned(), message.into());
        Self { status, reason, message, retry_after_s: None, next: Next::Home }
    }

    /// Somebody has to log in, again or at all.
    pub(super) fn log_in(next: Next, message: &str) -> Self {
        Self { next, ..Self::new(StatusCode::UNAUTHORIZED, "NOT_LOGGED_IN", message) }
    }

    fn title(&self) -> &'static str {
        match self.next {
            Next::Renew(_) => "One moment",
            _ if self.status.is_success() => "Done",
            _ if self.reason == "ROLE_MISSING" => "Your roles don't include this",
            _ => "That didn't work",
        }
    }

    /// If no majority answers, the same is offered from this server alone, at `path`.
    pub(super) fn or_stale(mut self, path: String) -> Self {
        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            self.next = Next::Stale(path);
        }
        self
    }

    /// Says it to whoever asked, and if they lack a role, who gives it.
    pub(super) fn speak_to(&mut self, asked: &Actor) {
        let Some(rest) = self.message.strip_prefix(&format!("{asked} may not ")) else { return };
        let who_grants = match asked {
            _ if self.reason != "ROLE_MISSING" => "",
            Actor::Oidc(_) => {
                ". Your roles come from your groups at the provider that you log in at. Ask whoever manages those, then log out and in again."
            }
            _ => ". An administrator can grant it: holdfast grant add NAME ROLE.",
        };
        self.message = format!("You may not {rest}{who_grants}");
    }

    fn html(&self, frame: Frame) -> Response {
        let (next, link) = match &self.next {
            Next::Retry(retry) => return page(&RetryPage { frame, failure: self, retry }),
            Next::Home if frame.who.is_empty() || frame.finds_keys => {
                ("Search for a key", "/".to_owned())
            }
            Next::Home => ("Start page", frame.home().to_owned()),
            Next::LogIn(path) | Next::GoLogIn(path) | Next::Renew(path) => {
                ("Log in", login_at(path))
            }
            Next::Stale(path) => ("Show what this server has", path.clone()),
        };
        page(&FailurePage { frame, failure: self, next, link: &link })
    }

    /// The page with the menu of whoever asked, if they are known; or the same for a program.
    pub(super) fn show(&self, json: bool, frame: Frame) -> Response {
        let Self { reason, message, .. } = self;
        if let (Next::GoLogIn(path), false) = (&self.next, json) {
            return Redirect::to(&login_at(path)).into_response();
        }
        let mut response = if json {
            Json(serde_json::json!({ "error": FailureView { reason, message } })).into_response()
        } else {
            self.html(frame)
        };
        if let (Next::Renew(path), false) = (&self.next, json)
            && let Ok(at) = HeaderValue::try_from(format!("0;url={}", login_at(path)))
        {
            response.headers_mut().insert("refresh", at);
        }
        *response.status_mut() = self.status;
        if let Some(seconds) = self.retry_after_s {
            response.headers_mut().insert(RETRY_AFTER, seconds.into());
        }
        response
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let refusal = Refusal::from_status(&status);
        let code = match refusal.kind {
            _ if status.code() == Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::Denied => StatusCode::FORBIDDEN,
            ErrorKind::Conflict => StatusCode::CONFLICT,
            ErrorKind::Invalid => StatusCode::BAD_REQUEST,
            ErrorKind::Exhausted => StatusCode::TOO_MANY_REQUESTS,
            ErrorKind::Integrity | ErrorKind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let retry_after_s = refusal.retry_after.map(|after| after.as_secs().max(1));
        Self { retry_after_s, ..Self::new(code, &refusal.reason, refusal.message) }
    }
}

impl From<FieldError> for Failure {
    fn from(error: FieldError) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "INVALID_FIELD", error.to_string())
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut response = self.status.into_response();
        response.extensions_mut().insert(self);
        response
    }
}

/// An answer, or what went wrong.
pub(super) type Answer = Result<Response, Failure>;

/// A page that is made of what it serialises to.
pub(super) fn show(person: &Person, made: &(impl Template + Serialize)) -> Response {
    if person.json { Json(made).into_response() } else { page(made) }
}

/// A page for a person.
pub(super) fn page(template: &impl Template) -> Response {
    match template.render() {
        Ok(text) => Html(text).into_response(),
        Err(error) => {
            tracing::error!(%error, "a page can't be made");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

pub(super) async fn style(State(portal): State<Arc<Portal>>) -> Response {
    asset(HeaderValue::from_static("text/css; charset=utf-8"), portal.look.style.clone())
}

pub(super) async fn script() -> Response {
    let script = Bytes::from_static(include_bytes!("assets/portal.js"));
    asset(HeaderValue::from_static("text/javascript; charset=utf-8"), script)
}

pub(super) async fn logo(State(portal): State<Arc<Portal>>) -> Response {
    asset(portal.look.kind.clone(), portal.look.logo.clone())
}

fn asset(kind: HeaderValue, bytes: Bytes) -> Response {
    ([(CONTENT_TYPE, kind), (CACHE_CONTROL, ASSETS)], bytes).into_response()
}
