//! HTTP client for the object store, built on the TLS and HTTP libraries that the server already
//! uses.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use holdfast_core::crypto::read_pem_certificates;
use holdfast_core::tls::{Connector, TlsError, provider_config};
use http::header::HOST;
use http::{HeaderValue, Request, Uri};
use http_body_util::BodyExt as _;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpResponseBody, HttpService,
};
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a request and its response. Includes the time to upload a whole part.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// Standard environment variable that names a file of trusted CA certificates for S3.
const CA_BUNDLE_ENV: &str = "AWS_CA_BUNDLE";

/// HTTP client that opens one connection per request. Each request sends megabytes, so pooling
/// would gain nothing.
#[derive(Clone)]
pub(super) struct Http(Connector);

impl std::fmt::Debug for Http {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Http")
    }
}

impl Http {
    /// Creates a client that trusts the CAs in the file named by `AWS_CA_BUNDLE`, or else the
    /// system's CAs.
    pub(super) fn new() -> Result<Self, TlsError> {
        Ok(Self(Connector::new(Self::tls_config()?, CONNECT_TIMEOUT)))
    }

    fn tls_config() -> Result<Arc<ClientConfig>, TlsError> {
        match std::env::var_os(CA_BUNDLE_ENV).filter(|path| !path.is_empty()) {
            Some(path) => provider_config(&read_pem_certificates(Path::new(&path))?),
            None => provider_config(&rustls_native_certs::load_native_certs().certs),
        }
    }

    async fn send_request(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let target = request.uri().clone();
        let (Some(host), Some(authority)) = (target.host(), target.authority()) else {
            return Err(http_error(HttpErrorKind::Unknown, "the URL has no host"));
        };
        let path = target.path_and_query().map_or("/", |path| path.as_str());
        let uri =
            path.parse::<Uri>().map_err(|error| HttpError::new(HttpErrorKind::Unknown, error));
        *request.uri_mut() = uri?;
        if !request.headers().contains_key(HOST) {
            let host = HeaderValue::from_str(authority.as_str());
            let host = host.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
            request.headers_mut().insert(HOST, host);
        }
        let connect_error = |error: std::io::Error| HttpError::new(HttpErrorKind::Connect, error);
        if target.scheme_str() == Some("https") {
            let port = target.port_u16().unwrap_or(443);
            exchange(self.0.connect(host, port).await.map_err(connect_error)?, request).await
        } else {
            let port = target.port_u16().unwrap_or(80);
            let bare = host.trim_start_matches('[').trim_end_matches(']');
            let connected =
                tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((bare, port))).await;
            let connected = connected.map_err(std::io::Error::from).flatten();
            exchange(connected.map_err(connect_error)?, request).await
        }
    }
}

fn http_error(kind: HttpErrorKind, what: &'static str) -> HttpError {
    HttpError::new(kind, std::io::Error::other(what))
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<HttpRequestBody>,
) -> Result<HttpResponse, HttpError> {
    let broken = |error: hyper::Error| HttpError::new(HttpErrorKind::Interrupted, error);
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
    // The task ends after the last byte of the response, or when the response is dropped.
    tokio::spawn(async move { drop(connection.await) });
    let response = sender.send_request(request).await.map_err(broken)?;
    Ok(response.map(|body| HttpResponseBody::new(body.map_err(broken))))
}

#[tonic::async_trait]
impl HttpService for Http {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        match tokio::time::timeout(REQUEST_TIMEOUT, self.send_request(request)).await {
            Ok(answer) => answer,
            Err(_) => Err(http_error(HttpErrorKind::Timeout, "no answer in time")),
        }
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}
