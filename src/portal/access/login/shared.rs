//! Helpers that all login methods share: the return path, cookies, and the page between two steps.

use askama::Template;
use axum::response::Response;
use holdfast_auth::SessionKey;
use holdfast_core::domain::Role;
use http::HeaderValue;
use http::header::{REFRESH, SET_COOKIE};

use crate::Portal;
use crate::phrases::translate;
use crate::response::{Failure, page};

/// Maximum length of the URL path to return to after a login, in bytes.
const MAX_RETURN_PATH_BYTES: usize = 1000;

/// The link of a [`StepPage`].
#[derive(Clone, Copy)]
struct Link<'a> {
    label: &'a str,
    url: &'a str,
}

/// A page with a short text and at most one link, for a person who may not be logged in.
#[derive(Template)]
#[template(path = "login_step.html")]
pub(super) struct StepPage<'a> {
    language: &'a str,
    title: &'a str,
    text: &'a str,
    link: Option<Link<'a>>,
}

impl<'a> StepPage<'a> {
    /// Creates the page from English texts, which are translated into `language`.
    pub(super) fn new(language: &'a str, title: &'a str, text: &'a str) -> Self {
        let [title, text] = [title, text].map(|english| translate(language, english));
        Self { language, title, text, link: None }
    }

    pub(super) fn with_link(self, label: &'a str, url: &'a str) -> Self {
        Self { link: Some(Link { label: translate(self.language, label), url }), ..self }
    }

    pub(super) fn show(&self) -> Response {
        page(self)
    }

    /// Renders the page so that the browser follows its link at once. A redirect cannot be used,
    /// because browsers do not follow a form's redirect to another host (`form-action`).
    pub(super) fn forward(&self) -> Response {
        let mut response = self.show();
        if let Some(link) = self.link
            && let Ok(target) = HeaderValue::try_from(format!("0;url={}", link.url))
        {
            response.headers_mut().insert(REFRESH, target);
        }
        response
    }
}

/// Returns `to` if it is a local path, and `/` otherwise, to prevent an open redirect. Backslashes
/// and tabs are rejected because they could turn the path into `//host`: browsers treat a backslash
/// as a slash and strip tabs (WHATWG URL, "special" schemes).
pub(super) fn local_path(to: &str) -> &str {
    let is_plain = to.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    let is_local = to.starts_with('/') && !to.starts_with("//") && is_plain;
    if is_local && to.len() <= MAX_RETURN_PATH_BYTES { to } else { "/" }
}

/// Returns the first page of a new session. An administrator who has asked for no particular page
/// starts at Home, which has the checklist and the faults.
pub(super) async fn landing_page<'a>(
    portal: &Portal,
    key: &SessionKey,
    to: &'a str,
) -> Result<&'a str, Failure> {
    if to == "/"
        && let Some(session) = portal.backend.session(key).await?
        && portal.backend.roles(&session.caller)?.contains(&Role::Administrator)
    {
        return Ok("/home");
    }
    Ok(to)
}

pub(super) fn with_cookies<const N: usize>(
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
        for local in ["/", "/?q=4812E034", "/approvals/7"] {
            assert_eq!(local_path(local), local);
        }

        let long = format!("/{}", "a".repeat(MAX_RETURN_PATH_BYTES));
        for other in
            ["", "//example.org", "/\\example.org", "/\t/example.org", "https://example.org", &long]
        {
            assert_eq!(local_path(other), "/", "{other}");
        }
    }
}
