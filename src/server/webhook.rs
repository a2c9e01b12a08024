//! Posts audit records over HTTPS, signed according to the Standard Webhooks specification.

use std::time::Duration;

use bytes::Bytes;
use holdfast_auth::fetch::{FetchError, Fetcher};
use holdfast_core::causes::with_causes;
use holdfast_core::crypto::WebhookKey;
use holdfast_core::domain::Timestamp;
use holdfast_core::settings::{ConfigError, invalid_setting};
use http::header::CONTENT_TYPE;
use http::{Method, Request, StatusCode};

use crate::config::feeds::WebhookConfig;

/// Timeout for one request to the webhook receiver.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the webhook receiver's response body that is read, in bytes. The content is
/// ignored.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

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
    /// Creates the webhook client.
    pub(crate) fn new(config: &WebhookConfig) -> Result<Self, ConfigError> {
        let WebhookConfig { url, ca, secret } = config;
        let fetcher = Fetcher::new(ca, REQUEST_TIMEOUT);
        let fetcher =
            fetcher.map_err(|error| invalid_setting("audit.webhook_ca", with_causes(&error)))?;
        let key = WebhookKey::parse(secret.as_bytes())
            .map_err(|error| invalid_setting("audit.webhook_secret", error.to_string()))?;
        Ok(Self { url: url.clone(), fetcher, key })
    }

    /// Posts a JSON array of audit records to the webhook, signed together with the message id and
    /// time.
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
    use holdfast_core::crypto::testing::TestCa;

    #[test]
    fn unusable_ca_or_secret_is_reported_with_its_key() {
        let good = WebhookConfig {
            url: "https://siem.example/in".to_owned(),
            ca: TestCa::new("receiver").authority().certificates().to_vec(),
            secret: "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw".to_owned().into(),
        };
        Webhook::new(&good).unwrap();
        for (bad, key) in [
            (WebhookConfig { ca: Vec::new(), ..good.clone() }, "audit.webhook_ca: "),
            (WebhookConfig { ca: vec![vec![1].into()], ..good.clone() }, "audit.webhook_ca: "),
            (WebhookConfig { secret: "x".to_owned().into(), ..good }, "audit.webhook_secret: "),
        ] {
            let error = Webhook::new(&bad).err().unwrap().to_string();
            assert!(error.starts_with(key), "{error}");
        }
    }
}
