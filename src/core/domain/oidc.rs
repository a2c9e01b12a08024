//! Identities of users authenticated by an OIDC provider.

use std::fmt;
use std::str::FromStr;

use super::{FieldError, limits};

/// Required scheme of an issuer URL: nothing fetched over plain HTTP is trusted.
const SCHEME: &str = "https://";

/// Returns true if `text` is visible ASCII without spaces. Such text has one spelling, fits on one
/// line, and cannot be misinterpreted by a log or a terminal.
fn is_visible_ascii(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// An OIDC provider's issuer URL, exactly as it appears in its tokens: `https://`, at most 256
/// bytes of visible ASCII, no query and no fragment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Issuer(String);

impl Issuer {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Issuer {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let host = text.strip_prefix(SCHEME).and_then(|rest| rest.split('/').next());
        let fits =
            host.is_some_and(|host| !host.is_empty()) && text.len() <= limits::MAX_NAME_BYTES;
        if fits && is_visible_ascii(text) && !text.contains(['?', '#']) {
            Ok(Self(text.to_owned()))
        } else {
            let what = "must be an https:// URL without query and fragment, at most 256 bytes";
            Err(FieldError::new("issuer", what))
        }
    }
}

impl fmt::Display for Issuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A user's identity at an OIDC provider: a token's issuer and subject, which together are unique
/// and never reassigned. Displayed as `<issuer>#<subject>`; an issuer contains no `#`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OidcSubject {
    issuer: Issuer,
    subject: String,
}

impl OidcSubject {
    /// Creates an identity from a token's `iss` and `sub` claims.
    ///
    /// # Errors
    /// Fails unless the subject is 1 to 255 bytes of visible ASCII.
    pub fn new(issuer: Issuer, subject: impl Into<String>) -> Result<Self, FieldError> {
        let subject = subject.into();
        if (1..=limits::MAX_OIDC_SUBJECT_BYTES).contains(&subject.len())
            && is_visible_ascii(&subject)
        {
            Ok(Self { issuer, subject })
        } else {
            Err(FieldError::new("subject", "must be 1 to 255 bytes of visible ASCII"))
        }
    }

    pub const fn issuer(&self) -> &Issuer {
        &self.issuer
    }

    /// Returns the provider's identifier for the user (`sub`).
    pub fn subject(&self) -> &str {
        &self.subject
    }
}

impl FromStr for OidcSubject {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let bad = || FieldError::new("subject", "must be <issuer>#<subject>");
        let (issuer, subject) = text.split_once('#').ok_or_else(bad)?;
        Self::new(issuer.parse()?, subject)
    }
}

impl fmt::Display for OidcSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.issuer, self.subject)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subject_round_trips_even_if_it_contains_a_number_sign() {
        for text in ["https://idp.example#alice", "https://idp.example:8443/realms/a#auth0|1#2"] {
            let read: OidcSubject = text.parse().unwrap();
            assert_eq!(read.to_string(), text);
        }
        let read: OidcSubject = "https://idp.example#a#b".parse().unwrap();
        assert_eq!((read.issuer().as_str(), read.subject()), ("https://idp.example", "a#b"));
    }

    #[test]
    fn an_issuer_is_an_https_url_without_query_and_fragment() {
        let long = format!("https://{}", "x".repeat(249));
        for bad in [
            "",
            "https://",
            "https:///a",
            "http://idp.example",
            "HTTPS://idp.example",
            "https://idp.example?a",
            "https://idp.example#a",
            "https://idp .example",
            "https://idp.ex\u{e4}mple",
            &long,
        ] {
            assert_eq!(bad.parse::<Issuer>().unwrap_err().field, "issuer", "{bad}");
        }
        assert!(long[..256].parse::<Issuer>().is_ok());
    }

    #[test]
    fn a_subject_has_1_to_255_visible_bytes() {
        let issuer: Issuer = "https://idp.example".parse().unwrap();
        for bad in ["", "a b", "a\nb", "\u{e4}", &"x".repeat(256)] {
            assert_eq!(OidcSubject::new(issuer.clone(), bad).unwrap_err().field, "subject");
        }
        assert!(OidcSubject::new(issuer, "x".repeat(255)).is_ok());
    }
}
