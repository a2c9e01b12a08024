//! An HTTPS client for third-party servers. It limits time and response size, follows no redirects,
//! and trusts only the CAs of one file.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use holdfast_core::crypto::read_pem_certificates;
use holdfast_core::tls::{Connector, TlsError, provider_config};
use http::header::{ACCEPT, CONTENT_TYPE, HOST, HeaderValue};
use http::{Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::task::JoinSet;

const JSON: HeaderValue = HeaderValue::from_static("application/json");
const FORM: HeaderValue = HeaderValue::from_static("application/x-www-form-urlencoded");
const HTTPS_PORT: u16 = 443;

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The URL is not an acceptable `https://` URL.
    #[error("{0} is not an https:// URL")]
    Url(String),
    /// The connection failed, or the server's certificate is not trusted.
    #[error("no connection: {0}")]
    Connect(#[source] io::Error),
    /// The connection broke, or the response is not HTTP.
    #[error("no answer: {0}")]
    Http(String),
    /// The response status is not 200.
    #[error("the answer is {0}")]
    Status(StatusCode),
    /// The response body exceeds the size limit.
    #[error("the answer has more than {0} bytes")]
    TooLarge(usize),
    /// The request timed out.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
}

/// An HTTPS client for one or more servers whose certificates come from the same CAs.
#[derive(Clone)]
pub struct Fetcher {
    connector: Connector,
    timeout: Duration,
}

impl std::fmt::Debug for Fetcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Fetcher")
    }
}

impl Fetcher {
    /// Creates a client that trusts the CAs of a PEM file. `timeout` covers each whole request.
    ///
    /// # Errors
    /// Fails if the file is unreadable or contains no CA.
    pub fn new(ca_file: &Path, timeout: Duration) -> Result<Self, TlsError> {
        let roots = read_pem_certificates(ca_file)?;
        Ok(Self::with_connector(Connector::new(provider_config(&roots)?, timeout), timeout))
    }

    /// Creates a client that trusts the servers that `connector` trusts.
    pub const fn with_connector(connector: Connector, timeout: Duration) -> Self {
        Self { connector, timeout }
    }

    /// Returns true if `url` is an `https://` URL without user information.
    pub fn accepts_url(url: &str) -> bool {
        Target::parse(url).is_some()
    }

    /// Sends a GET request and returns a body of at most `max_bytes` bytes.
    ///
    /// # Errors
    /// Fails unless such a response arrives in time with status 200.
    pub async fn get(&self, url: &str, max_bytes: usize) -> Result<Bytes, FetchError> {
        let request = Request::builder().method(Method::GET).header(ACCEPT, JSON);
        match self.send(url, request, Bytes::new(), max_bytes).await? {
            (StatusCode::OK, body) => Ok(body),
            (status, _) => Err(FetchError::Status(status)),
        }
    }

    /// Posts a form. Returns the body for any status, because an error response carries the reason.
    ///
    /// # Errors
    /// Fails if no response arrives in time.
    pub async fn post(
        &self,
        url: &str,
        form: String,
        max_bytes: usize,
    ) -> Result<(StatusCode, Bytes), FetchError> {
        let request = Request::builder().method(Method::POST).header(ACCEPT, JSON);
        self.send(url, request.header(CONTENT_TYPE, FORM), form.into(), max_bytes).await
    }

    /// Sends a request. A redirect is returned like any other response.
    ///
    /// # Errors
    /// Fails if no response arrives in time.
    pub async fn send(
        &self,
        url: &str,
        request: http::request::Builder,
        body: Bytes,
        max_bytes: usize,
    ) -> Result<(StatusCode, Bytes), FetchError> {
        let target = Target::parse(url).ok_or_else(|| FetchError::Url(url.to_owned()))?;
        let request = request
            .uri(target.path)
            .header(HOST, target.authority)
            .body(Full::new(body))
            .map_err(|error| FetchError::Http(error.to_string()))?;
        let exchange = self.exchange(&target.host, target.port, request, max_bytes);
        match tokio::time::timeout(self.timeout, exchange).await {
            Ok(answer) => answer,
            Err(_) => Err(FetchError::Timeout(self.timeout)),
        }
    }

    async fn exchange(
        &self,
        host: &str,
        port: u16,
        request: Request<Full<Bytes>>,
        max_bytes: usize,
    ) -> Result<(StatusCode, Bytes), FetchError> {
        let http = |error: hyper::Error| FetchError::Http(error.to_string());
        let stream = self.connector.connect(host, port).await.map_err(FetchError::Connect)?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(http)?;
        // Dropping this set closes the connection, however the request ends.
        let mut driver = JoinSet::new();
        driver.spawn(async move { drop(connection.await) });
        let response = sender.send_request(request).await.map_err(http)?;
        let status = response.status();
        match Limited::new(response.into_body(), max_bytes).collect().await {
            Ok(body) => Ok((status, body.to_bytes())),
            Err(_) if status != StatusCode::OK => Err(FetchError::Status(status)),
            Err(error) if error.is::<LengthLimitError>() => Err(FetchError::TooLarge(max_bytes)),
            Err(error) => Err(FetchError::Http(error.to_string())),
        }
    }
}

/// The parts of a URL that a request needs.
struct Target {
    host: String,
    port: u16,
    authority: String,
    path: String,
}

impl Target {
    /// Parses a URL. Returns `None` if it is not an `https://` URL with a host, contains user
    /// information, or has an invalid port.
    fn parse(url: &str) -> Option<Self> {
        let uri: Uri = url.parse().ok()?;
        let authority = uri.authority()?;
        if uri.scheme_str() != Some("https") || authority.as_str().contains('@') {
            return None;
        }
        // An invalid port is parsed as part of neither the port nor the host.
        if authority.port().is_none() && authority.as_str() != authority.host() {
            return None;
        }
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        Some(Self {
            host: authority.host().to_owned(),
            port: authority.port_u16().unwrap_or(HTTPS_PORT),
            authority: authority.to_string(),
            path: path.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_https_urls_without_user_information_are_accepted() {
        let target = Target::parse("https://idp.example/keys?a=1").unwrap();
        assert_eq!((target.host.as_str(), target.port), ("idp.example", 443));
        assert_eq!(target.path, "/keys?a=1");
        assert_eq!(Target::parse("https://[::1]:8443").unwrap().port, 8443);
        let bad = ["http://idp.example/", "file:///etc/passwd", "/keys", "", "https://u@h/"];
        for bad in bad.into_iter().chain(["https://h:99999/", "https://[::1]:x/"]) {
            assert!(Target::parse(bad).is_none(), "{bad}");
        }
    }
}
