//! Entra ID over Microsoft Graph: recovery keys and devices, page by page and in the shape of the files that the same calls leave.
//!
//! The list of keys has no keys in it. Each is asked for by its id, and each such question leaves a "Read BitLocker key" record in the
//! tenant's audit log: say so before.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_core::tls::Connector;
use http::header::{
    ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue, RETRY_AFTER, USER_AGENT,
};
use http::uri::Authority;
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use zeroize::Zeroizing;

use crate::{Harvest, Place, Refused};

/// Requests at a time. Graph answers more of them with 429.
const AT_ONCE: usize = 4;
/// How often a request is sent that Graph puts off.
const ATTEMPTS: u32 = 10;
/// Longest pause that is believed.
const LONGEST_PAUSE: Duration = Duration::from_secs(300);
/// Longest time for one answer.
const ANSWER: Duration = Duration::from_secs(60);
/// Most bytes of an answer; a page of a thousand devices has half a megabyte.
const ANSWER_BYTES: usize = 16 << 20;
/// Who asks; Graph refuses calls for recovery keys without it.
const CLIENT: HeaderValue = HeaderValue::from_static("holdfast");
const KEYS: &str = "/v1.0/informationProtection/bitlocker/recoveryKeys";
const DEVICES: &str = "/v1.0/devices?$select=deviceId,displayName&$top=999";

/// A tenant, and how it is asked.
pub struct Entra {
    /// The tenant's id or one of its domains.
    pub tenant: String,
    /// Id of the registered application.
    pub client: String,
    /// The application's secret. Without one a person logs in with a code.
    pub secret: Option<Zeroizing<String>>,
    /// `https://login.microsoftonline.com`, or that of a national cloud.
    pub login: String,
    /// `https://graph.microsoft.com`, or that of a national cloud.
    pub graph: String,
    /// Dials both.
    pub connector: Connector,
}

/// Why a tenant can't be read. The last of each is the reason.
#[derive(Debug, thiserror::Error)]
pub enum GraphError {
    /// There is no answer at a URL, or none that can be read.
    #[error("{0}: {1}")]
    Answer(String, String),
    /// Nobody is logged in at a tenant.
    #[error("no login at {0}: {1}")]
    Login(String, String),
    /// A URL may not be read.
    #[error(
        "{0} is refused: {1}. The application needs BitlockerKey.Read.All and Device.Read.All, granted by an administrator; a person \
         needs a role besides, such as Security Reader"
    )]
    Forbidden(String, String),
}

/// Reads the devices of a tenant and then its recovery keys, and gives each page to `take`. `tell` gets what a person has to do who logs in.
///
/// # Errors
/// If the tenant can't be asked, or stops in the middle.
pub async fn read(
    entra: &Entra,
    harvest: &mut Harvest,
    tell: impl FnOnce(&str),
    mut take: impl FnMut(&mut Harvest, Value),
) -> Result<(), GraphError> {
    let client = Client { entra, idle: Mutex::default(), token: tokio::sync::Mutex::default() };
    client.log_in(tell).await?;
    if entra.secret.is_none() {
        harvest.notes.push(format!(
            "{}: without a role such as Security Reader, a person sees the keys of their own devices only, and nothing says so",
            entra.tenant
        ));
    }
    let mut line = 0;
    for path in [DEVICES, KEYS] {
        let mut next = Some(format!("{}{path}", entra.graph));
        while let Some(url) = next {
            let mut page = client.get(&url).await?;
            if !page.get("value").is_some_and(Value::is_array) {
                return Err(wrong(&url, "the answer has no list"));
            }
            next = client.next(&url, &mut page)?;
            if path == KEYS {
                client.add_keys(&mut page, harvest, &mut line).await?;
            }
            take(harvest, page);
        }
    }
    Ok(())
}

type Sender = SendRequest<Full<Bytes>>;

/// A token, and how the next one is got.
#[derive(Default)]
struct Token {
    access: Zeroizing<String>,
    refresh: Option<Zeroizing<String>>,
}

/// Keeps connections between requests: a handshake for each of 50,000 keys would take longer than they do.
struct Client<'a> {
    entra: &'a Entra,
    idle: Mutex<Vec<(Authority, Sender)>>,
    token: tokio::sync::Mutex<Token>,
}

/// What was answered.
struct Answer {
    status: StatusCode,
    pause: Option<Duration>,
    body: Value,
}

impl Answer {
    /// What OAuth or Graph says about a refusal.
    fn why(&self) -> String {
        let text = |at: &str| self.body.pointer(at).and_then(Value::as_str);
        let why = text("/error_description")
            .or_else(|| text("/error/message"))
            .or_else(|| text("/error"));
        let plain = why.unwrap_or("it says no more").chars().filter(|c| !c.is_control()).take(300);
        format!("{}: {}", self.status, plain.collect::<String>())
    }
}

impl Client<'_> {
    /// Gets the first token: for the application itself, or for a person who types a code into a browser (RFC 8628).
    async fn log_in(&self, tell: impl FnOnce(&str)) -> Result<(), GraphError> {
        if self.entra.secret.is_some() {
            return self.renew("").await;
        }
        let scope = ["BitlockerKey.Read.All", "Device.Read.All"]
            .map(|right| format!("{}/{right}", self.entra.graph));
        let scope = format!("{} offline_access", scope.join(" "));
        let begun = self.oauth("devicecode", &[("scope", &scope)]).await?;
        let text = |name: &str| begun.body.get(name).and_then(Value::as_str).unwrap_or_default();
        let (code, message) = (text("device_code"), text("message"));
        if code.is_empty() || message.is_empty() {
            return Err(self.no_login(&begun));
        }
        tell(message);
        let mut pause = begun.body.get("interval").and_then(Value::as_u64).unwrap_or(5);
        loop {
            tokio::time::sleep(Duration::from_secs(pause)).await;
            let grant = "urn:ietf:params:oauth:grant-type:device_code";
            let answer =
                self.oauth("token", &[("grant_type", grant), ("device_code", code)]).await?;
            match answer.body.get("error").and_then(Value::as_str) {
                Some("authorization_pending") => {}
                Some("slow_down") => pause += 5,
                _ => return self.keep(&mut *self.token.lock().await, &answer),
            }
        }
    }

    /// Gets another token, unless somebody else has done so since `old` was refused.
    async fn renew(&self, old: &str) -> Result<(), GraphError> {
        let mut token = self.token.lock().await;
        if token.access.as_str() != old {
            return Ok(());
        }
        let scope = format!("{}/.default", self.entra.graph);
        let answer = match (&self.entra.secret, &token.refresh) {
            (Some(secret), _) => {
                let form = [
                    ("grant_type", "client_credentials"),
                    ("client_secret", secret),
                    ("scope", &scope),
                ];
                self.oauth("token", &form).await?
            }
            (None, refresh) => {
                let refresh = refresh.as_ref().map_or("", |token| token.as_str());
                self.oauth("token", &[("grant_type", "refresh_token"), ("refresh_token", refresh)])
                    .await?
            }
        };
        self.keep(&mut token, &answer)
    }

    fn keep(&self, token: &mut Token, answer: &Answer) -> Result<(), GraphError> {
        let text = |name: &str| {
            answer
                .body
                .get(name)
                .and_then(Value::as_str)
                .map(|text| Zeroizing::new(text.to_owned()))
        };
        token.access = text("access_token").ok_or_else(|| self.no_login(answer))?;
        token.refresh = text("refresh_token").or_else(|| token.refresh.take());
        Ok(())
    }

    fn no_login(&self, answer: &Answer) -> GraphError {
        GraphError::Login(self.entra.tenant.clone(), answer.why())
    }

    async fn oauth(&self, what: &str, fields: &[(&str, &str)]) -> Result<Answer, GraphError> {
        let url = format!("{}/{}/oauth2/v2.0/{what}", self.entra.login, self.entra.tenant);
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.append_pair("client_id", &self.entra.client).extend_pairs(fields);
        let form = Bytes::from(form.finish());
        let build = || {
            Request::post(path_of(&url)).header(CONTENT_TYPE, "application/x-www-form-urlencoded")
        };
        self.patiently(&url, build, form).await
    }

    /// Asks Graph. `None` if there is no such thing any more.
    async fn ask(&self, url: &str) -> Result<Option<Value>, GraphError> {
        let mut renewed = false;
        loop {
            let token = self.token.lock().await.access.clone();
            let bearer = HeaderValue::from_str(&format!("Bearer {}", *token));
            let mut bearer =
                bearer.map_err(|_| wrong(url, "the access token is not plain text"))?;
            bearer.set_sensitive(true);
            let build = || Request::get(path_of(url)).header(AUTHORIZATION, bearer.clone());
            let answer = self.patiently(url, build, Bytes::new()).await?;
            match answer.status {
                StatusCode::OK => return Ok(Some(answer.body)),
                StatusCode::NOT_FOUND => return Ok(None),
                // They last an hour, an import of a large tenant longer.
                StatusCode::UNAUTHORIZED if !renewed => self.renew(&token).await?,
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                    return Err(GraphError::Forbidden(url.to_owned(), answer.why()));
                }
                _ => return Err(wrong(url, &answer.why())),
            }
            renewed = true;
        }
    }

    async fn get(&self, url: &str) -> Result<Value, GraphError> {
        self.ask(url).await?.ok_or_else(|| wrong(url, "404 Not Found"))
    }

    /// Takes the address of the next page out of this one. The token goes nowhere but to Graph.
    fn next(&self, url: &str, page: &mut Value) -> Result<Option<String>, GraphError> {
        let next = page.as_object_mut().and_then(|page| page.remove("@odata.nextLink"));
        match next {
            None => Ok(None),
            Some(Value::String(next)) if next.starts_with(&format!("{}/", self.entra.graph)) => {
                Ok(Some(next))
            }
            Some(_) => Err(wrong(url, "the next page is said to be elsewhere")),
        }
    }

    /// Puts the key into each entry of a page. One that has been deleted meanwhile is refused.
    async fn add_keys(
        &self,
        page: &mut Value,
        harvest: &mut Harvest,
        line: &mut u64,
    ) -> Result<(), GraphError> {
        let entries = page.get_mut("value").and_then(Value::as_array_mut).map(std::mem::take);
        let entries = entries.unwrap_or_default();
        let keys = entries.iter().map(|entry| async move {
            let id = entry.get("id").and_then(Value::as_str).unwrap_or_default();
            let id = id.parse::<uuid::Uuid>().map_err(|_| wrong(KEYS, "an entry has no id"))?;
            self.ask(&format!("{}{KEYS}/{id}?$select=key", self.entra.graph)).await
        });
        let keys: Vec<_> = stream::iter(keys).buffered(AT_ONCE).try_collect().await?;
        let mut full = Vec::new();
        for (mut entry, key) in entries.into_iter().zip(keys) {
            *line += 1;
            match (entry.as_object_mut(), key) {
                (Some(fields), Some(mut key)) => {
                    fields.insert(
                        "key".to_owned(),
                        key.get_mut("key").map_or(Value::Null, Value::take),
                    );
                    full.push(entry);
                }
                _ => harvest.refused.push(Refused {
                    place: Place { source: Arc::from(self.entra.graph.as_str()), line: *line },
                    computer: String::new(),
                    protector: entry
                        .get("id")
                        .and_then(Value::as_str)
                        .and_then(|id| id.parse().ok()),
                    why: "it was deleted there during the import".to_owned(),
                }),
            }
        }
        if let Some(page) = page.as_object_mut() {
            page.insert("value".to_owned(), Value::Array(full));
        }
        Ok(())
    }

    /// Sends a request until it is not put off. A connection that was kept may have ended unseen: then the next one is tried.
    async fn patiently(
        &self,
        url: &str,
        build: impl Fn() -> http::request::Builder,
        body: Bytes,
    ) -> Result<Answer, GraphError> {
        let uri: Uri = url.parse().map_err(|_| wrong(url, "is no URL"))?;
        let authority = uri.authority().filter(|_| uri.scheme_str() == Some("https"));
        let authority = authority.ok_or_else(|| wrong(url, "must be https://HOST/..."))?;
        let mut pause = Duration::from_secs(1);
        for _ in 0..ATTEMPTS {
            let request = build()
                .header(HOST, authority.as_str())
                .header(ACCEPT, "application/json")
                .header(USER_AGENT, CLIENT)
                .header("ocp-client-name", CLIENT)
                .header("ocp-client-version", env!("CARGO_PKG_VERSION"))
                .body(Full::new(body.clone()))
                .map_err(|error| wrong(url, &error.to_string()))?;
            let kept = self.idle(authority).await;
            let was_kept = kept.is_some();
            let exchange = self.exchange(url, authority, kept, request);
            let answer = match tokio::time::timeout(ANSWER, exchange).await {
                Err(_) => return Err(wrong(url, "no answer in time")),
                Ok(Err(_)) if was_kept => continue,
                Ok(answer) => answer?,
            };
            if !matches!(answer.status.as_u16(), 429 | 503 | 504) {
                return Ok(answer);
            }
            tokio::time::sleep(answer.pause.unwrap_or(pause).min(LONGEST_PAUSE)).await;
            pause *= 2;
        }
        Err(wrong(url, "it is too busy: try again later"))
    }

    async fn exchange(
        &self,
        url: &str,
        to: &Authority,
        kept: Option<Sender>,
        request: Request<Full<Bytes>>,
    ) -> Result<Answer, GraphError> {
        let broken = |error: hyper::Error| wrong(url, &error.to_string());
        let mut sender = match kept {
            Some(sender) => sender,
            None => {
                let stream = self.entra.connector.connect(to.host(), to.port_u16().unwrap_or(443));
                let stream = stream.await.map_err(|error| wrong(url, &error.to_string()))?;
                let (sender, connection) =
                    http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
                // It ends when its sender is dropped.
                tokio::spawn(async move { drop(connection.await) });
                sender
            }
        };
        let response = sender.send_request(request).await.map_err(broken)?;
        let status = response.status();
        let pause = response.headers().get(RETRY_AFTER);
        let pause =
            pause.and_then(|pause| pause.to_str().ok()?.parse().ok()).map(Duration::from_secs);
        let body = Limited::new(response.into_body(), ANSWER_BYTES).collect().await;
        let body = body.map_err(|error| wrong(url, &error.to_string()))?.to_bytes();
        let body = match serde_json::from_slice(&body) {
            Ok(body) => body,
            Err(_) if status == StatusCode::OK => return Err(wrong(url, "the answer is no JSON")),
            Err(_) => Value::Null,
        };
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).push((to.clone(), sender));
        Ok(Answer { status, pause, body })
    }

    /// A connection that waits for a request.
    async fn idle(&self, authority: &Authority) -> Option<Sender> {
        loop {
            let mut sender = {
                let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
                let found = idle.iter().position(|(to, _)| to == authority)?;
                idle.swap_remove(found).1
            };
            if sender.ready().await.is_ok() {
                return Some(sender);
            }
        }
    }
}

/// What of a URL goes into the request's first line.
fn path_of(url: &str) -> String {
    let uri = url.parse::<Uri>().ok();
    uri.and_then(|uri| uri.path_and_query().map(ToString::to_string)).unwrap_or_default()
}

fn wrong(url: &str, why: &str) -> GraphError {
    GraphError::Answer(url.to_owned(), why.to_owned())
}

#[cfg(test)]
mod tests;
