//! Fuzz targets for access tokens and provider responses.

use std::sync::OnceLock;

use holdfast_core::domain::{Actor, Fingerprint};
use holdfast_core::fuzzing::NOW;
use serde_json::Value;

use super::claims::Claims;
use super::jwt::ValidatedToken;
use super::provider::{Metadata, Signer};
use super::{KeySet, SigningAlgorithm, TokenRules};

/// The key that the seeds are signed with.
const KEYS: &str = r#"{"keys":[{"kty":"OKP","crv":"Ed25519","kid":"k1","use":"sig","alg":"EdDSA","x":"6kpsY-KcUgq-9VB7Ey7F-ZVHdq6-vnuSQh7qaRRG0iw"}]}"#;
const ISSUER: &str = "https://idp.example";

fn rules_and_signer() -> &'static (TokenRules, Signer) {
    static FIXED: OnceLock<(TokenRules, Signer)> = OnceLock::new();
    #[allow(clippy::unwrap_used, reason = "both are constants")]
    FIXED.get_or_init(|| {
        let rules = TokenRules {
            login_digest: None,
            issuer: ISSUER.parse().unwrap(),
            audience: Some("holdfast".to_owned()),
            algorithms: SigningAlgorithm::ALL.iter().copied().collect(),
            subject_claim: "sub".to_owned(),
            group_claim: "groups".to_owned(),
            second_factor_acr: Vec::new(),
            second_factor_amr: Vec::new(),
            accounts: Default::default(),
            max_age_s: 900,
            leeway_s: 30,
        };

        let keys = KeySet::parse(KEYS.as_bytes()).unwrap();
        (rules, Signer { issuer: ISSUER.to_owned(), keys })
    })
}

/// Checks that an authenticated caller has a name that round-trips, and no role of its own.
fn check_caller(token: ValidatedToken) -> bool {
    let Ok(caller) = token.into_caller(Some(Fingerprint::from_bytes([7; 32]))) else {
        return false;
    };

    let actor = caller.actor();
    assert!(matches!(actor, Actor::Oidc(_)));
    assert_eq!(actor.to_string().parse().as_ref(), Ok(actor));
    assert!(!caller.has_role(), "only the state gives roles");
    true
}

/// Verifies the input as a token, and also as claims that a provider has signed.
pub fn access_token(bytes: &[u8]) -> bool {
    let (rules, signer) = rules_and_signer();
    let token =
        std::str::from_utf8(bytes).ok().and_then(|text| rules.check(signer, text, NOW).ok());
    let claims = serde_json::from_slice(bytes).ok().and_then(|claims| match claims {
        Value::Object(claims) => rules.check_claims(ISSUER, &Claims(claims), NOW).ok(),
        _ => None,
    });

    token.or(claims).is_some_and(check_caller)
}

/// Parses the input as provider metadata and as a key set.
pub fn provider(bytes: &[u8]) -> bool {
    let metadata: Result<Metadata, _> = serde_json::from_slice(bytes);
    KeySet::parse(bytes).is_ok() || metadata.is_ok()
}

#[cfg(test)]
pub(crate) fn seeds() -> Vec<holdfast_core::fuzzing::Seed> {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use jsonwebtoken::{Algorithm, EncodingKey};
    use serde_json::json;

    let pkcs8 = [&hex::decode("302e020100300506032b657004220420").unwrap()[..], &[7; 32]].concat();
    let now = NOW.as_millis() / 1000;
    let claims = json!({
        "iss": ISSUER, "aud": ["holdfast", "x"], "sub": "auth0|alice", "groups": ["desk", "x"],
        "iat": now, "nbf": now, "exp": now + 600,
        "cnf": { "x5t#S256": URL_SAFE_NO_PAD.encode([7; 32]) },
    });

    let key = EncodingKey::from_ed_der(&pkcs8);
    let sign_token = |header: Value| {
        let encode_part = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let message = format!("{}.{}", encode_part(&header), encode_part(&claims));
        let signature =
            jsonwebtoken::crypto::sign(message.as_bytes(), &key, Algorithm::EdDSA).unwrap();
        format!("{message}.{signature}").into_bytes()
    };
    let by_id = sign_token(json!({ "alg": "EdDSA", "kid": "k1", "typ": "at+jwt" }));
    let without_id = sign_token(json!({ "alg": "EdDSA", "x5t": "t1", "typ": "JWT" }));

    let metadata = json!({
        "issuer": ISSUER, "jwks_uri": "https://idp.example/keys",
        "authorization_endpoint": "https://idp.example/authorize",
        "token_endpoint": "https://idp.example/token",
        "access_token_issuer": "http://idp.example/services/trust",
    });

    vec![
        ("access_token", "token".to_owned(), by_id),
        ("access_token", "token-without-id".to_owned(), without_id),
        ("access_token", "claims".to_owned(), claims.to_string().into_bytes()),
        ("provider", "keys".to_owned(), KEYS.as_bytes().to_vec()),
        ("provider", "metadata".to_owned(), metadata.to_string().into_bytes()),
    ]
}

holdfast_core::fuzz_targets! {
    access_token => access_token,
    provider => provider,
}
