//! Advice for a person who comes back from a login that never reached the callback. A provider that
//! loops, or shows an error page of its own, gives the portal no other occasion to name the remedy.

use axum::response::Response;
use holdfast_auth::oidc::Reauthentication;
use holdfast_core::domain::Timestamp;
use http::{HeaderMap, HeaderValue};

use super::shared::with_cookies;
use crate::access::person::{Cookie, cookie};
use crate::response::Failure;

/// The age at which a login counts as unfinished, in milliseconds. Tabs that a browser restores
/// together start their logins sooner than that, and an older login was simply abandoned.
const UNFINISHED_AGE_MS: std::ops::Range<u64> = 10_000..10 * 60_000;

/// Returns the cookie that records the start of a login.
pub(super) fn start(now: Timestamp) -> HeaderValue {
    Cookie::LoginStart.set(&now.as_millis().to_string())
}

/// Deletes the record of the login's start, whatever the response is.
pub(crate) async fn end(response: Response) -> Response {
    with_cookies(response, [Cookie::LoginStart.forget()])
}

/// Returns the page that offers a new login with the advice, if this browser has an unfinished
/// login. It is shown once.
pub(super) fn advice(
    headers: &HeaderMap,
    reauthentication: Reauthentication,
    now: Timestamp,
    to: &str,
) -> Option<Response> {
    let started: u64 = cookie(headers, Cookie::LoginStart)?.parse().ok()?;
    let is_unfinished = UNFINISHED_AGE_MS.contains(&now.as_millis().saturating_sub(started));
    let advice = reauthentication.advice_without_callback().filter(|_| is_unfinished)?;

    Some(with_cookies(Failure::abandoned_login(to, advice), [Cookie::LoginStart.forget()]))
}
