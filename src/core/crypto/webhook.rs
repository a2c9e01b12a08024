//! Webhook signatures: HMAC-SHA256 over the id, the timestamp and the body, as specified by
//! Standard Webhooks, which many receivers already verify.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use zeroize::Zeroizing;

use crate::domain::{FieldError, Timestamp};

/// Prefix of a webhook signing secret's text.
const PREFIX: &str = "whsec_";
/// Allowed length of a decoded webhook signing secret, in bytes.
const SECRET_BYTES: std::ops::RangeInclusive<usize> = 24..=64;

/// The secret that a webhook's sender and receiver share.
#[derive(Debug)]
pub struct WebhookKey(hmac::Key);

impl WebhookKey {
    /// Returns whether `text` may contain a signing secret, even one that is malformed or is
    /// surrounded by other characters. The result is true for every text that [`Self::parse`]
    /// accepts.
    pub fn may_be_in(text: &str) -> bool {
        text.contains(PREFIX)
    }

    /// Parses a webhook signing secret: `whsec_` followed by 24 to 64 bytes in base64.
    ///
    /// # Errors
    /// The error contains none of the input.
    pub fn parse(text: &[u8]) -> Result<Self, FieldError> {
        let malformed_error =
            || FieldError::new("secret", "must be whsec_ and 24 to 64 bytes in base64");
        let encoded =
            text.trim_ascii().strip_prefix(PREFIX.as_bytes()).ok_or_else(malformed_error)?;
        let secret = Zeroizing::new(STANDARD.decode(encoded).map_err(|_| malformed_error())?);
        if !SECRET_BYTES.contains(&secret.len()) {
            return Err(malformed_error());
        }

        Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, &secret)))
    }

    /// Returns the `webhook-signature` header value for a message sent at `time`. The timestamp is
    /// signed in seconds, as the headers carry it.
    pub fn sign(&self, id: &str, time: Timestamp, body: &[u8]) -> String {
        let mut mac = hmac::Context::with_key(&self.0);
        mac.update(format!("{id}.{}.", time.as_millis() / 1000).as_bytes());
        mac.update(body);
        format!("v1,{}", STANDARD.encode(mac.sign()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_matches_the_standard_webhooks_example() {
        let key = WebhookKey::parse(b"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\n").unwrap();
        let time = Timestamp::from_millis(1_614_265_330_999);

        let signature = key.sign("msg_p5jXN8AQM9LWM0D4loKWxJek", time, br#"{"test": 2432232314}"#);
        assert_eq!(signature, "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
    }

    #[test]
    fn a_secret_that_is_short_or_no_base64_is_refused() {
        for bad in ["", "whsec_", "whsec_c2hvcnQ=", "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", "whsec_?"] {
            assert!(WebhookKey::parse(bad.as_bytes()).is_err(), "{bad}");
        }
        assert!(
            WebhookKey::parse(format!("whsec_{}", STANDARD.encode([1; 65])).as_bytes()).is_err()
        );
    }
}
