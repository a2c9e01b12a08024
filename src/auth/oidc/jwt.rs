//! Validation of JWT access tokens (RFC 7519, RFC 9068). Checks run from the envelope inwards, and
//! each failure has its own error.
//!
//! This module is pure: the keys and the time are parameters.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use holdfast_core::domain::{
    Actor, FieldError, Fingerprint, Issuer, LoginClaims, OidcSubject, Timestamp, User, limits,
};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Validation};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::claims::{ACCOUNT_NAME_CLAIMS, Claims, quote_values};
use super::provider::Signer;
use crate::{Caller, TokenError};

macro_rules! algorithms {
    ($($(#[$doc:meta])* $variant:ident = $name:literal as $jwt:ident,)*) => {
        holdfast_core::named_enum! {
            /// A token signature algorithm, named as in a JWT's `alg` header. All are asymmetric,
            /// so only the provider can sign.
            #[derive(PartialOrd, Ord)]
            pub enum SigningAlgorithm { $($(#[$doc])* $variant = $name,)* }
        }

        impl SigningAlgorithm {
            const fn jwt(self) -> Algorithm {
                match self { $(Self::$variant => Algorithm::$jwt,)* }
            }
        }
    };
}

algorithms! {
    /// ECDSA on P-256 with SHA-256.
    Es256 = "ES256" as ES256,
    /// ECDSA on P-384 with SHA-384.
    Es384 = "ES384" as ES384,
    /// Ed25519.
    EdDsa = "EdDSA" as EdDSA,
    /// RSASSA-PSS with SHA-256.
    Ps256 = "PS256" as PS256,
    /// RSASSA-PSS with SHA-384.
    Ps384 = "PS384" as PS384,
    /// RSASSA-PSS with SHA-512.
    Ps512 = "PS512" as PS512,
    /// RSASSA-PKCS1-v1_5 with SHA-256.
    Rs256 = "RS256" as RS256,
    /// RSASSA-PKCS1-v1_5 with SHA-384.
    Rs384 = "RS384" as RS384,
    /// RSASSA-PKCS1-v1_5 with SHA-512.
    Rs512 = "RS512" as RS512,
}

impl FromStr for SigningAlgorithm {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        Self::parse(text).ok_or_else(|| {
            let names = Self::ALL.map(Self::as_str).join(", ");
            FieldError::new("algorithm", format!("{text:?} is none of {names}"))
        })
    }
}

/// The rules that decide which tokens are accepted and what they assert.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenRules {
    pub issuer: Issuer,
    /// The audience (`aud` claim) that access tokens must name; `None` if the API accepts no access
    /// tokens of the provider.
    pub audience: Option<String>,
    /// The signature algorithms that access tokens may use.
    pub algorithms: BTreeSet<SigningAlgorithm>,
    /// Name of the token claim that identifies the user.
    pub subject_claim: String,
    /// Name of the token claim that lists the user's groups.
    pub group_claim: String,
    /// For each account domain, the claim that holds the user's account name in it.
    pub accounts: BTreeMap<String, String>,
    /// The `acr` values that prove a second factor.
    pub second_factor_acr: Vec<String>,
    /// The `amr` values that prove a second factor. If both lists are empty, none is required.
    pub second_factor_amr: Vec<String>,
    /// Maximum age of a token, regardless of its own expiry, in seconds.
    pub max_age_s: u64,
    /// Allowed skew between the OIDC provider's clock and the server's, in seconds.
    pub leeway_s: u64,
    /// The digest of the settings from which these rules were read, for the claims of a login.
    pub login_digest: Option<[u8; 32]>,
}

/// A token rejection, with the subject if validation got far enough to authenticate it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenRejection {
    pub error: TokenError,
    /// The authenticated subject; `None` if the signature is invalid or the token is meant for
    /// another service.
    pub subject: Option<OidcSubject>,
}

/// Returns the caller unchanged, unless the caller has a token of the OIDC provider but neither a
/// role nor an account for self-service. The caller's groups must have been resolved.
pub fn check_access(caller: Caller) -> Result<Caller, TokenRejection> {
    match (caller.no_role_error(), caller.actor()) {
        (Some(error), Actor::Oidc(subject)) if !caller.has_access() => {
            Err(TokenRejection { error: error.clone(), subject: Some(subject.clone()) })
        }
        _ => Ok(caller),
    }
}

impl From<TokenError> for TokenRejection {
    fn from(error: TokenError) -> Self {
        Self { error, subject: None }
    }
}

/// The identity, groups and expiry from an access token whose signature and claims are valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ValidatedToken {
    subject: OidcSubject,
    claims: LoginClaims,
    accounts: Vec<User>,
    /// The error to report if the token grants no roles.
    no_role_error: TokenError,
    not_after: Timestamp,
    /// Fingerprint of the client certificate that must be presented with the token; `None` if the
    /// token is not bound to one.
    binding: Option<Fingerprint>,
}

impl ValidatedToken {
    /// Converts the validated token to a caller. Fails if the token is bound to a certificate other
    /// than the connection's `certificate`.
    pub(super) fn into_caller(
        self,
        certificate: Option<Fingerprint>,
    ) -> Result<Caller, TokenRejection> {
        let Self { subject, claims, accounts, no_role_error, not_after, binding } = self;
        if binding.is_some() && binding != certificate {
            return Err(TokenRejection { error: TokenError::Binding, subject: Some(subject) });
        }

        let caller = Caller::from_token(subject, not_after, claims, certificate)
            .with_accounts(accounts)
            .with_no_role_error(no_role_error);
        Ok(caller)
    }
}

/// The fields of a token's header that are checked.
#[derive(Deserialize)]
pub(super) struct Header {
    pub(super) alg: String,
    #[serde(default)]
    kid: Option<String>,
    #[serde(default)]
    typ: Option<String>,
    /// The critical extensions (`crit`) of a JWT header. None is supported, so a token that has any
    /// is rejected.
    #[serde(default)]
    crit: Option<Value>,
}

impl TokenRules {
    /// Validates a token against the provider's issuer and keys.
    pub(super) fn check(
        &self,
        signer: &Signer,
        token: &str,
        now: Timestamp,
    ) -> Result<ValidatedToken, TokenRejection> {
        let claims = Claims(self.verify_signature(signer, token)?);
        self.check_claims(&signer.issuer, &claims, now)
    }

    /// Validates claims whose signature has been verified. `issuer` is the expected `iss` value.
    pub(super) fn check_claims(
        &self,
        issuer: &str,
        claims: &Claims,
        now: Timestamp,
    ) -> Result<ValidatedToken, TokenRejection> {
        self.check_issuer_audience_and_type(issuer, claims)?;
        let subject = self.extract_subject(claims)?;

        let to_rejection = |error| TokenRejection { error, subject: Some(subject.clone()) };
        let not_after = self.check_time(claims, now).map_err(to_rejection)?;
        let binding = claims.parse_binding().map_err(to_rejection)?;

        Ok(ValidatedToken { binding, ..self.interpret(subject, claims, not_after) })
    }

    /// Derives a person's groups, accounts and display name from verified claims.
    pub(super) fn interpret(
        &self,
        subject: OidcSubject,
        claims: &Claims,
        not_after: Timestamp,
    ) -> ValidatedToken {
        let name = &self.group_claim;
        let no_role_error = if claims.groups_omitted(name) {
            TokenError::GroupsOmitted
        } else if let Some(groups) = claims.texts(name) {
            TokenError::NoRole(format!("the claim {name:?} has {}", quote_values(groups)))
        } else {
            let others = quote_values(claims.0.keys().map(String::as_str));
            TokenError::NoRole(format!("the claim {name:?} is not among the claims {others}"))
        };

        let account = ACCOUNT_NAME_CLAIMS.iter().find_map(|name| claims.text(name));
        let full_name = claims.text("name").unwrap_or_default();
        let groups = claims.texts(name).unwrap_or_default();
        let login_claims = LoginClaims {
            lacks_second_factor: self.lacks_second_factor(claims),
            login_digest: self.login_digest,
            ..LoginClaims::new(full_name, account.unwrap_or_default(), groups)
        };
        let accounts = self.accounts_of(claims);

        ValidatedToken {
            subject,
            claims: login_claims,
            accounts,
            no_role_error,
            not_after,
            binding: None,
        }
    }

    fn lacks_second_factor(&self, claims: &Claims) -> bool {
        let is_required = !self.second_factor_acr.is_empty() || !self.second_factor_amr.is_empty();
        let is_proven = has_any_value(claims, "acr", &self.second_factor_acr)
            || has_any_value(claims, "amr", &self.second_factor_amr);
        is_required && !is_proven
    }

    /// Verifies an access token's header and signature, and returns its claims.
    fn verify_signature(
        &self,
        signer: &Signer,
        token: &str,
    ) -> Result<Map<String, Value>, TokenError> {
        if token.len() > limits::MAX_ACCESS_TOKEN_BYTES {
            return Err(TokenError::TooLarge(token.len()));
        }

        let header = parse_header(token)?;
        let wrong_algorithm = || TokenError::Algorithm(quote_values([header.alg.as_str()]));
        let algorithm = header
            .alg
            .parse::<SigningAlgorithm>()
            .ok()
            .filter(|alg| self.algorithms.contains(alg))
            .ok_or_else(wrong_algorithm)?
            .jwt();

        if header.crit.is_some() {
            return Err(TokenError::Malformed("it has critical extensions"));
        }
        if let Some(token_type) = header.typ.as_deref()
            && !is_type_of_access_tokens(token_type)
        {
            return Err(TokenError::NotAnAccessToken);
        }

        // Try every key that may have signed the token. `refusal` holds the error to return if no
        // further key verifies it.
        let candidates = signer.keys.candidates(header.kid.as_deref());
        let mut refusal =
            if candidates.is_empty() { TokenError::UnknownKey } else { wrong_algorithm() };
        for key in candidates.into_iter().filter(|key| key.supports(algorithm)) {
            let decoded = jsonwebtoken::decode(token, &key.decoding, &signature_only(algorithm));
            refusal = match decoded {
                Ok(decoded) => return Ok(decoded.claims),
                Err(error) => match error.kind() {
                    // The token names no key, so a mismatch may mean that it is signed by a key
                    // that is newer than the cached keys.
                    ErrorKind::InvalidSignature if header.kid.is_none() => TokenError::UnknownKey,
                    ErrorKind::InvalidSignature => TokenError::Signature,
                    ErrorKind::InvalidAlgorithm => wrong_algorithm(),
                    _ => return Err(TokenError::Malformed("its payload can't be read")),
                },
            };
        }

        Err(refusal)
    }

    /// Checks that the token is an access token from this provider for this service.
    fn check_issuer_audience_and_type(
        &self,
        issuer: &str,
        claims: &Claims,
    ) -> Result<(), TokenError> {
        if claims.text("iss").ok_or(TokenError::Claim("iss"))? != issuer {
            return Err(TokenError::Issuer);
        }

        let audience = claims.texts("aud").ok_or(TokenError::Claim("aud"))?;
        if !audience.contains(&self.audience.as_deref().ok_or(TokenError::Off)?) {
            return Err(TokenError::Audience(quote_values(audience)));
        }

        // Reject an ID token, which these claims identify. An ID token describes a login to a
        // client, and the client may pass it on to anyone, so it must not grant access. A nonce is
        // tolerated if the token has `typ: Bearer`, because Keycloak before 25 also puts the nonce
        // into its access tokens.
        let is_bearer = claims.text("typ").is_some_and(|typ| typ.eq_ignore_ascii_case("Bearer"));
        let id_token_claims =
            if is_bearer { &["at_hash", "c_hash"][..] } else { &["nonce", "at_hash", "c_hash"] };
        if id_token_claims.iter().any(|name| claims.0.contains_key(*name)) {
            return Err(TokenError::NotAnAccessToken);
        }

        Ok(())
    }

    /// Returns the subject from the configured claim only, because another claim may identify a
    /// different user.
    pub(super) fn extract_subject(&self, claims: &Claims) -> Result<OidcSubject, TokenError> {
        let subject = claims
            .text(&self.subject_claim)
            .ok_or_else(|| TokenError::NoSubject(self.subject_claim.clone()))?;
        Ok(OidcSubject::new(self.issuer.clone(), subject)?)
    }

    /// Checks a token's time claims (`exp`, `iat`, `nbf`), and returns the time until which it is
    /// valid.
    fn check_time(&self, claims: &Claims, now: Timestamp) -> Result<Timestamp, TokenError> {
        let now = now.as_millis() / 1000;
        let latest = now.saturating_add(self.leeway_s);
        let expires_at = claims.seconds("exp")?.ok_or(TokenError::Claim("exp"))?;
        let issued_at = claims.seconds("iat")?.ok_or(TokenError::Claim("iat"))?;

        if claims.seconds("nbf")?.is_some_and(|from| from > latest) || issued_at > latest {
            return Err(TokenError::NotYetValid);
        }
        if expires_at.saturating_add(self.leeway_s) <= now {
            return Err(TokenError::Expired);
        }

        // No leeway here: the maximum age is the cluster's own limit, measured by its own clock.
        let oldest = issued_at.saturating_add(self.max_age_s);
        if oldest < now {
            return Err(TokenError::TooOld);
        }

        let valid_until = expires_at.saturating_add(self.leeway_s).min(oldest);
        Ok(Timestamp::from_millis(valid_until.saturating_mul(1000)))
    }

    /// Returns the user's accounts. Values that are not plain account names are ignored; for
    /// example, the name of an Entra ID guest contains `#EXT#`. A value may include its domain only
    /// if that is exactly the domain for which the claim is configured.
    fn accounts_of(&self, claims: &Claims) -> Vec<User> {
        let mut accounts = Vec::new();
        for (domain, claim) in &self.accounts {
            let Some(value) = claims.text(claim).and_then(|text| text.parse::<User>().ok()) else {
                continue;
            };

            let is_plain = !value.name().contains(['#', '@', '\\', '/']);
            let is_own = value.domain().is_empty() || value.domain().eq_ignore_ascii_case(domain);
            if is_plain
                && is_own
                && let Ok(account) = User::new(domain, value.name())
            {
                accounts.push(account);
            }
        }

        accounts
    }
}

/// Returns true if the claim `name` has one of the `accepted` values.
fn has_any_value(claims: &Claims, name: &str, accepted: &[String]) -> bool {
    let values = claims.texts(name).unwrap_or_default();
    accepted.iter().any(|value| values.contains(&value.as_str()))
}

pub(super) fn parse_header(token: &str) -> Result<Header, TokenError> {
    let malformed = TokenError::Malformed("it doesn't have the three parts of a signed JWT");

    // Split into at most four parts, so that a token with too many dots fails the pattern below.
    let parts: Vec<&str> = token.splitn(4, '.').collect();
    let [header, payload, _] = parts[..] else { return Err(malformed) };
    if header.is_empty() || payload.is_empty() {
        return Err(malformed);
    }

    let bytes = URL_SAFE_NO_PAD
        .decode(header)
        .map_err(|_| TokenError::Malformed("its header is not base64url"))?;
    serde_json::from_slice(&bytes).map_err(|_| TokenError::Malformed("its header can't be read"))
}

/// Returns true for the `typ` values of access tokens. RFC 9068 requires `at+jwt`, but many
/// providers still write `JWT`.
fn is_type_of_access_tokens(typ: &str) -> bool {
    ["at+jwt", "application/at+jwt", "JWT"].iter().any(|known| known.eq_ignore_ascii_case(typ))
}

/// Returns a validation that checks only the signature. The library's other checks would read the
/// system clock and give less specific errors.
fn signature_only(algorithm: Algorithm) -> Validation {
    let mut validation = Validation::new(algorithm);
    validation.validate_exp = false;
    validation.validate_nbf = false;
    validation.validate_aud = false;
    validation.required_spec_claims.clear();
    validation
}
