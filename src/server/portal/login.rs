//! OIDC login and logout. Between the redirect and the callback, only the browser holds the login
//! state, so any server can handle the callback.

use std::sync::Arc;

use axum::extract::{Query, RawQuery, State};
use axum::response::{IntoResponse as _, Redirect, Response};
use holdfast_auth::fetch::FetchError;
use holdfast_auth::oidc::{Login, LoginError, LoginSecret, Metadata};
use holdfast_core::tls::PeerCertificates;
use http::header::SET_COOKIE;
use http::{HeaderMap, HeaderValue, StatusCode};
use serde::Deserialize;

use super::frame::Frame;
use super::person::{Cookie, Submitted, cookie, session_key, wants_json};
use super::response::{Failure, HandlerResult, NextAction};
use super::{Portal, Provider};

/// Maximum length of the URL path to return to after a login, in bytes.
const MAX_RETURN_PATH_BYTES: usize = 1000;
/// Path of the OIDC callback (the redirect URI).
pub(super) const CALLBACK_PATH: &str = "/login/answer";

/// The query of a login request: the path to return to.
#[derive(Deserialize)]
pub(super) struct LoginQuery {
    #[serde(default)]
    to: String,
}

impl Portal {
    /// Returns the OIDC provider and its discovery metadata.
    async fn provider(&self) -> Result<(&Provider, Metadata), Failure> {
        let off = || {
            let message = "This portal has no identity provider: use an operator's certificate in your browser.";
            Failure::new(StatusCode::UNAUTHORIZED, "OIDC_OFF", message)
        };
        let provider = self.provider.as_ref().ok_or_else(off)?;
        let metadata = provider.tokens.provider().await.ok_or_else(provider_unreachable)?;
        Ok((provider, metadata))
    }

    fn login(
        &self,
        secret: &LoginSecret,
        (provider, metadata): (&Provider, &Metadata),
    ) -> Result<Login, Failure> {
        let redirect_uri = format!("{}{CALLBACK_PATH}", self.url);
        Login::new(secret, metadata, provider.client.clone(), redirect_uri).map_err(failed)
    }
}

/// Returns the 503 error page for an unreachable OIDC provider.
fn provider_unreachable() -> Failure {
    let message = "The identity provider can't be reached: nothing is wrong with your account. Try again in a minute. Existing sessions remain valid for an hour, and the command line still works with an operator's certificate.";
    let failure = Failure::new(StatusCode::SERVICE_UNAVAILABLE, "OIDC_KEYS_UNAVAILABLE", message);
    Failure { next: NextAction::LogIn("/".to_owned()), ..failure }
}

fn failed(error: LoginError) -> Failure {
    let refused = matches!(error, LoginError::Refused(_) | LoginError::Foreign(_));
    if !refused {
        tracing::warn!(%error, event = "portal.login_failed", "a login at the portal failed");
    }
    let is_down = match &error {
        LoginError::Fetch(FetchError::Status(status)) => status.is_server_error(),
        LoginError::Fetch(error) => !matches!(error, FetchError::Url(_) | FetchError::TooLarge(_)),
        _ => false,
    };
    if is_down {
        return provider_unreachable();
    }
    let status = if refused { StatusCode::FORBIDDEN } else { StatusCode::BAD_GATEWAY };
    let next = NextAction::LogIn("/".to_owned());
    Failure { status, ..Failure::log_in(next, &format!("The login failed: {error}.")) }
}

/// Returns `to` if it is a local path, and `/` otherwise, to prevent an open redirect. Browsers
/// treat a backslash as a slash and strip tabs (WHATWG URL, "special" schemes).
fn local_path(to: &str) -> &str {
    let plain = |byte: u8| byte.is_ascii_graphic() && byte != b'\\';
    let own = to.starts_with('/') && !to.starts_with("//") && to.bytes().all(plain);
    if own && to.len() <= MAX_RETURN_PATH_BYTES { to } else { "/" }
}

pub(super) async fn begin(
    State(portal): State<Arc<Portal>>,
    Query(LoginQuery { to }): Query<LoginQuery>,
) -> HandlerResult {
    let (provider, metadata) = portal.provider().await?;
    let secret = LoginSecret::generate();
    let login = portal.login(&secret, (provider, &metadata))?;
    let kept = format!("{}.{}", secret.as_text(), hex::encode(local_path(&to)));
    Ok(with_cookies(Redirect::to(login.url()), [Cookie::Login.set(&kept)]))
}

pub(super) async fn finish(
    State(portal): State<Arc<Portal>>,
    axum::Extension(peer): axum::Extension<PeerCertificates>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> HandlerResult {
    let known = session_key(&headers);
    let Some(kept) = cookie(&headers, Cookie::Login) else {
        // Browsers reload or prefetch pages, in which case the first request has already completed
        // the login.
        return match known {
            Some(_) => Ok(Redirect::to("/").into_response()),
            None => {
                let message = "This response does not belong to a login that was recently started in this browser; cookies must be allowed.";
                Err(Failure::log_in(NextAction::LogIn("/".to_owned()), message))
            }
        };
    };
    let (secret, to) = kept.split_once('.').unwrap_or_default();
    let to = hex::decode(to).ok().and_then(|to| String::from_utf8(to).ok()).unwrap_or_default();
    let (provider, metadata) = portal.provider().await?;
    let login = portal.login(&LoginSecret::from_text(secret), (provider, &metadata))?;
    let code = login.code(&query.unwrap_or_default()).map_err(failed)?;
    // The provider redeems a code only once, so leave it to a server that can store the session.
    portal.context.check_caught_up().await.map_err(|error| portal.bearer.status(&error))?;
    let client_secret = provider.secret.as_ref().map(|secret| secret.as_str());
    let token = login.redeem(provider.tokens.fetcher(), &code, client_secret).await;
    let token = token.map_err(failed)?.token;
    let caller = portal.bearer.authenticate_login(token, peer.remote()).await?;
    let key = portal.context.keep_session(&caller, known).await;
    let key = key.map_err(|error| portal.bearer.status(&error))?;
    let cookies = [Cookie::Session.set(&key.expose_text()), Cookie::Login.forget()];
    Ok(with_cookies(Redirect::to(if to.is_empty() { "/" } else { &to }), cookies))
}

/// A form with no fields except the CSRF token.
#[derive(Deserialize)]
pub(super) struct EmptyForm {}

/// Logs the user out. The age of the session's roles is ignored, so that logging out never requires
/// a login.
pub(super) async fn logout(
    State(portal): State<Arc<Portal>>,
    headers: HeaderMap,
    Submitted(EmptyForm {}): Submitted<EmptyForm>,
) -> HandlerResult {
    let failed = |error| Failure::from(portal.bearer.status(&error));
    if let Some(key) = session_key(&headers) {
        portal.context.end_session(&key).await.map_err(failed)?;
    }
    let next = NextAction::LogIn("/".to_owned());
    let page = Failure { status: StatusCode::OK, ..Failure::log_in(next, "You are logged out.") };
    let page = page.show(wants_json(&headers), Frame::default());
    Ok(with_cookies(page, [Cookie::Session.forget()]))
}

fn with_cookies<const N: usize>(
    response: impl axum::response::IntoResponse,
    cookies: [HeaderValue; N],
) -> Response {
    let mut response = response.into_response();
    response.headers_mut().extend(cookies.map(|cookie| (SET_COOKIE, cookie)));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_returns_only_to_a_local_path() {
        for own in ["/", "/?q=4812E034", "/approvals/7"] {
            assert_eq!(local_path(own), own);
        }
        let long = format!("/{}", "a".repeat(MAX_RETURN_PATH_BYTES));
        for other in
            ["", "//example.org", "/\\example.org", "/\t/example.org", "https://example.org", &long]
        {
            assert_eq!(local_path(other), "/", "{other}");
        }
    }
}
