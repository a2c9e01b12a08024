//! Opens the S3 bucket for backups. A server takes the endpoint and the credentials from the
//! replicated settings, and a command from the standard `AWS_*` environment variables.

use std::sync::Arc;
use std::time::Duration;

use holdfast_core::crypto::read_pem_certificates;
use holdfast_core::tls::TlsError;
use http::Uri;
use object_store::aws::AmazonS3Builder;
use object_store::path::Path as Key;
use object_store::{BackoffConfig, ObjectStore, RetryConfig};
use rustls_pki_types::CertificateDer;
use zeroize::Zeroizing;

use super::BackupLocationError;
use super::http::Http;

/// Initial backoff before a failed S3 request is retried. It grows up to `MAX_RETRY_DELAY`, because
/// an object store that restarts is unavailable for several seconds.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(15);
/// S3 error codes, each with the advice that is appended to the error message.
const ADVICE: [(&str, &str); 5] = [
    ("NoSuchBucket", ": the bucket does not exist; create it first"),
    (
        "InvalidAccessKeyId",
        ": the object store does not recognise AWS_ACCESS_KEY_ID or backup.access_key_id",
    ),
    (
        "SignatureDoesNotMatch",
        ": AWS_SECRET_ACCESS_KEY or backup.secret_access_key does not match the access key id",
    ),
    ("QuotaExceeded", ": its quota is used up"),
    ("AccessDenied", ": the access key has no permission for this"),
];

/// The endpoint of an object store, and the credentials for it.
#[derive(Clone)]
pub(crate) struct BucketAccess {
    pub(crate) key_id: String,
    pub(crate) secret: Zeroizing<String>,
    pub(crate) region: Option<String>,
    /// The URL of the object store; `None` for Amazon S3.
    pub(crate) endpoint: Option<String>,
    /// The CAs that verify the object store; `None` for those of the system.
    pub(crate) ca: Option<Vec<CertificateDer<'static>>>,
}

impl BucketAccess {
    /// Reads and validates the standard environment variables.
    pub(super) fn from_env() -> Result<Self, BackupLocationError> {
        let names =
            ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION", "AWS_ENDPOINT_URL"];
        let [id, secret, region, endpoint] = names;
        let set = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let optional = |name| set(name).map(|value| value.to_string_lossy().into_owned());
        let required =
            |name| optional(name).ok_or(BackupLocationError::Setting(name, "is not set"));
        let ca = set("AWS_CA_BUNDLE").map(|path| read_pem_certificates(path.as_ref()));
        let access = Self {
            key_id: required(id)?,
            secret: required(secret)?.into(),
            region: optional(region),
            endpoint: optional(endpoint),
            ca: ca.transpose().map_err(TlsError::from)?,
        };
        access.check(names).map_err(|(name, what)| BackupLocationError::Setting(name, what))?;
        Ok(access)
    }

    /// Validates the key id, the secret, the region and the endpoint. The error has the name of the
    /// invalid one, from `names`, and its fault.
    pub(crate) fn check(
        &self,
        names: [&'static str; 4],
    ) -> Result<(), (&'static str, &'static str)> {
        let values =
            [Some(&self.key_id), Some(&*self.secret), self.region.as_ref(), self.endpoint.as_ref()];
        for (name, value) in names.into_iter().zip(values) {
            if value.is_some_and(|value| !value.chars().all(|letter| letter.is_ascii_graphic())) {
                return Err((name, "contains a space, a line break or another invalid character"));
            }
        }
        let is_url =
            |url: Uri| matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some();
        match &self.endpoint {
            Some(url) if !url.parse().is_ok_and(is_url) => {
                Err((names[3], "must be a URL, such as https://s3.example.org"))
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Splits `BUCKET/PREFIX`, or returns `None` if it is malformed.
pub(crate) fn split(location: &str) -> Option<(&str, Key)> {
    let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
    let named = |letter: char| letter.is_ascii_alphanumeric() || ".-_".contains(letter);
    let key = Key::parse(prefix).ok().filter(|_| !bucket.is_empty() && bucket.chars().all(named));
    Some((bucket, key?))
}

/// Creates the S3 client for `BUCKET/PREFIX`, and returns it with the key prefix. Without `access`,
/// the environment variables are used.
pub(super) fn open(
    location: &str,
    access: Option<&BucketAccess>,
) -> Result<(Arc<dyn ObjectStore>, Key), BackupLocationError> {
    let malformed = || BackupLocationError::Malformed(format!("s3://{location}"));
    let (bucket, key) = split(location).ok_or_else(malformed)?;
    let access = access.cloned().map_or_else(BucketAccess::from_env, Ok)?;
    let backoff = BackoffConfig {
        init_backoff: INITIAL_RETRY_DELAY,
        max_backoff: MAX_RETRY_DELAY,
        base: 2.0,
    };
    let mut store = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_access_key_id(access.key_id)
        .with_secret_access_key(access.secret.as_str())
        .with_allow_http(true)
        .with_retry(RetryConfig { backoff, ..RetryConfig::default() })
        .with_http_connector(Http::new(access.ca)?);
    if let Some(region) = access.region {
        store = store.with_region(region);
    }
    if let Some(endpoint) = access.endpoint {
        store = store.with_endpoint(endpoint);
    }
    Ok((Arc::new(store.build()?), key))
}

/// Returns advice for an object store error as a message suffix, or an empty string if the error is
/// not recognised.
pub(super) fn advice(error: &object_store::Error) -> &'static str {
    let message = holdfast_core::causes::with_causes(error);
    ADVICE.iter().find(|(code, _)| message.contains(code)).map_or("", |(_, advice)| advice)
}
