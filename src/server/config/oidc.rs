//! Validated `oidc.*` settings.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_auth::TrustedCas;
use holdfast_auth::fetch::{FetchOptions, Fetcher};
use holdfast_auth::oidc::{KeyRefreshTimes, TokenRules, TokenVerifier};
use holdfast_core::causes::with_causes;
use holdfast_core::domain::FieldError;
use holdfast_core::domain::limits::MAX_ACCESS_TOKEN_AGE_S;
use holdfast_core::settings::{ConfigError, invalid_setting, required};

use super::reader::{SettingsReader, validate_name};

/// Timeout for a request to the OIDC provider.
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates the token verifier, or returns `None` if no provider is set. `accounts` maps each
/// account domain to the claim that holds the account name.
pub(super) fn read_oidc(
    reader: SettingsReader<'_>,
    accounts: BTreeMap<String, String>,
) -> Result<Option<TokenVerifier>, ConfigError> {
    let second_factor_acr = read_names(reader, "oidc.second_factor_acr")?;
    let second_factor_amr = read_names(reader, "oidc.second_factor_amr")?;

    if !reader.settings.has_section("oidc") {
        return Ok(None);
    }

    let to_setting_error = |key| move |error: FieldError| invalid_setting(key, error.problem);
    let read_claim_name = |key| validate_name(key, reader.settings.get_or_default(key).to_owned());
    let issuer = required("oidc.issuer", reader.text("oidc.issuer"))?
        .parse()
        .map_err(to_setting_error("oidc.issuer"))?;
    let audience = reader
        .text("oidc.audience")
        .map(|text| validate_name("oidc.audience", text))
        .transpose()?;
    let algorithms = reader
        .settings
        .list("oidc.algorithms")
        .into_iter()
        .map(str::parse)
        .collect::<Result<BTreeSet<_>, _>>()
        .map_err(to_setting_error("oidc.algorithms"))?;
    let rules = TokenRules {
        login_digest: reader.settings.login_digest(),
        issuer,
        audience,
        algorithms,
        subject_claim: read_claim_name("oidc.subject_claim")?,
        group_claim: read_claim_name("oidc.group_claim")?,
        accounts,
        second_factor_acr,
        second_factor_amr,
        max_age_s: reader.number("oidc.max_age_s", 60..=MAX_ACCESS_TOKEN_AGE_S)?,
        leeway_s: reader.number("oidc.leeway_s", 0..=120)?,
    };

    let refresh = reader.number("oidc.keys_refresh_s", 1..=3600)?;
    let max_age = reader.number("oidc.keys_max_age_s", 1..=86_400)?;
    if max_age < refresh {
        return Err(invalid_setting("oidc.keys_max_age_s", "must be at least oidc.keys_refresh_s"));
    }
    let times = KeyRefreshTimes::new(Duration::from_secs(refresh), Duration::from_secs(max_age));

    let cas = TrustedCas::new(reader.certificates("oidc.ca")?);
    let fetcher = Fetcher::trusting(&cas, FetchOptions::with_timeout(PROVIDER_TIMEOUT))
        .map_err(|error| invalid_setting("oidc.ca", with_causes(&error)))?;

    Ok(Some(TokenVerifier::new(rules, fetcher, times)))
}

/// Returns the validated names in the list `key`.
fn read_names(reader: SettingsReader<'_>, key: &'static str) -> Result<Vec<String>, ConfigError> {
    reader.list(key).into_iter().map(|text| validate_name(key, text)).collect()
}
