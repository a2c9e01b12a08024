//! Extractors whose errors name the invalid field.

use axum::Json;
use axum::extract::{FromRequest, FromRequestParts, Request};
use holdfast_core::domain::FieldError;
use http::StatusCode;
use http::request::Parts;
use serde::de::{DeserializeOwned, Deserializer};
use serde_json::{Map, Value};

use crate::access::person::refuse_cross_site;
use crate::response::Failure;

/// The parameters in the query of a URL.
pub(super) struct Parameters<T>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Parameters<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        let pairs = form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes());
        parse("query", serde_urlencoded::Deserializer::new(pairs)).map(Self)
    }
}

/// A body that is a JSON object. It needs no CSRF token, because a browser sends JSON to another
/// origin only after a CORS preflight, which the portal never allows.
pub(crate) struct JsonBody<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for JsonBody<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, state: &S) -> Result<Self, Failure> {
        refuse_cross_site(request.headers())?;

        let Json(fields) =
            Json::<Map<String, Value>>::from_request(request, state).await.map_err(|error| {
                let failure = Failure::from(FieldError::new("body", error.body_text()));
                match error.status() {
                    status @ StatusCode::UNSUPPORTED_MEDIA_TYPE => Failure { status, ..failure },
                    _ => failure,
                }
            })?;

        parse("body", Value::Object(fields)).map(Self)
    }
}

/// Deserialises a value. An error names the invalid field or, if no single field caused it, the
/// name `whole`.
fn parse<'a, T: DeserializeOwned>(
    whole: &str,
    deserializer: impl Deserializer<'a>,
) -> Result<T, Failure> {
    serde_path_to_error::deserialize(deserializer).map_err(|error| {
        let path = error.path();
        let field = if path.iter().next().is_some() { path.to_string() } else { whole.to_owned() };
        FieldError::new(field, error.inner().to_string()).into()
    })
}
