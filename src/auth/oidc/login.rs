//! User login at an OIDC provider: the authorization code flow with PKCE (RFC 6749, RFC 7636, RFC
//! 8252).

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use form_urlencoded::Serializer;
use holdfast_core::crypto::system_rng;
use holdfast_core::domain::{Issuer, limits};
use http::StatusCode;
use rand::RngCore as _;
use serde::Deserialize;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

use super::provider::Metadata;
use crate::fetch::{FetchError, Fetcher};

/// Maximum size of a token endpoint's response, in bytes.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;
/// Maximum number of bytes of text from the OIDC provider that is displayed to the user.
const MAX_DISPLAYED_BYTES: usize = 300;

/// The reason why a login at the OIDC provider failed.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// The provider's metadata lacks a usable endpoint.
    #[error("the provider's description has no {0}")]
    Endpoint(&'static str),
    /// The provider rejected the login.
    #[error("the provider refused: {0}")]
    Refused(String),
    /// The OIDC provider's response does not belong to this login: for example, its state, nonce or
    /// issuer differs.
    #[error("the answer is not for this login ({0}); nothing of it was used")]
    Foreign(&'static str),
    /// The authorization code could not be exchanged for a token.
    #[error("{0}")]
    Fetch(#[from] FetchError),
    /// The provider's response contains no usable access token.
    #[error("the provider's answer can't be used: {0}")]
    Answer(&'static str),
}

/// The OAuth client settings of a login.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginClient {
    pub issuer: Issuer,
    /// The id under which this program is registered at the provider.
    pub client_id: String,
    /// The OAuth scopes that the login requests, such as `openid`.
    pub scope: String,
    /// The resource indicator (RFC 8707), if the provider requires one.
    pub resource: Option<String>,
}

/// An OIDC login in progress (authorization code flow with PKCE).
pub struct Login {
    client: LoginClient,
    redirect_uri: String,
    token_endpoint: String,
    url: String,
    state: String,
    nonce: String,
    verifier: Zeroizing<String>,
}

/// An access token, as seen by the client that holds it.
pub struct AccessToken {
    pub token: Zeroizing<String>,
    /// The token's subject, unverified.
    pub subject: Option<String>,
    /// The token's expiry in seconds since the Unix epoch, unverified.
    pub expires_s: Option<u64>,
}

/// The secret from which a login's state, nonce and PKCE verifier are derived, so that its holder
/// can resume the login: 32 random bytes in base64url.
pub struct LoginSecret(Zeroizing<String>);

impl LoginSecret {
    pub fn generate() -> Self {
        let mut bytes = Zeroizing::new([0; 32]);
        system_rng().fill_bytes(bytes.as_mut());
        Self(Zeroizing::new(URL_SAFE_NO_PAD.encode(bytes.as_ref())))
    }

    /// Restores a login secret from the text that a browser returns.
    pub fn from_text(text: &str) -> Self {
        Self(Zeroizing::new(text.to_owned()))
    }

    /// Returns the login secret's text. Give it only to the browser that started the login.
    pub fn as_text(&self) -> &str {
        &self.0
    }

    fn derive(&self, purpose: &str) -> String {
        let digest = Sha256::new().chain_update(purpose).chain_update(self.0.as_bytes()).finalize();
        URL_SAFE_NO_PAD.encode(digest)
    }
}

impl Login {
    /// Starts a login whose response goes to `redirect_uri`. The same secret yields the same login.
    ///
    /// # Errors
    /// Fails if the provider's metadata lacks a usable authorization or token endpoint.
    pub fn new(
        secret: &LoginSecret,
        metadata: &Metadata,
        client: LoginClient,
        redirect_uri: String,
    ) -> Result<Self, LoginError> {
        for (endpoint, name) in [
            (&metadata.authorization_endpoint, "authorization_endpoint"),
            (&metadata.token_endpoint, "token_endpoint"),
        ] {
            if !endpoint.starts_with("https://") || endpoint.contains('#') {
                return Err(LoginError::Endpoint(name));
            }
        }
        let [state, nonce, verifier] =
            ["state", "nonce", "verifier"].map(|what| secret.derive(what));
        let challenge = URL_SAFE_NO_PAD.encode(Sha256::digest(verifier.as_bytes()));
        let mut query = Serializer::new(String::new());
        query
            .append_pair("response_type", "code")
            .append_pair("client_id", &client.client_id)
            .append_pair("redirect_uri", &redirect_uri)
            .append_pair("scope", &client.scope)
            .append_pair("state", &state)
            .append_pair("nonce", &nonce)
            .append_pair("code_challenge", &challenge)
            .append_pair("code_challenge_method", "S256");
        if let Some(resource) = &client.resource {
            query.append_pair("resource", resource);
        }
        let endpoint = &metadata.authorization_endpoint;
        let joint = if endpoint.contains('?') { '&' } else { '?' };
        let url = format!("{endpoint}{joint}{}", query.finish());
        let token_endpoint = metadata.token_endpoint.clone();
        let verifier = Zeroizing::new(verifier);
        Ok(Self { client, redirect_uri, token_endpoint, url, state, nonce, verifier })
    }

    /// Returns the OIDC provider's authorization URL, which the user opens in a browser to log in.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Extracts the authorization code from the query of the redirect.
    ///
    /// # Errors
    /// Fails if the response belongs to another login or is an error response.
    pub fn code(&self, query: &str) -> Result<Zeroizing<String>, LoginError> {
        let mut fields = BTreeMap::new();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            if fields.insert(name.into_owned(), value.into_owned()).is_some() {
                return Err(LoginError::Foreign("a field came twice"));
            }
        }
        let state = fields.get("state").map_or("", String::as_str);
        if !bool::from(state.as_bytes().ct_eq(self.state.as_bytes())) {
            return Err(LoginError::Foreign("another state"));
        }
        // RFC 9207: the response may name its issuer.
        if fields.get("iss").is_some_and(|issuer| issuer != self.client.issuer.as_str()) {
            return Err(LoginError::Foreign("another issuer"));
        }
        if let Some(error) = fields.get("error") {
            return Err(refused(error, fields.get("error_description").map(String::as_str)));
        }
        let code = fields.remove("code").filter(|code| !code.is_empty());
        code.map(Zeroizing::new).ok_or(LoginError::Foreign("no code"))
    }

    /// Exchanges the authorization code for a token. A confidential client also sends its secret.
    ///
    /// # Errors
    /// Fails if the provider returns no token, or one that does not belong to this login.
    pub async fn redeem(
        &self,
        fetcher: &Fetcher,
        code: &str,
        client_secret: Option<&str>,
    ) -> Result<AccessToken, LoginError> {
        let form = self.form(code, client_secret);
        match fetcher.post(&self.token_endpoint, form, MAX_RESPONSE_BYTES).await? {
            (StatusCode::OK, answer) => self.read(&answer),
            (status, answer) => Err(refusal(status, &answer)),
        }
    }

    fn form(&self, code: &str, client_secret: Option<&str>) -> String {
        let mut form = Serializer::new(String::new());
        form.append_pair("grant_type", "authorization_code")
            .append_pair("code", code)
            .append_pair("redirect_uri", &self.redirect_uri)
            .append_pair("client_id", &self.client.client_id)
            .append_pair("code_verifier", &self.verifier);
        if let Some(resource) = &self.client.resource {
            form.append_pair("resource", resource);
        }
        if let Some(secret) = client_secret {
            form.append_pair("client_secret", secret);
        }
        form.finish()
    }

    fn read(&self, answer: &[u8]) -> Result<AccessToken, LoginError> {
        #[derive(Deserialize)]
        struct Answer {
            access_token: String,
            token_type: String,
            id_token: Option<String>,
        }
        let answer: Answer = serde_json::from_slice(answer)
            .map_err(|_| LoginError::Answer("it has no access token"))?;
        if !answer.token_type.eq_ignore_ascii_case("Bearer") {
            return Err(LoginError::Answer("its token is no bearer token"));
        }
        let token = Zeroizing::new(answer.access_token);
        if token.len() > limits::MAX_ACCESS_TOKEN_BYTES {
            return Err(LoginError::Answer(
                "its access token is longer than 16 KiB, so that the provider's administrator has to put fewer groups into it",
            ));
        }
        if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(LoginError::Answer("its access token is empty or not plain"));
        }
        self.check_id_token(answer.id_token.as_deref())?;
        let claims = claims_of(&token).unwrap_or_default();
        let seconds = |name: &str| claims.get(name).and_then(Value::as_u64);
        // No server accepts an older token, regardless of its own expiry.
        let oldest =
            seconds("iat").map(|issued| issued.saturating_add(limits::MAX_ACCESS_TOKEN_AGE_S));
        Ok(AccessToken {
            subject: claims.get("sub").and_then(Value::as_str).map(plain),
            expires_s: seconds("exp").into_iter().chain(oldest).min(),
            token,
        })
    }

    /// Uses the ID token to check that the response belongs to this login, and for nothing else.
    /// The token came directly from the provider over TLS, so its signature need not be verified
    /// (OpenID Connect Core 3.1.3.7).
    fn check_id_token(&self, token: Option<&str>) -> Result<(), LoginError> {
        let claims = token.and_then(claims_of);
        let claims =
            claims.ok_or(LoginError::Answer("it has no ID token, which openid asks for"))?;
        let text = |name: &str| claims.get(name).and_then(Value::as_str).unwrap_or_default();
        if !bool::from(text("nonce").as_bytes().ct_eq(self.nonce.as_bytes())) {
            return Err(LoginError::Foreign("another nonce"));
        }
        if text("iss") != self.client.issuer.as_str() {
            return Err(LoginError::Foreign("another issuer"));
        }
        let audience = match claims.get("aud") {
            Some(Value::Array(several)) => several.iter().filter_map(Value::as_str).collect(),
            Some(one) => one.as_str().into_iter().collect::<Vec<_>>(),
            None => Vec::new(),
        };
        if audience.contains(&self.client.client_id.as_str()) {
            Ok(())
        } else {
            Err(LoginError::Foreign("another client"))
        }
    }
}

/// Returns the unverified claims of a JWT, or `None` if `token` is not a JWT.
fn claims_of(token: &str) -> Option<serde_json::Map<String, Value>> {
    let payload = token.split('.').nth(1)?;
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()
}

/// Converts a token endpoint's error response (RFC 6749 5.2) to a login error.
fn refusal(status: StatusCode, answer: &[u8]) -> LoginError {
    #[derive(Deserialize)]
    struct Refusal {
        error: String,
        error_description: Option<String>,
    }
    match serde_json::from_slice::<Refusal>(answer) {
        Ok(response) if !status.is_server_error() => {
            refused(&response.error, response.error_description.as_deref())
        }
        Ok(_) | Err(_) => FetchError::Status(status).into(),
    }
}

fn refused(error: &str, description: Option<&str>) -> LoginError {
    let description = description.map(|text| format!(": {}", plain(text)));
    LoginError::Refused(plain(error) + &description.unwrap_or_default())
}

/// Sanitises untrusted text for display on a terminal.
fn plain(text: &str) -> String {
    let plain = |c: &char| c.is_ascii_graphic() || *c == ' ';
    text.chars().filter(plain).take(MAX_DISPLAYED_BYTES).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata() -> Metadata {
        serde_json::from_value(serde_json::json!({
            "issuer": "https://idp.example",
            "jwks_uri": "https://idp.example/keys",
            "authorization_endpoint": "https://idp.example/authorize",
            "token_endpoint": "https://idp.example/token",
        }))
        .unwrap()
    }

    fn login() -> Login {
        let client = LoginClient {
            issuer: "https://idp.example".parse().unwrap(),
            client_id: "holdfast-cli".to_owned(),
            scope: "openid".to_owned(),
            resource: Some("https://holdfast.example".to_owned()),
        };
        let secret = LoginSecret::generate();
        Login::new(&secret, &metadata(), client, "http://127.0.0.1:7/callback".to_owned()).unwrap()
    }

    fn fields(url: &str) -> BTreeMap<String, String> {
        let (_, query) = url.split_once('?').unwrap();
        form_urlencoded::parse(query.as_bytes()).into_owned().collect()
    }

    fn jwt(claims: &Value) -> String {
        format!("e30.{}.x", URL_SAFE_NO_PAD.encode(claims.to_string()))
    }

    fn answer(login: &Login, nonce: &str) -> Vec<u8> {
        let issuer = login.client.issuer.as_str();
        let id = jwt(&serde_json::json!({ "iss": issuer, "aud": "holdfast-cli", "nonce": nonce }));
        let access = jwt(&serde_json::json!({ "sub": "alice", "iat": 7, "exp": 3607 }));
        let answer = serde_json::json!({
            "access_token": access, "token_type": "bearer", "id_token": id
        });
        answer.to_string().into_bytes()
    }

    #[test]
    fn the_url_carries_the_challenge_and_never_the_verifier() {
        let login = login();
        let fields = fields(login.url());
        let challenge = URL_SAFE_NO_PAD.encode(Sha256::digest(login.verifier.as_bytes()));
        assert_eq!(fields["code_challenge"], challenge);
        assert_eq!(fields["code_challenge_method"], "S256");
        assert_eq!(fields["resource"], "https://holdfast.example");
        assert!(!login.url().contains(login.verifier.as_str()));
        assert_ne!(fields["state"], fields["nonce"]);
        assert_ne!(super::tests::login().url(), login.url(), "each login has words of its own");
    }

    #[test]
    fn code_is_accepted_only_with_the_state_of_this_login() {
        let login = login();
        let state = &login.state;
        assert_eq!(*login.code(&format!("code=c1&state={state}")).unwrap(), "c1");
        for bad in [
            "code=c1".to_owned(),
            "code=c1&state=".to_owned(),
            format!("code=c1&state={state}x"),
            format!("code=c1&code=c2&state={state}"),
            format!("code=&state={state}"),
            format!("code=c1&state={state}&iss=https%3A%2F%2Fother.example"),
        ] {
            let error = login.code(&bad).unwrap_err();
            assert!(matches!(error, LoginError::Foreign(_)), "{bad}: {error}");
        }
        let refused = login.code(&format!("error=access_denied%0a&state={state}")).unwrap_err();
        assert_eq!(refused.to_string(), "the provider refused: access_denied");
        let response =
            format!("error=invalid_scope&error_description=AADSTS70011%3A+no&state={state}");
        let refused = login.code(&response).unwrap_err();
        assert_eq!(refused.to_string(), "the provider refused: invalid_scope: AADSTS70011: no");
    }

    #[test]
    fn token_is_accepted_only_with_an_id_token_of_this_login() {
        let login = login();
        let token = login.read(&answer(&login, &login.nonce)).unwrap();
        assert_eq!(
            (token.subject.as_deref(), token.expires_s),
            (Some("alice"), Some(907)),
            "15 minutes"
        );
        let other = login.read(&answer(&login, "other")).err().unwrap();
        assert!(matches!(other, LoginError::Foreign("another nonce")), "{other}");
        let without = br#"{"access_token":"a.b.c","token_type":"Bearer"}"#;
        assert!(matches!(login.read(without).err().unwrap(), LoginError::Answer(_)));
        assert!(matches!(login.read(b"{}").err().unwrap(), LoginError::Answer(_)));
    }

    #[test]
    fn token_endpoint_error_is_shown_with_its_description() {
        let response =
            br#"{"error":"invalid_client","error_description":"AADSTS7000218: no secret\r\n"}"#;
        let shown = refusal(StatusCode::UNAUTHORIZED, response).to_string();
        assert_eq!(shown, "the provider refused: invalid_client: AADSTS7000218: no secret");
        let shown = refusal(StatusCode::BAD_GATEWAY, b"<html>").to_string();
        assert_eq!(shown, "the answer is 502 Bad Gateway");
    }

    #[test]
    fn login_fails_without_an_https_endpoint() {
        let mut metadata = metadata();
        metadata.token_endpoint = "http://idp.example/token".to_owned();
        let begun = Login::new(&LoginSecret::generate(), &metadata, login().client, String::new());
        assert!(matches!(begun.err().unwrap(), LoginError::Endpoint("token_endpoint")));
    }
}
