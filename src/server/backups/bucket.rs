//! Which bucket backups go to, and who they are there: by the same variables as for other programs that use S3.

use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use object_store::aws::AmazonS3Builder;
use object_store::path::Path as Key;
use object_store::{BackoffConfig, ObjectStore, RetryConfig};

use super::PlaceError;
use super::http::Http;

/// How long is waited at first, and at most, before a request is sent again: a store that restarts is away for some seconds.
const FIRST_WAIT: Duration = Duration::from_millis(500);
const LONGEST_WAIT: Duration = Duration::from_secs(15);
/// What stores answer, and what to do about it.
const ADVICE: [(&str, &str); 5] = [
    ("NoSuchBucket", ": there is no such bucket; make it first"),
    ("InvalidAccessKeyId", ": AWS_ACCESS_KEY_ID is not known there"),
    ("SignatureDoesNotMatch", ": AWS_SECRET_ACCESS_KEY is not the one of this key id"),
    ("QuotaExceeded", ": its quota is used up"),
    ("AccessDenied", ": AWS_ACCESS_KEY_ID has no permission for this"),
];

/// Opens `BUCKET/PREFIX`. Each setting is checked by itself, so that an error names it.
pub(super) fn open(place: &str) -> Result<(Arc<dyn ObjectStore>, Key), PlaceError> {
    let (bucket, prefix) = place.split_once('/').unwrap_or((place, ""));
    let named = |letter: char| letter.is_ascii_alphanumeric() || ".-_".contains(letter);
    let key = Key::parse(prefix).ok().filter(|_| !bucket.is_empty() && bucket.chars().all(named));
    let key = key.ok_or_else(|| PlaceError::Malformed(format!("s3://{place}")))?;
    let id = required("AWS_ACCESS_KEY_ID")?;
    let secret = required("AWS_SECRET_ACCESS_KEY")?;
    let backoff = BackoffConfig { init_backoff: FIRST_WAIT, max_backoff: LONGEST_WAIT, base: 2.0 };
    let mut store = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_access_key_id(id)
        .with_secret_access_key(secret)
        .with_allow_http(true)
        .with_retry(RetryConfig { backoff, ..RetryConfig::default() })
        .with_http_connector(Http::new()?);
    if let Some(region) = setting("AWS_REGION")? {
        store = store.with_region(region);
    }
    if let Some(endpoint) = setting("AWS_ENDPOINT_URL")? {
        let url = endpoint.parse::<Uri>().ok();
        let whole = url.is_some_and(|url| {
            matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some()
        });
        if !whole {
            let what = "must be a URL, such as https://s3.example.org";
            return Err(PlaceError::Setting("AWS_ENDPOINT_URL", what));
        }
        store = store.with_endpoint(endpoint);
    }
    Ok((Arc::new(store.build()?), key))
}

fn required(name: &'static str) -> Result<String, PlaceError> {
    setting(name)?.ok_or(PlaceError::Setting(name, "is not set"))
}

fn setting(name: &'static str) -> Result<Option<String>, PlaceError> {
    let Some(value) = std::env::var_os(name).filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    let value = value.into_string().ok();
    let value = value.filter(|value| value.chars().all(|letter| letter.is_ascii_graphic()));
    value.map(Some).ok_or(PlaceError::Setting(
        name,
        "has a space, the end of a line or another character that can't be in it",
    ))
}

/// What to do about an answer of the store, as the end of a sentence; nothing if that is not known.
pub(super) fn advice(error: &object_store::Error) -> &'static str {
    let said = holdfast_core::causes::with_causes(error);
    ADVICE.iter().find(|(code, _)| said.contains(code)).map_or("", |(_, advice)| advice)
}
