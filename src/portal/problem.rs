//! The errors of the HTTP API.

use axum::Json;
use axum::response::{IntoResponse as _, Response};
use holdfast_core::domain::FieldError;
use http::header::{CONTENT_TYPE, WWW_AUTHENTICATE};
use http::{HeaderValue, StatusCode};
use serde::Serialize;
use utoipa::ToSchema;

/// An error, as in RFC 9457. With status 429 or 503, a `Retry-After` header may state when to retry.
#[derive(Serialize, ToSchema)]
pub(super) struct Problem {
    /// Always `about:blank`: `reason` identifies the error.
    #[serde(rename = "type")]
    kind: &'static str,
    /// The name of the HTTP status.
    title: &'static str,
    /// The HTTP status.
    status: u16,
    /// What is wrong, for people. The wording may change.
    detail: String,
    /// The code under which the manual lists the error, such as `APPROVAL_REQUIRED`.
    reason: String,
    /// The parameter or the field that is invalid, if the error is about one.
    field: Option<String>,
}

/// Returns the body and the headers of an error.
pub(crate) fn render(
    status: StatusCode,
    reason: &str,
    detail: &str,
    invalid: Option<&FieldError>,
) -> Response {
    let problem = Problem {
        kind: "about:blank",
        title: status.canonical_reason().unwrap_or_default(),
        status: status.as_u16(),
        detail: detail.to_owned(),
        reason: reason.to_owned(),
        field: invalid.map(|error| error.field.to_string()),
    };

    let mut response = Json(problem).into_response();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
    if status == StatusCode::UNAUTHORIZED {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }

    response
}
