//! How a store of objects is reached: by the TLS and HTTP that the server has anyway.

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

/// How long a connection may take.
const CONNECT: Duration = Duration::from_secs(10);
/// How long an answer may take, once a whole part may have had to be sent.
const ANSWER: Duration = Duration::from_secs(300);
/// Names a file with the CAs that are trusted, as for other programs that use S3.
const CA_BUNDLE: &str = "AWS_CA_BUNDLE";

/// A connection for each request; nothing is gained by keeping one where each sends megabytes.
#[derive(Clone)]
pub(super) struct Http(Connector);

impl std::fmt::Debug for Http {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Http")
    }
}

impl Http {
    /// Trusts the CAs in the file that AWS_CA_BUNDLE names, or those of the system.
    pub(super) fn new() -> Result<Self, TlsError> {
        Ok(Self(Connector::new(Self::trust()?, CONNECT)))
    }

    fn trust() -> Result<Arc<ClientConfig>, TlsError> {
        match std::env::var_os(CA_BUNDLE).filter(|path| !path.is_empty()) {
            Some(path) => provider_config(&read_pem_certificates(Path::new(&path))?),
            None => provider_config(&rustls_native_certs::load_native_certs().certs),
        }
    }

    async fn ask(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let target = request.uri().clone();
        let (Some(host), Some(authority)) = (target.host(), target.authority()) else {
            return Err(failed(HttpErrorKind::Unknown, "the URL has no host"));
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
        let unreached = |error: std::io::Error| HttpError::new(HttpErrorKind::Connect, error);
        if target.scheme_str() == Some("https") {
            let port = target.port_u16().unwrap_or(443);
            exchange(self.0.connect(host, port).await.map_err(unreached)?, request).await
        } else {
            let port = target.port_u16().unwrap_or(80);
            let bare = host.trim_start_matches('[').trim_end_matches(']');
            let connected = tokio::time::timeout(CONNECT, TcpStream::connect((bare, port))).await;
            let connected = connected.map_err(std::io::Error::from).flatten();
            exchange(connected.map_err(unreached)?, request).await
        }
    }
}

fn failed(kind: HttpErrorKind, what: &'static str) -> HttpError {
    HttpError::new(kind, std::io::Error::other(what))
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<HttpRequestBody>,
) -> Result<HttpResponse, HttpError> {
    let broken = |error: hyper::Error| HttpError::new(HttpErrorKind::Interrupted, error);
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
    // It ends with the answer's last byte, or when that is given up.
    tokio::spawn(async move { drop(connection.await) });
    let response = sender.send_request(request).await.map_err(broken)?;
    Ok(response.map(|body| HttpResponseBody::new(body.map_err(broken))))
}

#[tonic::async_trait]
impl HttpService for Http {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        match tokio::time::timeout(ANSWER, self.ask(request)).await {
            Ok(answer) => answer,
            Err(_) => Err(failed(HttpErrorKind::Timeout, "no answer in time")),
        }
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}
