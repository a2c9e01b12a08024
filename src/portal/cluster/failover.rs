//! Moves a browser from a server that cannot disclose keys to one that can.
//!
//! A request that fails with 503 gets the retry page, which carries the submitted form. Its script
//! calls `POST /failover`. An unhealthy server then closes the connection and stops listening for a
//! moment, because a refused TCP connection is the only thing that makes a browser try the next
//! address record. The script then submits the form again. Servers relay nothing to each other.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequest as _, Request, State};
use axum::middleware::Next as Handler;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use http::header::CONNECTION;
use http::{HeaderValue, Method, StatusCode};
use tokio::time::Instant;
use tonic::Status;

use super::settings;
use crate::Portal;
use crate::access::login::{CALLBACK_PATH, COOKIE_ADVICE, EmptyForm, PASSWORD_PATH};
use crate::catalogue::Action;
use crate::client_address::ViaProxy;
use crate::layout::cell::sentence;
use crate::response::{FOREIGN_FORM, Failure, NOT_LOGGED_IN, NextAction, Retry};
use crate::rest;
use crate::rest::input::JsonBody;
use crate::words::words;

/// The hidden form fields whose values mean nothing to the user.
const INTERNAL_FIELDS: [&str; 8] =
    ["all", "progress", "token", "link", "request_id", "back", "replaces", "apply"];
/// URL path of the portal's health check.
pub(crate) const HEALTH_PATH: &str = "/healthz";
/// How long an unhealthy server's portal port refuses connections, so that a browser tries another
/// server. It must exceed the two seconds for which Windows repeats a refused SYN.
const PAUSE_DURATION: Duration = Duration::from_millis(2500);
/// Interval between checks, while a portal request is pending, that this server is still caught up
/// with the cluster.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(250);

/// Middleware that aborts a request if this server falls behind the cluster, and turns a 503 into
/// the retry page. A form that needs a new login is kept in the same way.
pub(crate) async fn offer_retry(
    State(portal): State<Arc<Portal>>,
    request: Request,
    handler: Handler,
) -> Result<Response, Failure> {
    let (parts, body) = request.into_parts();
    let body = Bytes::from_request(Request::from_parts(parts.clone(), body), &()).await.map_err(
        |error| Failure::new(StatusCode::BAD_REQUEST, "INVALID_FIELD", error.body_text()),
    )?;

    let path = parts.uri.path();
    let for_users = portal.self_service_only || path == "/me" || path.starts_with("/me/");
    // Keep the submitted fields for the retry page. The CSRF token is copied from the form and
    // never replaced by a valid one, so a forged form stays invalid when it is retried. Passwords
    // and other secrets are left out, because they must never be written into a page.
    let fields = if parts.method == Method::POST {
        let fields = form_urlencoded::parse(&body)
            .into_owned()
            .filter(|(name, _)| name != "password")
            .map(settings::withhold)
            .collect();
        Some(fields)
    } else {
        None
    };
    let retry = Retry {
        target: parts.uri.path_and_query().map_or(path, |target| target.as_str()).to_owned(),
        fields,
        language: words(&parts.headers),
        links_reports: !for_users,
    };
    let is_own_page = parts.headers.get("sec-fetch-site").is_some_and(|site| site == "same-origin");

    // These pages work without a majority, so the watchdog must not abort them.
    let needs_majority = !path.starts_with("/reports")
        && !["/cluster", "/home", "/devices", rest::HEALTH_PATH].contains(&path);
    // The watchdog must not abort the login callback, which makes its own check first. Once the
    // callback has redeemed the provider's code, no other server can finish the login, so it waits
    // for an election instead.
    let is_watched = needs_majority && path != CALLBACK_PATH;
    let is_password_form = path == PASSWORD_PATH;

    let mut response = tokio::select! {
        biased;
        response = handler.run(Request::from_parts(parts, Body::from(body))) => response,
        error = watchdog(&portal), if is_watched => {
            Failure::from(error).into_response()
        }
    };

    if let Some(failure) = response.extensions_mut().get_mut::<Failure>() {
        if failure.status == StatusCode::SERVICE_UNAVAILABLE
            && matches!(failure.next, NextAction::Home)
        {
            failure.next = NextAction::Retry(Box::new(retry));
        } else if failure.reason == NOT_LOGGED_IN && retry.fields.is_some() {
            failure.next = NextAction::LogInAndResend(Box::new(retry));
        } else if failure.reason == FOREIGN_FORM && is_own_page && is_password_form {
            *failure = Failure::abandoned_login("/", COOKIE_ADVICE);
        } else if failure.reason == FOREIGN_FORM && is_own_page {
            // The form is from this portal, but its CSRF token is older than the browser's cookies,
            // for example after a restart of the browser. Show the values so that they can be
            // entered again.
            let fields = labelled_values(&retry.target, retry.fields.unwrap_or_default());
            failure.next = NextAction::Reenter(fields);
        }
    }

    Ok(response)
}

/// Returns the values that the user has entered in a form for `target`, each with the label that
/// the form showed.
fn labelled_values(target: &str, fields: Vec<(String, String)>) -> Vec<(String, String)> {
    fields
        .into_iter()
        .filter(|(name, _)| !INTERNAL_FIELDS.contains(&name.as_str()))
        .map(|(name, value)| (field_label(target, &name), value))
        // Leave out hidden fields, which have no label, and empty values.
        .filter(|(label, value)| !label.is_empty() && !value.is_empty())
        .collect()
}

/// Returns the label of the field `name` in the form for `target`.
fn field_label(target: &str, name: &str) -> String {
    if target.starts_with("/settings/") {
        return settings::label(name).unwrap_or_default().to_owned();
    }

    if let Some(action) = target.strip_prefix("/actions/").and_then(Action::named)
        && let Some(field) = action.fields.iter().find(|field| field.name == name)
    {
        return field.label.to_owned();
    }

    sentence(&name.replace('_', " "))
}

/// Waits until this server is cut off from the cluster or has stopped applying log entries, and
/// returns that error. A portal request would otherwise wait for its own timeout of five seconds.
async fn watchdog(portal: &Portal) -> Status {
    loop {
        tokio::time::sleep(WATCHDOG_INTERVAL).await;
        if let Err(error) = portal.backend.check_caught_up().await {
            *portal.watchdog_fired_at.lock() = Some(Instant::now());
            return error;
        }
    }
}

impl Portal {
    fn is_paused(&self) -> bool {
        Instant::now() < *self.paused_until.borrow()
    }
}

/// Handles the portal's health check: responds with 200 if this server can disclose keys, and 503
/// otherwise.
pub(crate) async fn health(State(portal): State<Arc<Portal>>) -> Response {
    match portal.backend.check_can_disclose().await {
        Ok(()) => healthy_response(),
        Err(_) => unhealthy_response(),
    }
}

/// Handles `POST /failover`, and responds like [`health`]. An unhealthy server also stops listening
/// for [`PAUSE_DURATION`], so that the browser tries another server. It keeps listening if the
/// request came through a proxy, because then the proxy chooses the server.
pub(crate) async fn leave(
    State(portal): State<Arc<Portal>>,
    Extension(ViaProxy(via_proxy)): Extension<ViaProxy>,
    JsonBody(EmptyForm {}): JsonBody<EmptyForm>,
) -> Response {
    if via_proxy {
        return health(State(portal)).await;
    }

    // A browser keeps up to six connections. During a pause, close each of them at once, without
    // checking the server's health again.
    if portal.is_paused() {
        return unhealthy_response();
    }

    // If the watchdog has just fired, the browser has already waited for one failed check. So give
    // up on this check after one watchdog interval.
    let fired_at = *portal.watchdog_fired_at.lock();
    let fired_recently = fired_at.is_some_and(|instant| instant.elapsed() < PAUSE_DURATION);
    let error = tokio::select! {
        result = portal.backend.check_can_disclose() => match result {
            Ok(()) => return healthy_response(),
            Err(error) => error.message().to_owned(),
        },
        () = tokio::time::sleep(WATCHDOG_INTERVAL), if fired_recently => {
            "this server is behind the cluster".to_owned()
        }
    };

    tracing::warn!(
        %error,
        event = "portal.failover",
        "this server cannot disclose keys; the portal refuses connections for a moment so that \
         browsers try another server"
    );
    portal.counters.failovers.fetch_add(1, Ordering::Relaxed);
    portal.paused_until.send_replace(Instant::now() + PAUSE_DURATION);
    unhealthy_response()
}

/// Builds the 200 response to a health check.
fn healthy_response() -> Response {
    Json(serde_json::json!({ "can_disclose": true })).into_response()
}

/// Builds the 503 response to a health check, which also closes the connection. The check is
/// unauthenticated, so the response does not include the cause.
fn unhealthy_response() -> Response {
    let body = Json(serde_json::json!({ "can_disclose": false }));
    let close = [(CONNECTION, HeaderValue::from_static("close"))];
    (StatusCode::SERVICE_UNAVAILABLE, close, body).into_response()
}
