//! The OAuth redirect endpoint: a loopback port that other machines cannot reach.
//!
//! Browsers make more requests than the one for the redirect, and other local programs may connect
//! too. Every request is therefore answered while the endpoint is served, but only a response with
//! the `state` of the pending login is accepted.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, ORIGIN,
};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

const PATH: &str = "/callback";
/// Timeout for reading the headers of a request to the OAuth redirect endpoint.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent connections to the OAuth redirect endpoint. Browsers open one or
/// two more than they use.
const MAX_CONNECTIONS: usize = 16;
const ALLOW_PRIVATE_NETWORK: HeaderName =
    HeaderName::from_static("access-control-allow-private-network");
const METHODS: HeaderValue = HeaderValue::from_static("GET, OPTIONS");

/// The portal's response to a login.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AuthorizationResponse {
    Granted {
        /// The first half of the access token.
        code: String,
        /// The person who has logged in, as the audit log names them.
        actor: String,
        /// The expiry of the access token, in milliseconds since the Unix epoch.
        expires_ms: u64,
    },
    /// The person has declined in the browser.
    Cancelled,
}

impl AuthorizationResponse {
    /// Parses the query of the redirect, or returns why it is not for the login with `state`.
    fn parse(query: &str, state: &str) -> Result<Self, &'static str> {
        let find_field = |name: &str| query_field(query, name);

        // Digests are compared, so that the time of the comparison reveals nothing about the state.
        if find_field("state").is_none_or(|given| Sha256::digest(given) != Sha256::digest(state)) {
            return Err("another state");
        }
        if find_field("error").is_some() {
            return Ok(Self::Cancelled);
        }

        Ok(Self::Granted {
            code: find_field("code").ok_or("no code")?,
            actor: find_field("actor").ok_or("no actor")?,
            expires_ms: find_field("expires_ms")
                .and_then(|ms| ms.parse().ok())
                .ok_or("no expiry")?,
        })
    }
}

/// Returns the first value of a query field, if it consists only of visible ASCII.
fn query_field(query: &str, wanted: &str) -> Option<String> {
    let (_, value) = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == wanted)?;
    let is_plain = value.bytes().all(|byte| byte.is_ascii_graphic());
    is_plain.then(|| value.into_owned())
}

/// A loopback listener that receives the browser's OAuth redirect during a login.
pub(super) struct Callback {
    listener: TcpListener,
    /// The port to which the portal must send the browser.
    pub(super) port: u16,
}

impl Callback {
    /// Binds the OAuth redirect endpoint to `port` on 127.0.0.1, or to any free port if `port`
    /// is 0.
    pub(super) async fn listen(port: u16) -> io::Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", port)).await?;
        Ok(Self { port: listener.local_addr()?.port(), listener })
    }

    /// Serves the OAuth redirect endpoint until the future is dropped. The first authorization
    /// response with `state` is sent to `answers` after the browser has received its page.
    pub(super) async fn serve(
        &self,
        state: &str,
        answers: mpsc::Sender<AuthorizationResponse>,
    ) -> io::Result<Infallible> {
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept() => {
                    let (stream, _) = accepted?;
                    if connections.len() < MAX_CONNECTIONS {
                        connections.push(serve_one_request(stream, state));
                    }
                }
                Some(received) = connections.next() => {
                    // A browser that prefetches pages delivers several codes. One code is enough,
                    // so any code that does not fit into the channel is dropped.
                    if let Some(answer) = received {
                        drop(answers.try_send(answer));
                    }
                }
            }
        }
    }
}

/// Serves one request, and returns the authorization response that it carried, if any.
async fn serve_one_request(stream: TcpStream, state: &str) -> Option<AuthorizationResponse> {
    let received = Mutex::new(None);
    let service = service_fn(|request: Request<Incoming>| {
        let (response, answer) = respond(&request, state);
        *received.lock() = answer;
        async move { Ok::<_, Infallible>(response) }
    });

    let outcome = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service)
        .await;

    // Ignore errors: a client that disconnects early does not need the page.
    drop(outcome);
    received.into_inner()
}

fn respond<B>(
    request: &Request<B>,
    state: &str,
) -> (Response<Full<Bytes>>, Option<AuthorizationResponse>) {
    if request.method() == Method::OPTIONS {
        return (preflight_response(request.headers().get(ORIGIN)), None);
    }
    if request.uri().path() != PATH {
        return (page(StatusCode::NOT_FOUND, "There is nothing here."), None);
    }
    if request.method() != Method::GET {
        let mut response = page(StatusCode::METHOD_NOT_ALLOWED, "Only GET.");
        response.headers_mut().insert(ALLOW, METHODS);
        return (response, None);
    }

    match AuthorizationResponse::parse(request.uri().query().unwrap_or_default(), state) {
        Err(reason) => {
            let text = format!(
                "This response does not match the pending login ({reason}). To continue, open the \
                 address that `holdfast login` has printed last."
            );
            (page(StatusCode::BAD_REQUEST, &text), None)
        }
        Ok(answer) => {
            let text =
                "Holdfast has received the response. See the terminal; this window can be closed.";
            (page(StatusCode::OK, text), Some(answer))
        }
    }
}

/// Answers a preflight request, which allows the portal's page to redirect here. Chrome 123 and
/// later send one before they navigate from the internet to this machine (Private Network Access).
/// Allowing any origin is safe: the endpoint serves no secrets, and a response is accepted only
/// with the right `state`.
fn preflight_response(origin: Option<&HeaderValue>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::default());
    *response.status_mut() = StatusCode::NO_CONTENT;

    let headers = response.headers_mut();
    headers.insert(ALLOW, METHODS);
    if let Some(origin) = origin {
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, METHODS);
        headers.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        headers.insert(ALLOW_PRIVATE_NETWORK, HeaderValue::from_static("true"));
    }

    response
}

fn page(status: StatusCode, text: &str) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(format!("{text}\n"))));
    *response.status_mut() = status;

    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));

    response
}

#[cfg(test)]
mod tests;
