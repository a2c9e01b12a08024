//! Audit records over HTTPS, signed as "Standard Webhooks" lays down.

use std::time::Duration;

use bytes::Bytes;
use holdfast_auth::fetch::{FetchError, Fetcher};
use holdfast_core::causes::with_causes;
use holdfast_core::crypto::WebhookKey;
use holdfast_core::domain::Timestamp;
use holdfast_core::fs::private::read_private;
use holdfast_core::settings::{ConfigError, fault};
use http::header::CONTENT_TYPE;
use http::{Method, Request, StatusCode};

use crate::config::WebhookConfig;

/// How long the receiver may take.
const PATIENCE: Duration = Duration::from_secs(30);
/// Most bytes of an answer, which nobody reads.
const ANSWER_BYTES: usize = 64 * 1024;
/// Most bytes of the file with the secret.
const SECRET_BYTES: u64 = 1024;

/// Why records were not taken.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WebhookError {
    /// It can't be asked.
    #[error("{0}")]
    Fetch(#[from] FetchError),
    /// It sends the records elsewhere, where nobody has said that they may go.
    #[error("it answers {0}, and redirects are not followed")]
    Redirect(StatusCode),
    /// It refuses them.
    #[error("it answers {0}")]
    Refused(StatusCode),
}

/// A receiver.
pub(crate) struct Webhook {
    url: String,
    fetcher: Fetcher,
    key: WebhookKey,
}

impl Webhook {
    /// With the CA and the secret out of their files.
    ///
    /// # Errors
    /// Names the key of the file that can't be used.
    pub fn new(config: &WebhookConfig) -> Result<Self, ConfigError> {
        let WebhookConfig { url, ca, secret_file } = config;
        let fetcher = Fetcher::new(ca, PATIENCE);
        let fetcher = fetcher.map_err(|error| fault("audit.webhook_ca", with_causes(&error)))?;
        let of_secret = |error: String| fault("audit.webhook_secret_file", error);
        let key = read_private(secret_file, SECRET_BYTES)
            .map_err(|error| of_secret(error.to_string()))?;
        let key = WebhookKey::parse(&key).map_err(|error| of_secret(error.to_string()))?;
        Ok(Self { url: url.clone(), fetcher, key })
    }

    /// Posts a list in JSON.
    ///
    /// # Errors
    /// If the receiver doesn't say that it has them.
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
        let status = match self.fetcher.ask(&self.url, request, list, ANSWER_BYTES).await {
            Ok((status, _)) | Err(FetchError::Status(status)) => status,
            // It comes with a 200.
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
    fn a_ca_or_a_secret_that_is_of_no_use_is_named_by_its_key() {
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
