//! Logging in at the provider, and out. Between the two halves of a login only the browser knows of it, so that any server can take the
//! answer.

use std::sync::Arc;

use axum::extract::{Query, RawQuery, State};
use axum::response::{IntoResponse as _, Redirect, Response};
use holdfast_auth::fetch::FetchError;
use holdfast_auth::oidc::{Login, LoginError, LoginSecret, Metadata};
use holdfast_core::tls::PeerCertificates;
use http::header::SET_COOKIE;
use http::{HeaderMap, HeaderValue, StatusCode};
use serde::Deserialize;

use super::answer::{Answer, Failure, Next};
use super::frame::Frame;
use super::person::{Cookie, Sent, cookie, session_key, wants_json};
use super::{Portal, Provider};

/// Longest path that somebody comes back to after a login.
const PATH_BYTES: usize = 1000;
/// Where the provider sends people back to.
pub(super) const ANSWER: &str = "/login/answer";

/// Where to go after a login.
#[derive(Deserialize)]
pub(super) struct Begin {
    #[serde(default)]
    to: String,
}

impl Portal {
    /// The provider, and what it says of itself.
    async fn provider(&self) -> Result<(&Provider, Metadata), Failure> {
        let off = || {
            let message = "This portal has no provider to log in at: come with an operator's certificate in your browser.";
            Failure::new(StatusCode::UNAUTHORIZED, "OIDC_OFF", message)
        };
        let provider = self.provider.as_ref().ok_or_else(off)?;
        let metadata = provider.tokens.provider().await.ok_or_else(down)?;
        Ok((provider, metadata))
    }

    fn login(
        &self,
        secret: &LoginSecret,
        (provider, metadata): (&Provider, &Metadata),
    ) -> Result<Login, Failure> {
        let answer_at = format!("{}{ANSWER}", self.url);
        Login::new(secret, metadata, provider.client.clone(), answer_at).map_err(failed)
    }
}

/// The provider doesn't answer.
fn down() -> Failure {
    let message = "The provider that you log in at can't be reached: nothing is wrong with your account. Try again in a minute. Whoever is logged in already can go on for an hour; with an operator's certificate the command line works as ever.";
    let failure = Failure::new(StatusCode::SERVICE_UNAVAILABLE, "OIDC_KEYS_UNAVAILABLE", message);
    Failure { next: Next::LogIn("/".to_owned()), ..failure }
}

fn failed(error: LoginError) -> Failure {
    let refused = matches!(error, LoginError::Refused(_) | LoginError::Foreign(_));
    if !refused {
        tracing::warn!(%error, "a login at the portal failed");
    }
    let is_down = match &error {
        LoginError::Fetch(FetchError::Status(status)) => status.is_server_error(),
        LoginError::Fetch(error) => !matches!(error, FetchError::Url(_) | FetchError::TooLarge(_)),
        _ => false,
    };
    if is_down {
        return down();
    }
    let status = if refused { StatusCode::FORBIDDEN } else { StatusCode::BAD_GATEWAY };
    let next = Next::LogIn("/".to_owned());
    Failure { status, ..Failure::log_in(next, &format!("The login failed: {error}.")) }
}

/// Where somebody goes after a login: whoever made the link must not send them elsewhere. Browsers take a backslash for a slash, and leave
/// tabs out (WHATWG URL, "special" schemes).
fn own_path(to: &str) -> &str {
    let plain = |byte: u8| byte.is_ascii_graphic() && byte != b'\\';
    let own = to.starts_with('/') && !to.starts_with("//") && to.bytes().all(plain);
    if own && to.len() <= PATH_BYTES { to } else { "/" }
}

pub(super) async fn begin(
    State(portal): State<Arc<Portal>>,
    Query(Begin { to }): Query<Begin>,
) -> Answer {
    let (provider, metadata) = portal.provider().await?;
    let secret = LoginSecret::draw();
    let login = portal.login(&secret, (provider, &metadata))?;
    let kept = format!("{}.{}", secret.as_text(), hex::encode(own_path(&to)));
    Ok(with_cookies(Redirect::to(login.url()), [Cookie::Login.set(&kept)]))
}

pub(super) async fn finish(
    State(portal): State<Arc<Portal>>,
    axum::Extension(peer): axum::Extension<PeerCertificates>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> Answer {
    let known = session_key(&headers);
    let Some(kept) = cookie(&headers, Cookie::Login) else {
        // Browsers load a page twice, or ahead: the first time has finished the login.
        return match known {
            Some(_) => Ok(Redirect::to("/").into_response()),
            None => {
                let message = "This answer is not for a login that was begun in this browser a moment ago; cookies have to be allowed.";
                Err(Failure::log_in(Next::LogIn("/".to_owned()), message))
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
    let caller = portal.bearer.logged_in(token, peer.remote()).await?;
    let key = portal.context.keep_session(&caller, known).await;
    let key = key.map_err(|error| portal.bearer.status(&error))?;
    let cookies = [Cookie::Session.set(&key.expose_text()), Cookie::Login.forget()];
    Ok(with_cookies(Redirect::to(if to.is_empty() { "/" } else { &to }), cookies))
}

/// Nothing but the token of the form.
#[derive(Deserialize)]
pub(super) struct Empty {}

/// However old the roles are: nobody has to log in to log out.
pub(super) async fn out(
    State(portal): State<Arc<Portal>>,
    headers: HeaderMap,
    Sent(Empty {}): Sent<Empty>,
) -> Answer {
    let failed = |error| Failure::from(portal.bearer.status(&error));
    if let Some(key) = session_key(&headers)
        && let Some(found) = portal.context.session(&key).await.map_err(failed)?
    {
        portal.context.end_session(&found.caller, &key).await.map_err(failed)?;
    }
    let next = Next::LogIn("/".to_owned());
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
    fn a_login_ends_at_a_page_of_the_portal() {
        for own in ["/", "/?q=4812E034", "/approvals/7"] {
            assert_eq!(own_path(own), own);
        }
        let long = format!("/{}", "a".repeat(PATH_BYTES));
        for other in
            ["", "//example.org", "/\\example.org", "/\t/example.org", "https://example.org", &long]
        {
            assert_eq!(own_path(other), "/", "{other}");
        }
    }
}
