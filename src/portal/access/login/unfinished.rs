//! Advice for a person who comes back from a login that never reached the callback. If the provider
//! loops or shows its own error page, the person's return is the portal's only chance to name the
//! remedy.

use axum::response::Response;
use holdfast_auth::oidc::Reauthentication;
use holdfast_core::domain::Timestamp;
use http::{HeaderMap, HeaderValue};

use super::shared::with_cookies;
use crate::access::person::{Cookie, cookie};
use crate::response::Failure;

/// The range of ages in which a login counts as unfinished, in milliseconds. A younger login may
/// belong to another tab, because a browser restores several tabs together. An older login was
/// simply abandoned.
const UNFINISHED_AGE_MS: std::ops::Range<u64> = 10_000..10 * 60_000;

/// Returns the cookie that records the start of a login.
pub(super) fn start(now: Timestamp) -> HeaderValue {
    Cookie::LoginStart.set(&now.as_millis().to_string())
}

/// Deletes the record of the login's start, whatever the response is.
pub(crate) async fn end(response: Response) -> Response {
    with_cookies(response, [Cookie::LoginStart.forget()])
}

/// If this browser has an unfinished login, returns a page that gives the advice and offers a new
/// login. The page deletes the cookie, so it is shown only once.
pub(super) fn advice(
    headers: &HeaderMap,
    reauthentication: Reauthentication,
    now: Timestamp,
    to: &str,
) -> Option<Response> {
    let started_ms: u64 = cookie(headers, Cookie::LoginStart)?.parse().ok()?;
    if !UNFINISHED_AGE_MS.contains(&now.as_millis().saturating_sub(started_ms)) {
        return None;
    }

    let advice = reauthentication.advice_without_callback()?;
    Some(with_cookies(Failure::abandoned_login(to, advice), [Cookie::LoginStart.forget()]))
}
