//! Validated `[oidc]` settings.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use holdfast_auth::fetch::Fetcher;
use holdfast_auth::oidc::{KeyRefreshTimes, SigningAlgorithm, TokenRules, TokenVerifier};
use holdfast_core::domain::limits::MAX_ACCESS_TOKEN_AGE_S;
use holdfast_core::domain::{FieldError, Grants, Issuer};
use holdfast_core::settings::{between, invalid_setting, readable, required};
use holdfast_core::tls::TlsError;
use serde::{Serialize, Serializer};

use super::roles::{self, name};
use super::{ConfigError, OidcLayer};

/// Timeout for a request to the OIDC provider.
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings for authenticating users with access tokens from an OIDC provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct OidcConfig {
    /// Issuer URL of the OIDC provider, as it appears in the `iss` claim of its tokens.
    #[serde(serialize_with = "printed")]
    pub issuer: Issuer,
    /// The audience (`aud` claim) that access tokens must have; `None` if the API accepts none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audience: Option<String>,
    /// The signature algorithms accepted for access tokens.
    #[serde(serialize_with = "algorithm_names")]
    pub algorithms: BTreeSet<SigningAlgorithm>,
    /// PEM file with the CA that verifies the OIDC provider's TLS certificate.
    pub ca_file: PathBuf,
    /// Name of the access token claim that permanently identifies a user.
    pub subject_claim: String,
    /// Name of the access token claim that lists a user's groups.
    pub group_claim: String,
    /// The `acr` values that prove a second factor, which disclosures then require.
    pub second_factor_acr: Vec<String>,
    /// The `amr` values that prove a second factor, which disclosures then require.
    pub second_factor_amr: Vec<String>,
    /// Maximum age of an access token, regardless of its own expiry time, in seconds.
    pub max_age_s: u64,
    /// Allowed clock skew between the OIDC provider and this server, in seconds.
    pub leeway_s: u64,
    /// Interval at which the provider's signing keys are refreshed, in seconds.
    pub keys_refresh_s: u64,
    /// Time for which cached signing keys stay valid while they cannot be refreshed, in seconds.
    pub keys_max_age_s: u64,
    /// For each OIDC group, the roles that its members have.
    #[serde(serialize_with = "roles::serialize")]
    pub roles: BTreeMap<String, Grants>,
}

fn printed<S: Serializer>(issuer: &Issuer, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(issuer.as_str())
}

fn algorithm_names<S: Serializer>(
    algorithms: &BTreeSet<SigningAlgorithm>,
    out: S,
) -> Result<S::Ok, S::Error> {
    out.collect_seq(algorithms.iter().map(|algorithm| algorithm.as_str()))
}

impl OidcConfig {
    /// Creates the token verifier. `accounts` maps each account domain to the claim that holds the
    /// account name.
    ///
    /// # Errors
    /// Fails if the CA file cannot be used.
    pub fn tokens(&self, accounts: BTreeMap<String, String>) -> Result<TokenVerifier, TlsError> {
        let rules = TokenRules {
            issuer: self.issuer.clone(),
            audience: self.audience.clone(),
            algorithms: self.algorithms.clone(),
            subject_claim: self.subject_claim.clone(),
            group_claim: self.group_claim.clone(),
            roles: self.roles.clone(),
            accounts,
            second_factor_acr: self.second_factor_acr.clone(),
            second_factor_amr: self.second_factor_amr.clone(),
            max_age_s: self.max_age_s,
            leeway_s: self.leeway_s,
        };
        let seconds = Duration::from_secs;
        let times =
            KeyRefreshTimes::new(seconds(self.keys_refresh_s), seconds(self.keys_max_age_s));
        Ok(TokenVerifier::new(rules, Fetcher::new(&self.ca_file, PROVIDER_TIMEOUT)?, times))
    }
}

/// Validates the `[oidc]` settings. Returns `None` if none of them is set.
pub(super) fn oidc(layer: OidcLayer) -> Result<Option<OidcConfig>, ConfigError> {
    if layer.is_empty() {
        return Ok(None);
    }
    let issuer = required("oidc.issuer", layer.issuer)?;
    let issuer: Issuer =
        issuer.parse().map_err(|error: FieldError| invalid_setting("oidc.issuer", error.what))?;
    let audience = layer.audience.map(|audience| name("oidc.audience", audience)).transpose()?;
    let subject_claim = layer.subject_claim.unwrap_or_else(|| "sub".to_owned());
    let group_claim = layer.group_claim.unwrap_or_else(|| "groups".to_owned());
    let max_age_s = between(
        "oidc.max_age_s",
        layer.max_age_s,
        MAX_ACCESS_TOKEN_AGE_S,
        60..=MAX_ACCESS_TOKEN_AGE_S,
    )?;
    let leeway_s = between("oidc.leeway_s", layer.leeway_s, 30, 0..=120)?;
    let refresh = between("oidc.keys_refresh_s", layer.keys_refresh_s, 300, 1..=3600)?;
    let max_age = between("oidc.keys_max_age_s", layer.keys_max_age_s, 3600, 1..=86_400)?;
    if max_age < refresh {
        return Err(invalid_setting("oidc.keys_max_age_s", "must be at least oidc.keys_refresh_s"));
    }
    let config = OidcConfig {
        issuer,
        audience,
        algorithms: algorithms(layer.algorithms)?,
        ca_file: readable("oidc.ca_file", layer.ca_file)?,
        subject_claim: name("oidc.subject_claim", subject_claim)?,
        group_claim: name("oidc.group_claim", group_claim)?,
        second_factor_acr: names("oidc.second_factor_acr", layer.second_factor_acr)?,
        second_factor_amr: names("oidc.second_factor_amr", layer.second_factor_amr)?,
        max_age_s,
        leeway_s,
        keys_refresh_s: refresh,
        keys_max_age_s: max_age,
        roles: roles::roles("oidc.roles", layer.roles)?,
    };
    // Reject an unusable CA file now rather than on first use.
    match config.tokens(BTreeMap::new()) {
        Ok(_) => Ok(Some(config)),
        Err(error) => {
            let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}"));
            Err(invalid_setting("oidc.ca_file", format!("{error}{}", cause.unwrap_or_default())))
        }
    }
}

/// Parses `oidc.algorithms`, the accepted token signature algorithms. The default is RS256 and
/// ES256, which cover nearly every provider.
fn algorithms(names: Option<Vec<String>>) -> Result<BTreeSet<SigningAlgorithm>, ConfigError> {
    let Some(names) = names else {
        return Ok([SigningAlgorithm::Rs256, SigningAlgorithm::Es256].into());
    };
    let parsed = names.iter().map(|name| name.parse()).collect::<Result<BTreeSet<_>, FieldError>>();
    let parsed = parsed.map_err(|error| invalid_setting("oidc.algorithms", error.what))?;
    if parsed.is_empty() {
        Err(invalid_setting("oidc.algorithms", "must not be empty"))
    } else {
        Ok(parsed)
    }
}

fn names(key: &'static str, texts: Option<Vec<String>>) -> Result<Vec<String>, ConfigError> {
    texts.unwrap_or_default().into_iter().map(|text| name(key, text)).collect()
}
