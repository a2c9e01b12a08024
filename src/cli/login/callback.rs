//! Where the browser comes back to: a port of this machine that no other one can reach.
//!
//! Browsers ask for more than a page once, and other programs of this machine may ask too. So everything is answered, for as long as it is
//! served; what counts is the answer to the login that waits, by its `state`.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use holdfast_auth::oidc::{Login, LoginError};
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
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use zeroize::Zeroizing;

const PATH: &str = "/callback";
/// How long a browser may take to say what it wants.
const HEADER: Duration = Duration::from_secs(5);
/// Most connections at a time: browsers open one or two more than they use.
const CONNECTIONS: usize = 16;
const ALLOW_PRIVATE_NETWORK: HeaderName =
    HeaderName::from_static("access-control-allow-private-network");
const METHODS: HeaderValue = HeaderValue::from_static("GET, OPTIONS");

/// What the provider says to a login: a code, or why there is none.
pub(super) type Answer = Result<Zeroizing<String>, LoginError>;

/// A port that is open for browsers of this machine.
pub(super) struct Callback {
    listener: TcpListener,
    url: String,
}

impl Callback {
    /// Opens a port; any free one for 0.
    pub(super) async fn listen(port: u16) -> io::Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", port)).await?;
        let url = format!("http://127.0.0.1:{}{PATH}", listener.local_addr()?.port());
        Ok(Self { listener, url })
    }

    /// Where the provider is to send the browser.
    pub(super) fn url(&self) -> &str {
        &self.url
    }

    /// Answers browsers until it is dropped. The first answer to `login` is sent on once the browser has its page.
    ///
    /// # Errors
    /// If the port can't be listened on any more.
    pub(super) async fn serve(
        &self,
        login: &Login,
        answers: mpsc::Sender<Answer>,
    ) -> io::Result<Infallible> {
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept() => {
                    let (stream, _) = accepted?;
                    if connections.len() < CONNECTIONS {
                        connections.push(converse(stream, login));
                    }
                }
                Some(given) = connections.next() => {
                    // A browser that loads pages ahead brings several codes; one is enough.
                    if let Some(answer) = given {
                        drop(answers.try_send(answer));
                    }
                }
            }
        }
    }
}

/// Answers one request, and says what it brought.
async fn converse(stream: TcpStream, login: &Login) -> Option<Answer> {
    let given = Mutex::new(None);
    let service = service_fn(|request: Request<Incoming>| {
        let (response, answer) = respond(&request, login);
        *given.lock() = answer;
        async move { Ok::<_, Infallible>(response) }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    // Whoever is gone before the page is there has no use for it.
    drop(served);
    given.into_inner()
}

fn respond<B>(request: &Request<B>, login: &Login) -> (Response<Full<Bytes>>, Option<Answer>) {
    if request.method() == Method::OPTIONS {
        return (allowed(request.headers().get(ORIGIN)), None);
    }
    if request.uri().path() != PATH {
        return (page(StatusCode::NOT_FOUND, "There is nothing here."), None);
    }
    if request.method() != Method::GET {
        let mut response = page(StatusCode::METHOD_NOT_ALLOWED, "Only GET.");
        response.headers_mut().insert(ALLOW, METHODS);
        return (response, None);
    }
    match login.code(request.uri().query().unwrap_or_default()) {
        Err(LoginError::Foreign(what)) => {
            let text = format!(
                "This is no answer to the login that waits here ({what}). It still waits: open the address that `holdfast login` has printed last."
            );
            (page(StatusCode::BAD_REQUEST, &text), None)
        }
        answer => {
            let text = "Holdfast has the answer. See the terminal; this window can be closed.";
            (page(StatusCode::OK, text), Some(answer))
        }
    }
}

/// Lets a page of the provider lead here. Chrome 123 and later ask before they follow it from the internet to this machine (Private Network
/// Access). Nothing that is here is a secret, and what a browser brings counts by its `state` only.
fn allowed(origin: Option<&HeaderValue>) -> Response<Full<Bytes>> {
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
