//! Errors of access token validation.

use holdfast_core::domain::FieldError;

/// The reason why an access token is rejected: it authenticates no user, or a user without any
/// permission. A variant quotes single claims at most, never the token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// OIDC is not configured on this server, so it accepts only certificates and no access tokens.
    #[error(
        "this server takes no access tokens of a provider: oidc.audience is not in its \
         configuration"
    )]
    Off,
    /// The call does not have exactly one `authorization: Bearer <JWT>` header, or the token is not
    /// a signed JWT.
    #[error("the access token is malformed: {0}")]
    Malformed(&'static str),
    /// The token exceeds the size limit.
    #[error("the access token has {0} bytes, more than are allowed: too many groups?")]
    TooLarge(usize),
    /// The token is unsigned, or signed with an algorithm that is not allowed.
    #[error(
        "the access token is signed with the algorithm {0}, which is not in oidc.algorithms or \
         does not fit the provider's key"
    )]
    Algorithm(String),
    /// The provider has no key with the token's key id.
    #[error("the access token is signed by a key that the provider does not publish")]
    UnknownKey,
    /// The provider's keys are unavailable, or the cached keys are too old.
    #[error("the provider's keys could not be read for too long")]
    NoKeys,
    /// The access token's signature does not verify with the provider's key.
    #[error("the access token's signature is not valid")]
    Signature,
    /// The token is not an access token but another type, such as an ID token.
    #[error("the token is not an access token")]
    NotAnAccessToken,
    /// A required claim is missing or malformed.
    #[error("the access token's claim {0} is missing or malformed")]
    Claim(&'static str),
    /// The access token's issuer is not the configured OIDC provider.
    #[error("the access token is from another issuer")]
    Issuer,
    /// The access token's audience does not include this service.
    #[error("the access token is for the audience {0}, which does not include oidc.audience")]
    Audience(String),
    #[error("the access token has expired; log in again")]
    Expired,
    /// The token exceeds the maximum age, regardless of its own expiry.
    #[error("the access token was issued too long ago; log in again")]
    TooOld,
    /// The token is not valid yet, or was issued in the future.
    #[error("the access token is not valid yet: check the clocks")]
    NotYetValid,
    /// The access token lacks the claim that is configured to identify the user.
    #[error(
        "the access token doesn't say whose it is: it has no claim {0:?}. The provider has to add \
         it, or oidc.subject_claim on the servers has to name another one"
    )]
    NoSubject(String),
    /// The access token's subject is not 1 to 255 bytes of visible ASCII, so it cannot be recorded.
    #[error("the access token's subject: {0}")]
    Subject(#[from] FieldError),
    /// The token is bound to a certificate other than this connection's.
    #[error("the access token is bound to another client certificate than that of this connection")]
    Binding,
    /// The token has the form of a service account's, but the cluster has no such valid token.
    #[error(
        "the token of the service account is unknown, is not approved yet, has expired or was \
         revoked, possibly by a restore: an administrator can create one with `holdfast user \
         token create`"
    )]
    ServiceToken,
    /// The access token is rejected because it arrived on a connection with a device's or a
    /// server's certificate.
    #[error("access tokens are for people: this connection's certificate is not an operator's")]
    ForeignCertificate,
    /// Neither the person nor one of the token's groups has a role.
    #[error(
        "neither you nor one of your groups has a role here: {0}. An administrator can grant one"
    )]
    NoRole(String),
    /// The provider omitted the groups from the token.
    #[error(
        "the provider has left the groups out of the token, because there are too many (Entra ID: \
         more than 200). Have it include only those that are assigned to the application, or roles \
         of the application instead"
    )]
    GroupsOmitted,
}

impl TokenError {
    /// Returns the reason code in UPPER_SNAKE.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::Off => "OIDC_OFF",
            Self::Malformed(_) => "OIDC_MALFORMED",
            Self::TooLarge(_) => "OIDC_TOO_LARGE",
            Self::Algorithm(_) => "OIDC_ALGORITHM",
            Self::UnknownKey => "OIDC_KEY_UNKNOWN",
            Self::NoKeys => "OIDC_KEYS_UNAVAILABLE",
            Self::Signature => "OIDC_SIGNATURE",
            Self::NotAnAccessToken => "OIDC_NOT_ACCESS_TOKEN",
            Self::Claim(_) => "OIDC_CLAIM",
            Self::Issuer => "OIDC_ISSUER",
            Self::Audience(_) => "OIDC_AUDIENCE",
            Self::Expired => "OIDC_EXPIRED",
            Self::TooOld => "OIDC_TOO_OLD",
            Self::NotYetValid => "OIDC_NOT_YET_VALID",
            Self::NoSubject(_) | Self::Subject(_) => "OIDC_SUBJECT",
            Self::Binding => "OIDC_BINDING",
            Self::ServiceToken => "SERVICE_TOKEN_INVALID",
            Self::ForeignCertificate => "OIDC_FOREIGN_CERTIFICATE",
            Self::NoRole(_) => "OIDC_NO_ROLE",
            Self::GroupsOmitted => "OIDC_GROUPS_LEFT_OUT",
        }
    }
}
