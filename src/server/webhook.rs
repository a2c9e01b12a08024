//! Posts audit records over HTTPS, signed according to the Standard Webhooks specification.

use std::time::Duration;

use bytes::Bytes;
use holdfast_auth::fetch::{FetchError, Fetcher};
use holdfast_core::causes::with_causes;
use holdfast_core::crypto::WebhookKey;
use holdfast_core::domain::Timestamp;
use holdfast_core::fs::private::read_private;
use holdfast_core::settings::{ConfigError, invalid_setting};
use http::header::CONTENT_TYPE;
use http::{Method, Request, StatusCode};

use crate::config::WebhookConfig;

/// Timeout for one request to the webhook receiver.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the webhook receiver's response body that is read, in bytes. The content is
/// ignored.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;
/// Maximum size of the file with the webhook's signing secret, in bytes.
const MAX_SECRET_BYTES: u64 = 1024;

/// Error from posting records to the webhook.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WebhookError {
    /// The HTTPS request to the webhook receiver could not be completed.
    #[error("{0}")]
    Fetch(#[from] FetchError),
    /// The receiver redirected the request. Records are never sent to a URL that was not
    /// configured.
    #[error("the receiver returned {0}, and redirects are not followed")]
    Redirect(StatusCode),
    /// The webhook receiver returned an HTTP error status.
    #[error("the receiver returned {0}")]
    Refused(StatusCode),
}

/// Client for one webhook receiver.
pub(crate) struct Webhook {
    url: String,
    fetcher: Fetcher,
    key: WebhookKey,
}

impl Webhook {
    /// Creates the webhook client, loading the CA and the signing secret from their files.
    ///
    /// # Errors
    /// The error names the setting whose file cannot be used.
    pub(crate) fn new(config: &WebhookConfig) -> Result<Self, ConfigError> {
        let WebhookConfig { url, ca, secret_file } = config;
        let fetcher = Fetcher::new(ca, REQUEST_TIMEOUT);
        let fetcher =
            fetcher.map_err(|error| invalid_setting("audit.webhook_ca", with_causes(&error)))?;
        let of_secret = |error: String| invalid_setting("audit.webhook_secret_file", error);
        let key = read_private(secret_file, MAX_SECRET_BYTES)
            .map_err(|error| of_secret(error.to_string()))?;
        let key = WebhookKey::parse(&key).map_err(|error| of_secret(error.to_string()))?;
        Ok(Self { url: url.clone(), fetcher, key })
    }

    /// Posts a JSON array of audit records to the webhook, signed together with the message id and
    /// time.
    ///
    /// # Errors
    /// Fails unless the receiver returns a success status.
    pub(crate) async fn post(
        &self,
        id: &str,
        time: Timestamp,
        list: &[u8],
    ) -> Result<(), WebhookError> {
        let request = Request::builder()
            .method(Method::POST)
            .header(CONTENT_TYPE, "application/json")
            .header("webhook-id", id)
            .header("webhook-timestamp", time.as_millis() / 1000)
            .header("webhook-signature", self.key.sign(id, time, list));
        let list = Bytes::copy_from_slice(list);
        let status = match self.fetcher.send(&self.url, request, list, MAX_RESPONSE_BYTES).await {
            Ok(response) => response.status(),
            Err(FetchError::Status(status)) => status,
            // This error occurs only with status 200, so the records were accepted.
            Err(FetchError::TooLarge(_)) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        match status {
            status if status.is_success() => Ok(()),
            status if status.is_redirection() => Err(WebhookError::Redirect(status)),
            status => Err(WebhookError::Refused(status)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::crypto::certificate_pem;
    use holdfast_core::crypto::testing::TestCa;
    use holdfast_core::fs::private::replace_private;

    #[test]
    fn unusable_ca_or_secret_is_reported_with_its_key() {
        let dir = tempfile::tempdir().unwrap();
        let (ca, secret_file) = (dir.path().join("ca.pem"), dir.path().join("secret"));
        let authority = TestCa::new("receiver").authority();
        replace_private(&ca, certificate_pem(&authority.certificates()[0]).as_bytes()).unwrap();
        replace_private(&secret_file, b"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
        let url = "https://siem.example/in".to_owned();
        let good = WebhookConfig { url, ca: ca.clone(), secret_file: secret_file.clone() };
        Webhook::new(&good).unwrap();
        let missing = dir.path().join("none");
        for (bad, key) in [
            (WebhookConfig { ca: missing.clone(), ..good.clone() }, "audit.webhook_ca: "),
            (WebhookConfig { ca: secret_file, ..good.clone() }, "audit.webhook_ca: "),
            (WebhookConfig { secret_file: missing, ..good.clone() }, "audit.webhook_secret_file: "),
            (WebhookConfig { secret_file: ca, ..good }, "audit.webhook_secret_file: "),
        ] {
            let error = Webhook::new(&bad).err().unwrap().to_string();
            assert!(error.starts_with(key), "{error}");
        }
    }
}
