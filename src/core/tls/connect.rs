//! A connector for tonic's `Endpoint` that completes TCP and TLS within one timeout.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tower::Service;

/// A factory that returns the TLS configuration for each connection.
type ConfigFactory = Arc<dyn Fn() -> io::Result<Arc<ClientConfig>> + Send + Sync>;

/// A connector that dials the `host:port` of a URI over TLS. The URI's scheme must be `http`: with
/// `https`, tonic insists on its own TLS.
#[derive(Clone)]
pub struct Connector {
    config: ConfigFactory,
    timeout: Duration,
}

impl Connector {
    /// Creates a connector with a fixed configuration. `timeout` covers the TCP connect and the
    /// handshake together.
    pub fn new(config: Arc<ClientConfig>, timeout: Duration) -> Self {
        Self::with_config_factory(move || Ok(Arc::clone(&config)), timeout)
    }

    /// Creates a connector that calls `config` for the current configuration on each connection.
    pub fn with_config_factory(
        config: impl Fn() -> io::Result<Arc<ClientConfig>> + Send + Sync + 'static,
        timeout: Duration,
    ) -> Self {
        Self { config: Arc::new(config), timeout }
    }

    /// Opens a TLS connection to a host (a DNS name or an IP address; IPv6 with or without
    /// brackets).
    pub async fn connect(&self, host: &str, port: u16) -> io::Result<TlsStream<TcpStream>> {
        let address = |kind, what: String| io::Error::new(kind, format!("{host}:{port}: {what}"));
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(bare.to_owned())
            .map_err(|error| address(io::ErrorKind::InvalidInput, error.to_string()))?;
        let dial = async {
            let stream = TcpStream::connect((bare, port)).await?;
            stream.set_nodelay(true)?;
            TlsConnector::from((self.config)()?).connect(name, stream).await
        };
        match tokio::time::timeout(self.timeout, dial).await {
            Ok(done) => done.map_err(|error| address(error.kind(), describe_connect_error(&error))),
            Err(_) => Err(address(io::ErrorKind::TimedOut, "no connection in time".to_owned())),
        }
    }
}

/// Describes a connection error. rustls would show a custom verifier's reason in `Debug` format.
pub fn describe_connect_error(error: &io::Error) -> String {
    // The HTTP client wraps the I/O error of the handshake in another I/O error.
    if let Some(inner) = error.get_ref().and_then(|inner| inner.downcast_ref::<io::Error>()) {
        return describe_connect_error(inner);
    }
    let rustls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match rustls {
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::Other(why))) => {
            format!("the certificate there is refused: {}", why.0)
        }
        Some(rustls::Error::InvalidCertificate(
            rustls::CertificateError::Expired | rustls::CertificateError::ExpiredContext { .. },
        )) => "the certificate there has expired".to_owned(),
        // `BadSignature` means a CA with the same name but another key.
        Some(rustls::Error::InvalidCertificate(
            rustls::CertificateError::UnknownIssuer | rustls::CertificateError::BadSignature,
        )) => "the certificate there is by none of the CAs that are trusted for it".to_owned(),
        _ => error.to_string(),
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let (Some(host), Some(port)) = (uri.host(), uri.port_u16()) else {
                let what = format!("{uri}: must be http://host:port");
                return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
            };
            this.connect(host, port).await.map(TokioIo::new)
        })
    }
}
