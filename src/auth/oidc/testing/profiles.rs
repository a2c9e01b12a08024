//! Metadata and tokens of real providers, modelled on examples that their operators have published.
//! All names are fictitious.

use serde_json::{Value, json};

use super::{TestKey, now_s};

const APP: &str = "6f0c1d7e-94b2-4e55-8a7c-0d1e2f3a4b5c";
const SID: &str = "S-1-5-21-1004336348-1177238915-682003330-1104";
const PERSON: &str = "3f2c9a51-7c7e-4a6e-b1d4-5e0f6a7b8c9d";

/// A provider profile with one logged-in user.
pub struct ProviderProfile {
    /// Additional metadata fields.
    pub metadata: Value,
    pub keys: Vec<Value>,
    /// The user's access token.
    pub token: String,
    /// The audience that a server must be configured with.
    pub audience: String,
    pub subject_claim: &'static str,
    /// A group that the user belongs to.
    pub group: String,
}

/// Merges `fields` into an object.
fn merge_fields(mut object: Value, fields: Value) -> Value {
    let Value::Object(fields) = fields else { panic!("{fields}") };
    object.as_object_mut().unwrap().extend(fields);
    object
}

/// Entra ID with version 2.0 tokens, which it backdates by five minutes. With more than 200 groups,
/// it includes only the endpoint for querying them.
pub fn entra(issuer: &str, key: &TestKey, groups: usize) -> ProviderProfile {
    let ids: Vec<_> = (0..groups).map(|n| format!("7d2f5e0c-31ab-4c6d-9e4f-{n:012x}")).collect();
    let since = now_s() - 300;
    let claims = json!({
        "aud": APP, "iss": issuer, "iat": since, "nbf": since, "exp": since + 4500,
        "aio": "A".repeat(150), "azp": APP, "azpacr": "0", "name": "Alice Example", "oid": PERSON,
        "preferred_username": "alice_example.com#EXT#@corp.onmicrosoft.example",
        "rh": "1.AXk".repeat(12), "scp": "Keys.Use", "sid": PERSON,
        "sub": "3OBtLXUC2ZrN_ADLNjW9X4o0lcd61py7lgHw3Skh77s", "tid": PERSON,
        "uti": "q0JhbmFuYQ", "ver": "2.0",
        "xms_ftd": "x".repeat(60),
    });

    let group = ids.first().unwrap().clone();
    let group_claims = if groups <= 200 {
        json!({ "groups": ids })
    } else {
        let endpoint = format!("https://graph.example/v1.0/users/{PERSON}/getMemberObjects");
        json!({
            "_claim_names": { "groups": "src1" },
            "_claim_sources": { "src1": { "endpoint": endpoint } }
        })
    };

    let header = json!({ "typ": "JWT", "alg": "RS256", "kid": key.id });
    ProviderProfile {
        metadata: json!({}),
        // Entra ID marks its keys for signing but specifies no algorithm.
        keys: vec![merge_fields(
            key.jwk(),
            json!({ "alg": null, "x5t": key.id, "issuer": issuer }),
        )],
        token: key.sign(&header, &merge_fields(claims, group_claims)),
        audience: APP.to_owned(),
        subject_claim: "sub",
        group,
    }
}

/// AD FS 2016 and later. Access tokens identify their key by its certificate, use a different
/// issuer name, have no `sub`, and carry a single group as a string instead of a list.
pub fn ad_fs(issuer: &str, key: &TestKey) -> ProviderProfile {
    let now = now_s();
    let own_name = issuer.replacen("https", "http", 1) + "/services/trust";
    let audience = format!("microsoft:identityserver:{APP}");
    let claims = json!({
        "aud": audience, "iss": own_name, "iat": now, "exp": now + 3600, "primarysid": SID,
        "groups": "Help Desk", "apptype": "Public", "appid": APP,
        "authmethod": "urn:oasis:names:tc:SAML:2.0:ac:classes:PasswordProtectedTransport",
        "auth_time": "2026-12-21T03:00:00.000Z", "ver": "1.0", "scp": "openid",
    });

    ProviderProfile {
        metadata: json!({ "access_token_issuer": own_name, "capabilities": ["kdf_ver2"] }),
        keys: vec![merge_fields(key.jwk(), json!({ "x5t": key.id, "x5c": ["MIIC"] }))],
        token: key.sign(&json!({ "typ": "JWT", "alg": "RS256", "x5t": key.id }), &claims),
        audience,
        subject_claim: "primarysid",
        group: "Help Desk".to_owned(),
    }
}

/// Keycloak with providers for several algorithms on one key, which it then lists once for each.
pub fn keycloak(issuer: &str, key: &TestKey) -> ProviderProfile {
    let now = now_s();
    let claims = json!({
        "exp": now + 300, "iat": now, "auth_time": now, "jti": format!("onrtac:{PERSON}"),
        "iss": issuer, "aud": ["holdfast", "account"], "sub": PERSON, "typ": "Bearer",
        "azp": "holdfast-cli", "nonce": "n", "sid": PERSON, "acr": "1",
        "realm_access": { "roles": ["offline_access"] }, "scope": "openid",
        "groups": ["/staff", "/staff/help-desk"],
    });

    let keys = ["PS256", "RS512", "RS256"]
        .map(|name| merge_fields(key.jwk(), json!({ "alg": name, "x5t": "x", "x5t#S256": "y" })));
    ProviderProfile {
        metadata: json!({}),
        keys: keys.to_vec(),
        token: key.sign(&json!({ "alg": "RS256", "typ": "JWT", "kid": key.id }), &claims),
        audience: "holdfast".to_owned(),
        subject_claim: "sub",
        group: "/staff/help-desk".to_owned(),
    }
}

/// PingFederate, which lists one key without an algorithm, and again with an algorithm under
/// another id.
pub fn ping_federate(issuer: &str, key: &TestKey) -> ProviderProfile {
    let now = now_s();
    let claims = json!({
        "scope": "openid", "client_id": "holdfast-cli", "iss": issuer, "aud": "holdfast",
        "sub": "alice", "groups": "Help Desk", "iat": now, "exp": now + 7199,
    });

    ProviderProfile {
        metadata: json!({}),
        keys: vec![
            merge_fields(key.jwk(), json!({ "alg": null })),
            merge_fields(key.jwk(), json!({ "kid": "other" })),
        ],
        token: key.sign(&json!({ "alg": "RS256", "kid": key.id, "pi.atm": "4" }), &claims),
        audience: "holdfast".to_owned(),
        subject_claim: "sub",
        group: "Help Desk".to_owned(),
    }
}
