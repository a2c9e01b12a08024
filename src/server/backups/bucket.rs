//! Opens the S3 bucket for backups. The endpoint and credentials come from the standard `AWS_*`
//! environment variables.

use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use object_store::aws::AmazonS3Builder;
use object_store::path::Path as Key;
use object_store::{BackoffConfig, ObjectStore, RetryConfig};

use super::BackupLocationError;
use super::http::Http;

/// Initial backoff before a failed S3 request is retried. It grows up to `MAX_RETRY_DELAY`, because
/// an object store that restarts is unavailable for several seconds.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(15);
/// S3 error codes, each with the advice that is appended to the error message.
const ADVICE: [(&str, &str); 5] = [
    ("NoSuchBucket", ": the bucket does not exist; create it first"),
    ("InvalidAccessKeyId", ": the object store does not recognise AWS_ACCESS_KEY_ID"),
    ("SignatureDoesNotMatch", ": AWS_SECRET_ACCESS_KEY does not match the access key id"),
    ("QuotaExceeded", ": its quota is used up"),
    ("AccessDenied", ": AWS_ACCESS_KEY_ID has no permission for this"),
];

/// Creates the S3 client for `BUCKET/PREFIX` from the `AWS_*` environment variables, and returns it
/// with the key prefix. Each setting is validated separately, so that an error can name it.
pub(super) fn open(location: &str) -> Result<(Arc<dyn ObjectStore>, Key), BackupLocationError> {
    let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
    let named = |letter: char| letter.is_ascii_alphanumeric() || ".-_".contains(letter);
    let key = Key::parse(prefix).ok().filter(|_| !bucket.is_empty() && bucket.chars().all(named));
    let key = key.ok_or_else(|| BackupLocationError::Malformed(format!("s3://{location}")))?;
    let id = required_env("AWS_ACCESS_KEY_ID")?;
    let secret = required_env("AWS_SECRET_ACCESS_KEY")?;
    let backoff = BackoffConfig {
        init_backoff: INITIAL_RETRY_DELAY,
        max_backoff: MAX_RETRY_DELAY,
        base: 2.0,
    };
    let mut store = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_access_key_id(id)
        .with_secret_access_key(secret)
        .with_allow_http(true)
        .with_retry(RetryConfig { backoff, ..RetryConfig::default() })
        .with_http_connector(Http::new()?);
    if let Some(region) = optional_env("AWS_REGION")? {
        store = store.with_region(region);
    }
    if let Some(endpoint) = optional_env("AWS_ENDPOINT_URL")? {
        let url = endpoint.parse::<Uri>().ok();
        let is_valid = url.is_some_and(|url| {
            matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some()
        });
        if !is_valid {
            let what = "must be a URL, such as https://s3.example.org";
            return Err(BackupLocationError::Setting("AWS_ENDPOINT_URL", what));
        }
        store = store.with_endpoint(endpoint);
    }
    Ok((Arc::new(store.build()?), key))
}

fn required_env(name: &'static str) -> Result<String, BackupLocationError> {
    optional_env(name)?.ok_or(BackupLocationError::Setting(name, "is not set"))
}

fn optional_env(name: &'static str) -> Result<Option<String>, BackupLocationError> {
    let Some(value) = std::env::var_os(name).filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    let value = value.into_string().ok();
    let value = value.filter(|value| value.chars().all(|letter| letter.is_ascii_graphic()));
    value.map(Some).ok_or(BackupLocationError::Setting(
        name,
        "contains a space, a line break or another invalid character",
    ))
}

/// Returns advice for an object store error as a message suffix, or an empty string if the error is
/// not recognised.
pub(super) fn advice(error: &object_store::Error) -> &'static str {
    let message = holdfast_core::causes::with_causes(error);
    ADVICE.iter().find(|(code, _)| message.contains(code)).map_or("", |(_, advice)| advice)
}
