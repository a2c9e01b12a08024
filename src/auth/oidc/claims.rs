//! Typed access to the claims of a token, and their quotation in error messages.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use holdfast_core::domain::Fingerprint;
use serde_json::{Map, Value};

use crate::TokenError;

/// The claims that may hold the name with which a person logs in, in the order of preference.
pub(super) const ACCOUNT_NAME_CLAIMS: [&str; 3] = ["preferred_username", "upn", "email"];
/// Maximum number of values that an error message quotes.
const MAX_QUOTED_VALUES: usize = 20;
/// Maximum number of characters of each value that an error message quotes.
const MAX_QUOTED_CHARS: usize = 80;

/// Quotes untrusted values for an error message, with bounded length and escaped control
/// characters.
pub(super) fn quote_values<'a>(values: impl IntoIterator<Item = &'a str>) -> String {
    let mut values = values.into_iter();
    let quotes: Vec<_> = values
        .by_ref()
        .take(MAX_QUOTED_VALUES)
        .map(|text| format!("{:?}", text.chars().take(MAX_QUOTED_CHARS).collect::<String>()))
        .collect();
    if quotes.is_empty() {
        return "no value".to_owned();
    }

    match values.count() {
        0 => quotes.join(", "),
        more => format!("{} and {more} more", quotes.join(", ")),
    }
}

/// The claims of a JWT whose signature has been verified.
pub(super) struct Claims(pub(super) Map<String, Value>);

impl Claims {
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.as_str()
    }

    /// Returns a claim that is a string or an array of strings, or `None` for any other type.
    pub(super) fn texts(&self, name: &str) -> Option<Vec<&str>> {
        match self.0.get(name)? {
            Value::String(text) => Some(vec![text]),
            Value::Array(values) => values.iter().map(Value::as_str).collect(),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => None,
        }
    }

    /// Returns true if the provider omitted the groups, as Entra ID does when there are too many
    /// for a token. It then indicates where to query them (`_claim_names`), or only that some exist
    /// (`hasgroups`).
    pub(super) fn groups_omitted(&self, group_claim: &str) -> bool {
        let group_source = self.0.get("_claim_names").and_then(|names| names.get(group_claim));
        group_source.is_some() || (group_claim == "groups" && self.0.contains_key("hasgroups"))
    }

    /// Returns a time claim in seconds since the Unix epoch, with fractions truncated.
    pub(super) fn seconds(&self, name: &'static str) -> Result<Option<u64>, TokenError> {
        let Some(value) = self.0.get(name) else { return Ok(None) };

        if let Some(seconds) = value.as_u64() {
            return Ok(Some(seconds));
        }

        let seconds = value
            .as_f64()
            .filter(|seconds| (0.0..1e15).contains(seconds))
            .ok_or(TokenError::Claim(name))?;
        #[allow(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "within the range just checked"
        )]
        let whole_seconds = seconds as u64;
        Ok(Some(whole_seconds))
    }

    /// Returns the certificate that the token is bound to (RFC 8705). A token with a binding that
    /// cannot be checked here is rejected.
    pub(super) fn parse_binding(&self) -> Result<Option<Fingerprint>, TokenError> {
        let Some(confirmation) = self.0.get("cnf") else { return Ok(None) };

        let fingerprint = confirmation
            .get("x5t#S256")
            .and_then(Value::as_str)
            .and_then(|text| URL_SAFE_NO_PAD.decode(text).ok())
            .and_then(|bytes| Fingerprint::from_slice(&bytes).ok())
            .ok_or(TokenError::Binding)?;
        Ok(Some(fingerprint))
    }
}
