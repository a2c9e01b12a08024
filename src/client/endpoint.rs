//! The connection to one server: TCP, TLS 1.3 and HTTP/2. It is established on first use and again
//! after a failure.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{FieldError, Timestamp};
use holdfast_core::proxy::ProxySettings;
use hyper_util::rt::TokioIo;
use rustls::CertificateError;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::Status;
use tonic::transport::{Channel, Uri};

use super::address::Address;
use super::evidence::format_time;
use super::non_vectored::NonVectoredStream;
use super::tunnel::ProxyRoute;

/// Timeout for the TCP connect and the TLS handshake together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between HTTP/2 pings while calls are open.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Time to wait for a ping acknowledgement before the connection is considered dead.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// A server's address and TLS configuration.
pub(super) struct Endpoint {
    address: Address,
    uri: Uri,
    name: ServerName<'static>,
    tls: Arc<rustls::ClientConfig>,
    /// The route through a proxy; `None` for a direct connection.
    route: Option<ProxyRoute>,
}

/// A failure to establish the TCP, TLS or HTTP/2 connection to a server.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    #[error("connecting failed: {0}")]
    Tcp(#[source] std::io::Error),
    #[error("{0}")]
    Proxy(String),
    #[error("{0}")]
    Untrusted(String),
    #[error("the TLS handshake failed: {0}")]
    Tls(#[source] std::io::Error),
    #[error("no connection within {0:?}")]
    Timeout(Duration),
    #[error("the server doesn't speak HTTP/2")]
    Protocol,
}

/// A connection or certificate failure detected by the client, as opposed to a gRPC status returned
/// by a server.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LocalFailure {
    /// The connection could not be established, or it broke. Another server or a later attempt may
    /// succeed.
    Transport { what: String, sent: bool },
    /// The server's certificate is not trusted. Retrying does not help.
    Untrusted(String),
    /// The server rejected the client's certificate. Retrying does not help.
    IdentityRefused(String),
}

impl Endpoint {
    /// Creates the endpoint for a server address, without connecting.
    pub(super) fn new(
        address: Address,
        tls: Arc<rustls::ClientConfig>,
    ) -> Result<Self, FieldError> {
        let bad = |what: String| FieldError::new("addr", what);
        let name = ServerName::try_from(address.host().to_owned())
            .map_err(|_| bad(format!("{address} has no valid host name")))?;
        let uri = Uri::try_from(format!("http://{address}"))
            .map_err(|_| bad(format!("{address} is not an address")))?;
        Ok(Self { address, uri, name, tls, route: None })
    }

    /// Makes the endpoint connect through `proxy`, unless its settings exempt this server.
    pub(super) fn through(self, proxy: Option<&ProxySettings>) -> Result<Self, FieldError> {
        let route = proxy.map(|proxy| ProxyRoute::new(proxy, &self.address)).transpose()?;
        Ok(Self { route: route.flatten(), ..self })
    }

    pub(super) const fn address(&self) -> &Address {
        &self.address
    }

    /// Creates a gRPC channel to the server that connects on its first call. Clones share the
    /// connection, which closes once the last clone is dropped and all calls have ended.
    pub(super) fn channel(&self) -> Channel {
        let connector = TlsConnector::from(Arc::clone(&self.tls));
        let (name, target) = (self.name.clone(), self.address.clone());
        let route = self.route.clone();
        let connect = tower::service_fn(move |_: Uri| {
            let (connector, name, target) = (connector.clone(), name.clone(), target.clone());
            let connecting = connect(connector, name, target, route.clone());
            async move { connecting.await.map(NonVectoredStream).map(TokioIo::new) }
        });
        tonic::transport::Endpoint::from(self.uri.clone())
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .initial_connection_window_size(4 * 1024 * 1024)
            .initial_stream_window_size(1024 * 1024)
            .connect_with_connector_lazy(connect)
    }
}

async fn connect(
    connector: TlsConnector,
    name: ServerName<'static>,
    target: Address,
    route: Option<ProxyRoute>,
) -> Result<tokio_rustls::client::TlsStream<TcpStream>, ConnectError> {
    let dial = async {
        let tcp = match &route {
            Some(route) => route.connect().await.map_err(ConnectError::Proxy)?,
            None => {
                let tcp = TcpStream::connect((target.host(), target.port())).await;
                tcp.map_err(ConnectError::Tcp)?
            }
        };
        tcp.set_nodelay(true).map_err(ConnectError::Tcp)?;
        let tls = connector.connect(name, tcp).await.map_err(handshake_error)?;
        if tls.get_ref().1.alpn_protocol() == Some(b"h2") {
            Ok(tls)
        } else {
            Err(ConnectError::Protocol)
        }
    };
    match tokio::time::timeout(CONNECT_TIMEOUT, dial).await {
        Ok(result) => result,
        Err(_) => Err(route.as_ref().map_or(ConnectError::Timeout(CONNECT_TIMEOUT), |route| {
            let proxy = route.proxy();
            ConnectError::Proxy(format!(
                "no connection through the proxy {proxy} within {CONNECT_TIMEOUT:?}"
            ))
        })),
    }
}

fn handshake_error(error: std::io::Error) -> ConnectError {
    let rustls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match rustls {
        Some(rustls::Error::InvalidCertificate(why)) => {
            ConnectError::Untrusted(describe_certificate_error(why))
        }
        Some(rustls::Error::NoCertificatesPresented) => {
            ConnectError::Untrusted("it presented no certificate".to_owned())
        }
        Some(_) | None => ConnectError::Tls(error),
    }
}

/// Describes what is wrong with a server's certificate and what to check.
fn describe_certificate_error(why: &CertificateError) -> String {
    let by_clock = |is: &str| {
        let now = format_time(SystemClock.now());
        format!(
            "its certificate {is} by this machine's clock, which says {now}: correct the clock if it is wrong"
        )
    };
    match why {
        CertificateError::ExpiredContext { time, not_after } => {
            let [now, end] = [time, not_after].map(|time| time.as_secs().saturating_mul(1000));
            let [now, end] = [now, end].map(|ms| format_time(Timestamp::from_millis(ms)));
            format!(
                "its certificate has expired: it was valid until {end}, and this machine's clock shows {now}. If that time is right, the server's certificate has to be renewed"
            )
        }
        CertificateError::Expired => by_clock("has expired"),
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            by_clock("is not valid yet")
        }
        other => {
            format!(
                "its certificate is not valid: {other}; check the pinned node CA and the address"
            )
        }
    }
}

/// Returns the connection failure behind a status, or `None` if a server sent the status. A status
/// sent by a server has no source.
pub(super) fn local_failure(status: &Status) -> Option<LocalFailure> {
    let mut cause: Option<&(dyn Error + 'static)> = Some(Error::source(status)?);
    let mut connecting = false;
    let mut texts: Vec<String> = Vec::new();
    while let Some(error) = cause {
        if let Some(failure) = error.downcast_ref::<ConnectError>() {
            connecting = true;
            if let ConnectError::Untrusted(what) = failure {
                return Some(LocalFailure::Untrusted(what.clone()));
            }
        }
        let text = error.to_string();
        if let Some(alert) = text.split("received fatal alert: ").nth(1)
            && is_identity_alert(alert)
        {
            return Some(LocalFailure::IdentityRefused(describe_alert(alert)));
        }
        texts.push(text);
        cause = error.source();
    }
    // The innermost error is the most specific. The outer ones are "transport error" and similar.
    let what = texts.pop().unwrap_or_else(|| status.message().to_owned());
    Some(LocalFailure::Transport { what, sent: !connecting })
}

/// Returns true for the TLS 1.3 alerts with which a server rejects the client's certificate. After
/// the client's half of the handshake, alerts arrive only as text, because HTTP/2 keeps no typed
/// cause.
fn is_identity_alert(alert: &str) -> bool {
    [
        "BadCertificate",
        "UnsupportedCertificate",
        "CertificateRevoked",
        "CertificateExpired",
        "CertificateUnknown",
        "CertificateRequired",
        "UnknownCA",
        "AccessDenied",
        "DecryptError",
    ]
    .iter()
    .any(|name| alert.starts_with(name))
}

/// Describes the TLS alert with which a server rejected the client's certificate. TLS uses the same
/// alert for an expired certificate and for one that is not yet valid.
fn describe_alert(alert: &str) -> String {
    if alert.starts_with("CertificateExpired") {
        format!(
            "{alert}: by the server's clock the certificate has expired or is not valid yet. If `holdfast cert show` reports that it is valid \
             today, that server's clock is wrong"
        )
    } else {
        alert.to_owned()
    }
}

#[cfg(test)]
mod tests;
