//! Tests that each kind of invalid token yields its own error.

mod login;
mod provider;

use base64::Engine as _;
use base64::engine::general_purpose::{URL_SAFE, URL_SAFE_NO_PAD};
use holdfast_core::crypto::testing::now;
use holdfast_core::domain::{Actor, Fingerprint, Timestamp};
use jsonwebtoken::EncodingKey;
use serde_json::{Value, json};

use super::keys::KeySet;
use super::testing::*;
use super::*;
use crate::TokenError;

const ISSUER: &str = "https://idp.example";

/// Keys and rules, without a running provider.
struct Bench {
    key: TestKey,
    signer: Signer,
    rules: TokenRules,
}

impl Bench {
    fn new() -> Self {
        let key = TestKey::ed("k1");
        let signer = signer(&[key.jwk(), TestKey::ec("k2").jwk()]);
        Self { key, signer, rules: rules(ISSUER) }
    }

    fn check(&self, token: &str) -> Result<crate::Caller, TokenRejection> {
        self.check_at(token, now(), None)
    }

    fn check_at(
        &self,
        token: &str,
        now: Timestamp,
        certificate: Option<Fingerprint>,
    ) -> Result<crate::Caller, TokenRejection> {
        self.rules.check(&self.signer, token, now)?.into_caller(certificate)
    }

    /// Returns the error for a token whose valid claims are overridden by `changed`.
    fn refusal(&self, changed: Value) -> TokenError {
        self.check(&self.key.token(&with(changed))).unwrap_err().error
    }

    fn refusal_of_header(&self, changed: Value) -> TokenError {
        let mut header = self.key.header();
        merge(&mut header, changed);
        self.check(&self.key.sign(&header, &good())).unwrap_err().error
    }
}

fn signer(keys: &[Value]) -> Signer {
    let keys = KeySet::parse(json!({ "keys": keys }).to_string().as_bytes()).unwrap();
    Signer { issuer: ISSUER.to_owned(), keys }
}

fn algorithm(name: &str) -> TokenError {
    TokenError::Algorithm(format!("{name:?}"))
}

fn groups_of(caller: &crate::Caller) -> Vec<&str> {
    caller.claims().groups.iter().map(|group| group.as_str()).collect()
}

fn good() -> Value {
    claims(ISSUER, "alice", &["help-desk", "strangers"])
}

/// Merges `changed` into `object`; a null value removes the field.
fn merge(object: &mut Value, changed: Value) {
    let Value::Object(changed) = changed else { panic!() };
    for (name, value) in changed {
        match value {
            Value::Null => drop(object.as_object_mut().unwrap().remove(&name)),
            value => object[name] = value,
        }
    }
}

fn with(changed: Value) -> Value {
    let mut claims = good();
    merge(&mut claims, changed);
    claims
}

#[test]
fn valid_token_yields_its_subject_and_its_groups() {
    let bench = Bench::new();

    let caller = bench.check(&bench.key.token(&good())).unwrap();
    assert_eq!(caller.actor().to_string(), "oidc/https://idp.example#alice");
    assert!(matches!(caller.actor(), Actor::Oidc(_)));
    assert_eq!(groups_of(&caller), ["help-desk", "strangers"]);
    assert_eq!(caller.certificate(), None);

    // A single group may be a string, and the audience may be a list.
    let other = with(json!({ "groups": "auditor", "aud": ["x", AUDIENCE] }));
    let caller = bench.check(&bench.key.token(&other)).unwrap();
    assert_eq!(groups_of(&caller), ["auditor"]);
}

#[test]
fn a_token_that_is_not_signed_by_a_pinned_algorithm_is_refused() {
    let bench = Bench::new();

    // Unsigned, in each spelling of `none`.
    for alg in ["none", "None", ""] {
        let header = json!({ "alg": alg, "kid": "k1" });
        let token = format!("{}.", unsigned(&header, &good()));
        assert_eq!(bench.check(&token).unwrap_err().error, algorithm(alg), "{alg}");
    }

    // Algorithm confusion: signed with the public key as an HMAC secret.
    let public = bench.key.jwk().to_string();
    for secret in [public.as_bytes(), bench.key.jwk()["x"].as_str().unwrap().as_bytes()] {
        let header = json!({ "alg": "HS256", "kid": "k1" });
        let message = unsigned(&header, &good());
        let secret = EncodingKey::from_secret(secret).unwrap();
        let signed =
            jsonwebtoken::crypto::sign(message.as_bytes(), &secret, jsonwebtoken::Algorithm::HS256);
        let token = format!("{message}.{}", signed.unwrap());
        assert_eq!(bench.check(&token).unwrap_err().error, algorithm("HS256"));
    }

    // An algorithm that matches the provider's key but is not allowed here.
    let mut narrow = Bench::new();
    narrow.rules.algorithms = [SigningAlgorithm::Es256].into();
    let refused = narrow.check(&narrow.key.token(&good())).unwrap_err();
    assert_eq!(refused.error, algorithm("EdDSA"));

    // A secure algorithm that does not match the key.
    assert_eq!(bench.refusal_of_header(json!({ "alg": "RS256" })), algorithm("RS256"));
    assert_eq!(bench.refusal_of_header(json!({ "alg": "ES256" })), algorithm("ES256"));
    assert_eq!(bench.refusal_of_header(json!({ "kid": "k2" })), algorithm("EdDSA"));
}

#[test]
fn rsa_modulus_may_have_a_leading_zero_or_padding() {
    let key = TestKey::rsa("k1");
    let modulus = URL_SAFE_NO_PAD.decode(key.jwk()["n"].as_str().unwrap()).unwrap();
    let longer = [&[0], modulus.as_slice()].concat();

    for n in [URL_SAFE_NO_PAD.encode(&longer), URL_SAFE.encode(&longer), URL_SAFE.encode(&modulus)]
    {
        let mut jwk = key.jwk();
        jwk["n"] = json!(n);
        let rules = TokenRules { algorithms: [SigningAlgorithm::Rs256].into(), ..rules(ISSUER) };
        let checked = rules.check(&signer(&[jwk]), &key.token(&good()), now());
        assert!(checked.is_ok(), "{n}");
    }
}

#[test]
fn token_verifies_only_with_the_key_that_it_names() {
    let bench = Bench::new();
    for kid in ["k3", ""] {
        assert_eq!(bench.refusal_of_header(json!({ "kid": kid })), TokenError::UnknownKey);
    }

    // A foreign key that uses the id of the provider's key.
    let foreign = TestKey::ed("k1");
    let refused = bench.check(&foreign.token(&good())).unwrap_err();
    assert_eq!((refused.error, refused.subject), (TokenError::Signature, None));
}

#[test]
fn a_token_that_was_tampered_with_is_refused() {
    let bench = Bench::new();
    let token = bench.key.token(&good());
    let parts: Vec<&str> = token.split('.').collect();

    let other = bench.key.token(&with(json!({ "groups": ["administrator"] })));
    let payload = other.split('.').nth(1).unwrap();
    let forged = format!("{}.{payload}.{}", parts[0], parts[2]);
    assert_eq!(bench.check(&forged).unwrap_err().error, TokenError::Signature);

    let cut = &token[..token.len() - 2];
    assert_eq!(bench.check(cut).unwrap_err().error, TokenError::Signature);
}

#[test]
fn malformed_and_oversized_tokens_are_rejected() {
    let bench = Bench::new();
    let two_parts = unsigned(&bench.key.header(), &good());
    let four_parts = format!("{}.x", bench.key.token(&good()));
    for bad in ["", "x", "..", "a.b.c", "é.b.c", &two_parts, &four_parts] {
        let error = bench.check(bad).unwrap_err().error;
        assert!(matches!(error, TokenError::Malformed(_)), "{bad}: {error}");
    }

    let crit = bench.refusal_of_header(json!({ "crit": ["x"] }));
    assert!(matches!(crit, TokenError::Malformed(_)), "{crit}");

    let long = bench.key.token(&with(json!({ "x": "x".repeat(13_000) })));
    assert_eq!(bench.check(&long).unwrap_err().error, TokenError::TooLarge(long.len()));
}

#[test]
fn token_with_another_issuer_or_audience_is_rejected() {
    let bench = Bench::new();
    for other in ["https://idp.example/", "https://evil.example", "HTTPS://IDP.EXAMPLE"] {
        assert_eq!(bench.refusal(json!({ "iss": other })), TokenError::Issuer);
    }

    for other in
        [json!("holdfast-cli"), json!([]), json!(["x", "y"]), json!(format!("{AUDIENCE}/"))]
    {
        assert_eq!(bench.refusal(json!({ "aud": other })).reason(), "OIDC_AUDIENCE");
    }

    let named = bench.refusal(json!({ "aud": ["x", "y"] })).to_string();
    assert!(named.contains(r#"audience "x", "y""#), "{named}");
    assert_eq!(bench.refusal(json!({ "aud": 7 })), TokenError::Claim("aud"));
    assert_eq!(bench.refusal(json!({ "iss": null })), TokenError::Claim("iss"));
}

#[test]
fn an_id_token_is_no_access_token() {
    let bench = Bench::new();
    assert_eq!(bench.refusal(json!({ "nonce": "n" })), TokenError::NotAnAccessToken);
    assert_eq!(bench.refusal(json!({ "at_hash": "h" })), TokenError::NotAnAccessToken);

    // Keycloak before 25 puts the nonce of a login into all tokens.
    bench.check(&bench.key.token(&with(json!({ "nonce": "n", "typ": "Bearer" })))).unwrap();
    for other in [json!({ "nonce": "n", "typ": "ID" }), json!({ "at_hash": "h", "typ": "Bearer" })]
    {
        assert_eq!(bench.refusal(other), TokenError::NotAnAccessToken);
    }

    assert_eq!(
        bench.refusal_of_header(json!({ "typ": "logout+jwt" })),
        TokenError::NotAnAccessToken
    );
}

#[test]
fn token_is_valid_within_its_lifetime_and_for_at_most_15_minutes() {
    let bench = Bench::new();
    let second = now_s();
    let at = |s: u64| Timestamp::from_millis(s * 1000);
    let times =
        |iat: u64, exp: u64| bench.key.token(&with(json!({ "iat": iat, "nbf": null, "exp": exp })));
    let outcome = |token: &str, s: u64| {
        bench.check_at(token, at(s), None).map_err(|rejection| rejection.error)
    };

    let short = times(second, second + 60);
    assert!(outcome(&short, second + 60 + 29).is_ok(), "the clocks may differ by 30 seconds");
    assert_eq!(outcome(&short, second + 60 + 30).unwrap_err(), TokenError::Expired);

    let long = times(second, second + 86_400);
    let caller = outcome(&long, second + 900).unwrap();
    assert_eq!(caller.not_after(), at(second + 900));
    assert_eq!(outcome(&long, second + 901).unwrap_err(), TokenError::TooOld);

    assert!(outcome(&long, second - 30).is_ok());
    assert_eq!(outcome(&long, second - 31).unwrap_err(), TokenError::NotYetValid);
    let later = bench.key.token(&with(json!({ "nbf": second + 31 })));
    assert_eq!(outcome(&later, second).unwrap_err(), TokenError::NotYetValid);

    // A clock that is ten years off, in either direction.
    let decade = 10 * 365 * 86_400;
    assert_eq!(outcome(&long, second + decade).unwrap_err(), TokenError::Expired);
    assert_eq!(outcome(&long, second - decade).unwrap_err(), TokenError::NotYetValid);

    for name in ["exp", "iat"] {
        assert_eq!(bench.refusal(json!({ name: null })), TokenError::Claim(name));
        assert_eq!(bench.refusal(json!({ name: "soon" })), TokenError::Claim(name));
        assert_eq!(bench.refusal(json!({ name: -1 })), TokenError::Claim(name));
    }

    let fractional = bench.key.token(&with(json!({ "iat": second as f64 + 0.5 })));
    assert!(outcome(&fractional, second).is_ok());
}

#[test]
fn a_token_needs_a_subject_that_can_be_recorded() {
    let bench = Bench::new();
    // There is no fallback to other claims that may identify the user.
    let without = json!({ "sub": null, "upn": "alice@corp.example", "unique_name": "alice" });
    let refused = bench.refusal(without.clone());
    assert_eq!(refused, TokenError::NoSubject("sub".to_owned()));
    assert!(refused.to_string().contains("oidc.subject_claim"), "{refused}");

    let mut by_upn = Bench::new();
    by_upn.rules.subject_claim = "upn".to_owned();
    let caller = by_upn.check(&by_upn.key.token(&with(without))).unwrap();
    assert_eq!(caller.actor().to_string(), "oidc/https://idp.example#alice@corp.example");
    assert_eq!(by_upn.refusal(json!({})), TokenError::NoSubject("upn".to_owned()));

    for bad in ["", "a b", "a\nb", &"x".repeat(256)] {
        let error = bench.refusal(json!({ "sub": bad }));
        assert!(matches!(error, TokenError::Subject(_)), "{bad:?}: {error}");
    }
}

#[test]
fn token_gives_no_role_by_its_own_claims_and_describes_its_groups() {
    let bench = Bench::new();
    for groups in [json!(["strangers"]), json!([]), json!(null), json!(7), json!(["HELP-DESK"])] {
        let token = bench.key.token(&with(json!({ "groups": groups })));
        let caller = bench.check(&token).unwrap();
        assert!(!caller.has_access());
        assert_eq!(caller.no_role_error().unwrap().reason(), "OIDC_NO_ROLE");
    }
}

#[test]
fn bound_token_is_valid_only_with_its_certificate() {
    use base64::Engine as _;

    let bench = Bench::new();
    let own = Fingerprint::of(b"certificate");
    let other = Fingerprint::of(b"other");
    let thumbprint = base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(own.as_bytes());
    let bound = bench.key.token(&with(json!({ "cnf": { "x5t#S256": thumbprint } })));
    let check_with = |certificate| {
        bench.check_at(&bound, now(), certificate).map_err(|rejection| rejection.error)
    };

    assert_eq!(check_with(Some(own)).unwrap().certificate(), Some(own.into()));
    assert_eq!(check_with(Some(other)).unwrap_err(), TokenError::Binding);
    assert_eq!(check_with(None).unwrap_err(), TokenError::Binding);

    // Bindings that are not supported here.
    for cnf in [json!({ "jkt": "x" }), json!({}), json!("x"), json!({ "x5t#S256": "x" })] {
        let token = bench.key.token(&with(json!({ "cnf": cnf })));
        let refused = bench.check_at(&token, now(), Some(own)).unwrap_err();
        assert_eq!(refused.error, TokenError::Binding);
    }

    // An unbound token may come with a certificate, which is passed on for the deny-list check.
    let free = bench.key.token(&good());
    let caller = bench.check_at(&free, now(), Some(other)).unwrap();
    assert_eq!(caller.certificate(), Some(other.into()));
}

#[test]
fn key_set_keeps_only_asymmetric_signature_keys() {
    let key = TestKey::ed("k1");
    let changed = |change: Value| {
        let mut jwk = key.jwk();
        merge(&mut jwk, change);
        jwk
    };
    let secret = json!({ "kty": "oct", "k": "c2VjcmV0", "kid": "s", "alg": "HS256" });
    let useless = [
        secret,
        changed(json!({ "use": "enc" })),
        changed(json!({ "kty": "new", "crv": "newer" })),
        json!(7),
    ];

    for jwk in &useless {
        let text = json!({ "keys": [jwk] }).to_string();
        let parsed = KeySet::parse(text.as_bytes());
        assert!(matches!(parsed, Err(KeySetError::NoneUsable)), "{jwk}");
    }

    let mut keys = useless.to_vec();
    keys.push(key.jwk());
    assert_eq!(signer(&keys).keys.len(), 1, "what is useless does no harm");

    assert!(matches!(KeySet::parse(b"[]"), Err(KeySetError::Json(_))));
    let many = json!({ "keys": vec![key.jwk(); 101] }).to_string();
    assert!(matches!(KeySet::parse(many.as_bytes()), Err(KeySetError::TooMany(101))));
}

#[test]
fn all_keys_that_share_an_id_are_tried() {
    let rules = rules(ISSUER);
    let good = good();
    let ed = TestKey::ed("k1");
    let ec = TestKey::ec("k1");
    let next = TestKey::ed("k1");
    let jwks = [ec.jwk(), ed.jwk(), ed.jwk(), next.jwk()];
    let published = signer(&jwks);

    for key in [&ed, &ec, &next] {
        rules.check(&published, &key.token(&good), now()).unwrap();
    }

    let foreign = TestKey::ed("k1").token(&good);
    assert_eq!(rules.check(&published, &foreign, now()).unwrap_err().error, TokenError::Signature);

    // The same key, restricted to another algorithm, must not verify.
    let mut other = ed.jwk();
    other["alg"] = "ES256".into();
    let refused = rules.check(&signer(&[other]), &ed.token(&good), now()).unwrap_err();
    assert_eq!(refused.error, algorithm("EdDSA"));
}

#[test]
fn token_without_a_key_id_is_tried_with_every_key() {
    let rules = rules(ISSUER);
    let key = TestKey::ed("k1");
    let mut jwk = key.jwk();
    merge(&mut jwk, json!({ "kid": null, "alg": null }));
    let header = json!({ "alg": "EdDSA" });
    let published = signer(&[jwk]);

    rules.check(&published, &key.sign(&header, &good()), now()).unwrap();

    // The token may be signed by a newer key; this error triggers a refresh.
    let newer = TestKey::ed("k2").sign(&header, &good());
    assert_eq!(rules.check(&published, &newer, now()).unwrap_err().error, TokenError::UnknownKey);
}
