//! Identities of users authenticated by an OIDC provider or by Active Directory.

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

/// Returns true if `text` is a 32-bit number in its canonical spelling.
fn is_canonical_number(text: &str) -> bool {
    text.parse::<u32>().is_ok_and(|number| number.to_string() == text)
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
        let has_host = host.is_some_and(|host| !host.is_empty());
        let fits = text.len() <= limits::MAX_NAME_BYTES;

        if has_host && fits && is_visible_ascii(text) && !text.contains(['?', '#']) {
            Ok(Self(text.to_owned()))
        } else {
            let problem = "must be an https:// URL without query and fragment, at most 256 bytes";
            Err(FieldError::new("issuer", problem))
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
///
/// An Active Directory account has no issuer. Its subject is its SID, which is globally unique.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OidcSubject {
    issuer: Option<Issuer>,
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
            Ok(Self { issuer: Some(issuer), subject })
        } else {
            Err(FieldError::new("subject", "must be 1 to 255 bytes of visible ASCII"))
        }
    }

    /// Creates the identity of an Active Directory account from its SID.
    ///
    /// # Errors
    /// Fails unless `sid` is a SID in its canonical text form, such as `S-1-5-21-1-2-3-1104`.
    pub fn of_directory(sid: &str) -> Result<Self, FieldError> {
        let is_sid =
            sid.strip_prefix("S-1-").is_some_and(|rest| rest.split('-').all(is_canonical_number));

        if is_sid && sid.len() <= limits::MAX_OIDC_SUBJECT_BYTES {
            Ok(Self { issuer: None, subject: sid.to_owned() })
        } else {
            Err(FieldError::new("subject", "must be a SID, such as S-1-5-21-1-2-3-1104"))
        }
    }

    /// Returns the OIDC provider, or `None` for an Active Directory account.
    pub const fn issuer(&self) -> Option<&Issuer> {
        self.issuer.as_ref()
    }

    /// Returns the provider's identifier for the user (`sub`).
    pub fn subject(&self) -> &str {
        &self.subject
    }
}

impl FromStr for OidcSubject {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let (issuer, subject) = text
            .split_once('#')
            .ok_or_else(|| FieldError::new("subject", "must be <issuer>#<subject>"))?;
        Self::new(issuer.parse()?, subject)
    }
}

impl fmt::Display for OidcSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.issuer {
            Some(issuer) => write!(f, "{issuer}#{}", self.subject),
            None => f.write_str(&self.subject),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subject_round_trips_even_if_it_contains_a_number_sign() {
        for text in ["https://idp.example#alice", "https://idp.example:8443/realms/a#auth0|1#2"] {
            let parsed: OidcSubject = text.parse().unwrap();
            assert_eq!(parsed.to_string(), text);
        }

        let parsed: OidcSubject = "https://idp.example#a#b".parse().unwrap();
        assert_eq!(parsed.issuer().unwrap().as_str(), "https://idp.example");
        assert_eq!(parsed.subject(), "a#b");
    }

    #[test]
    fn directory_account_has_exactly_one_spelling() {
        let actor: crate::domain::Actor = "ad/S-1-5-21-1-2-3-1104".parse().unwrap();
        assert_eq!(actor.to_string(), "ad/S-1-5-21-1-2-3-1104");

        for bad in ["", "S-1-", "s-1-5", "S-1-5-021", "S-1-5-+1", "S-1-5-", "alice"] {
            assert!(OidcSubject::of_directory(bad).is_err(), "{bad}");
        }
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
