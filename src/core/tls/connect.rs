//! Outgoing TLS connections, and a connector for tonic's `Endpoint`.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tower::Service;

use crate::net::{self, BackgroundAttempt, ConnectError, Progress, Step};

/// The client's end of a TLS connection.
pub type ClientStream = tokio_rustls::client::TlsStream<TcpStream>;

/// A factory that returns the TLS configuration for each connection.
type ConfigFactory = Arc<dyn Fn() -> io::Result<Arc<ClientConfig>> + Send + Sync>;

/// Opens a TLS connection to a DNS name or an IP address, with or without brackets.
///
/// # Errors
/// Returns the step that has failed or exceeded its timeout.
pub async fn connect(
    config: &Arc<ClientConfig>,
    host: &str,
    port: u16,
) -> Result<ClientStream, ConnectError> {
    let progress = &Progress::default();
    net::connect_with(host, port, progress, |tcp| handshake(config, host, tcp, progress)).await
}

/// Performs the TLS handshake with `host` on an open connection.
///
/// # Errors
/// Fails if the handshake fails or exceeds its timeout.
pub async fn handshake(
    config: &Arc<ClientConfig>,
    host: &str,
    tcp: TcpStream,
    progress: &Progress,
) -> Result<ClientStream, ConnectError> {
    let name = ServerName::try_from(net::without_brackets(host).to_owned())
        .map_err(|error| ConnectError::new(Step::Tls, io::Error::other(error)))?;

    progress.run(Step::Tls, TlsConnector::from(Arc::clone(config)).connect(name, tcp)).await
}

/// A connector that dials the `host:port` of a URI over TLS. The URI's scheme must be `http`: with
/// `https`, tonic insists on its own TLS.
pub struct Connector {
    config: ConfigFactory,
    wait: Duration,
    attempt: Arc<BackgroundAttempt<ClientStream>>,
}

/// A clone does not share the pending connection attempt, because the clone may be used for another
/// endpoint.
impl Clone for Connector {
    fn clone(&self) -> Self {
        Self { config: Arc::clone(&self.config), wait: self.wait, attempt: Arc::default() }
    }
}

impl Connector {
    /// Creates a connector with a fixed configuration. A call waits at most `wait` for the
    /// connection. If the attempt takes longer, it continues in the background, and the endpoint's
    /// next call receives its result.
    pub fn new(config: Arc<ClientConfig>, wait: Duration) -> Self {
        Self::with_config_factory(move || Ok(Arc::clone(&config)), wait)
    }

    /// Creates a connector that calls `config` for the current configuration on each connection.
    pub fn with_config_factory(
        config: impl Fn() -> io::Result<Arc<ClientConfig>> + Send + Sync + 'static,
        wait: Duration,
    ) -> Self {
        Self { config: Arc::new(config), wait, attempt: Arc::default() }
    }

    /// Opens a single TLS connection, as an endpoint would.
    #[cfg(any(test, feature = "testing"))]
    pub async fn connect(&self, host: &str, port: u16) -> io::Result<ClientStream> {
        let uri = format!("http://{}", net::host_and_port(host, port))
            .parse::<Uri>()
            .map_err(io::Error::other)?;
        let connection = self.clone().call(uri).await?;
        Ok(connection.into_inner())
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<ClientStream>;
    type Error = ConnectError;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let config = Arc::clone(&self.config);
        let wait = self.wait;
        let attempt = Arc::clone(&self.attempt);

        Box::pin(async move {
            let connection = attempt
                .connection(wait, |progress| dial(Arc::clone(&config), uri.clone(), progress))
                .await;
            let address = uri.authority().map_or("", http::uri::Authority::as_str);
            connection.map(TokioIo::new).map_err(|error| error.context(address))
        })
    }
}

async fn dial(
    config: ConfigFactory,
    uri: Uri,
    progress: Progress,
) -> Result<ClientStream, ConnectError> {
    let (Some(host), Some(port)) = (uri.host(), uri.port_u16()) else {
        let cause = io::Error::new(io::ErrorKind::InvalidInput, "the address must be host:port");
        return Err(ConnectError::new(Step::NameResolution, cause));
    };

    let config = config().map_err(|cause| ConnectError::new(Step::Tls, cause))?;
    let stream =
        net::reconnect(host, port, &progress, |tcp| handshake(&config, host, tcp, &progress))
            .await?;

    #[cfg(target_os = "linux")]
    limit_unsent_bytes(stream.get_ref().0);
    Ok(stream)
}

/// Limits the data that waits in the socket, without limiting the data in flight.
///
/// Linux grows a send buffer to 4 MiB, and does not shrink it when the link slows down. An HTTP/2
/// keepalive ping would queue behind that much data and time out, which would abort a transfer that
/// is still making progress.
#[cfg(target_os = "linux")]
fn limit_unsent_bytes(tcp: &TcpStream) {
    const MAX_UNSENT_BYTES: u32 = 128 * 1024;

    // A failure is only logged: a sandbox may not support the option, and only slow links need it.
    if let Err(error) = socket2::SockRef::from(tcp).set_tcp_notsent_lowat(MAX_UNSENT_BYTES) {
        tracing::debug!(%error, "failed to set TCP_NOTSENT_LOWAT");
    }
}
