//! The recipients of roles: credentials, and groups of the identity provider.

use std::fmt;
use std::str::FromStr;

use super::settings::is_invisible;
use super::{Actor, FieldError, OidcSubject, OperatorName, limits};

/// The name or the id of a group at the OIDC provider or in Active Directory: 1 to 256 bytes
/// without control or invisible characters.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProviderGroup(String);

impl ProviderGroup {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ProviderGroup {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        if (1..=limits::MAX_NAME_BYTES).contains(&text.len()) && !text.chars().any(is_invisible) {
            Ok(Self(text.to_owned()))
        } else {
            let problem = "must be 1 to 256 bytes without control or invisible characters";
            Err(FieldError::new("group", problem))
        }
    }
}

impl fmt::Display for ProviderGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The recipient of a role. Displayed as the name in a certificate, as `oidc/ISSUER#SUBJECT`, as
/// `ad/SID`, as `group/NAME` or as `service/NAME`. A certificate's name is also parsed with the
/// prefix `operator/`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Grantee {
    /// The person who holds the certificates with this name.
    Operator(OperatorName),
    /// The person who has this login.
    Login(OidcSubject),
    /// Every login for which the identity provider asserts this group.
    Group(ProviderGroup),
    /// The service account with this name.
    Service(OperatorName),
}

impl Grantee {
    /// The text before the name of a group.
    pub const GROUP_PREFIX: &str = "group/";
    /// The text before a name that is looked up only among logins.
    pub const LOGIN_PREFIX: &str = "login/";

    /// Returns the grantee for a credential, or `None` for a device or a server.
    pub fn of(actor: &Actor) -> Option<Self> {
        match actor {
            Actor::Operator(name) => Some(Self::Operator(name.clone())),
            Actor::Oidc(login) => Some(Self::Login(login.clone())),
            Actor::Service(name) => Some(Self::Service(name.clone())),
            Actor::Agent(_) | Actor::Node(_) => None,
        }
    }

    /// Returns the credential that receives the role, or `None` for a group.
    pub fn credential(&self) -> Option<Actor> {
        match self {
            Self::Operator(name) => Some(Actor::Operator(name.clone())),
            Self::Login(login) => Some(Actor::Oidc(login.clone())),
            Self::Service(name) => Some(Actor::Service(name.clone())),
            Self::Group(_) => None,
        }
    }
}

impl From<OperatorName> for Grantee {
    fn from(name: OperatorName) -> Self {
        Self::Operator(name)
    }
}

impl FromStr for Grantee {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        if let Some(group) = text.strip_prefix(Self::GROUP_PREFIX) {
            return group.parse().map(Self::Group);
        }

        if let Ok(actor) = text.parse::<Actor>()
            && let Some(grantee) = Self::of(&actor)
        {
            return Ok(grantee);
        }

        text.parse().map(Self::Operator).map_err(|_| {
            let problem = "must be operator/NAME, oidc/ISSUER#SUBJECT, ad/SID, group/NAME or \
                           service/NAME; the name of a certificate or a service account has \
                           1 to 256 ASCII letters, digits or any of . - _ @ +";
            FieldError::new("grantee", problem)
        })
    }
}

impl fmt::Display for Grantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Operator(name) => name.fmt(f),
            Self::Login(login) => Actor::Oidc(login.clone()).fmt(f),
            Self::Service(name) => Actor::Service(name.clone()).fmt(f),
            Self::Group(group) => write!(f, "{}{group}", Self::GROUP_PREFIX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_grantee_round_trips_and_no_kind_can_pass_as_another() {
        let texts = ["alice", "oidc/https://idp.example#a/b", "ad/S-1-5-7", "group//staff/a b"];
        for text in texts {
            assert_eq!(text.parse::<Grantee>().unwrap().to_string(), text);
        }

        assert_eq!("operator/alice".parse::<Grantee>(), "alice".parse());
        assert_eq!("group/operator/alice".parse::<Grantee>().unwrap().credential(), None);

        let long = format!("group/{}", "g".repeat(257));
        for bad in ["", "a b", "node/1", "group/", "group/a\u{202e}", "group/a\0", &long] {
            assert!(bad.parse::<Grantee>().is_err(), "{bad:?}");
        }
        assert!(long[..long.len() - 1].parse::<Grantee>().is_ok());
    }
}
