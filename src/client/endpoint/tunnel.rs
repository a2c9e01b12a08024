//! Connections through an HTTP proxy, with the method CONNECT. TLS stays end to end.

use std::io;

use futures::FutureExt as _;
use holdfast_core::causes::with_causes;
use holdfast_core::domain::FieldError;
use holdfast_core::net::{self, ConnectError, Progress, Step};
use holdfast_core::proxy::ProxySettings;
use http::Uri;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower::ServiceExt as _;

use crate::address::Address;

/// The port of a proxy whose URL has none.
const HTTP_PORT: u16 = 80;

/// The route to one server through a proxy.
#[derive(Clone)]
pub(crate) struct ProxyRoute {
    proxy: Intercept,
    server: Uri,
}

impl ProxyRoute {
    /// Returns the route to `server`, or `None` if the settings exempt it from the proxy.
    ///
    /// # Errors
    /// Fails if the proxy's URL is invalid. The error does not quote the URL, which may contain a
    /// password.
    pub(crate) fn new(
        settings: &ProxySettings,
        server: &Address,
    ) -> Result<Option<Self>, FieldError> {
        let uri = Uri::try_from(format!("https://{server}"))
            .map_err(|_| FieldError::new("addr", format!("{server} is not an address")))?;

        // The matcher silently ignores a URL that it cannot parse. Treat that as an error, because
        // the client would otherwise bypass the proxy.
        let proxy = Matcher::builder()
            .https(settings.url.clone())
            .build_lossy()
            .intercept(&uri)
            .filter(|intercept| intercept.uri().scheme_str() == Some("http"))
            .ok_or_else(|| {
                FieldError::new(
                    "HTTPS_PROXY",
                    "must be a URL such as http://proxy.example.org:3128",
                )
            })?;

        if settings.proxy_for(&uri).is_none() {
            return Ok(None);
        }
        Ok(Some(Self { proxy, server: uri }))
    }

    /// Returns the proxy's host and port, without credentials.
    pub(crate) fn proxy(&self) -> &str {
        self.proxy.uri().authority().map_or("", |authority| authority.as_str())
    }

    /// Opens a tunnel to the server.
    pub(crate) async fn connect(&self, progress: &Progress) -> Result<TcpStream, ConnectError> {
        let proxy = self.proxy.uri();
        let host = proxy.host().unwrap_or_default();
        let port = proxy.port_u16().unwrap_or(HTTP_PORT);

        net::connect_with(host, port, progress, |tcp| {
            progress.run(Step::ProxyTunnel, self.request_tunnel(tcp))
        })
        .await
    }

    async fn request_tunnel(&self, tcp: TcpStream) -> io::Result<TcpStream> {
        // `Tunnel` expects a connector. Give it one that hands out the existing TCP connection
        // once.
        let mut connection = Some(TokioIo::new(tcp));
        let once = tower::service_fn(move |_: Uri| {
            std::future::ready(
                connection.take().ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)),
            )
        });

        let mut tunnel = Tunnel::new(self.proxy.uri().clone(), once);
        if let Some(credentials) = self.proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }

        tunnel.oneshot(self.server.clone()).boxed().await.map(TokioIo::into_inner).map_err(
            |error| {
                let cause = with_causes(&error);
                io::Error::other(format!(
                    "{cause}; check HTTPS_PROXY, NO_PROXY and the proxy's log"
                ))
            },
        )
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    fn route(url: &str, no_proxy: &str, server: &str) -> Result<Option<ProxyRoute>, FieldError> {
        let settings = ProxySettings { url: url.to_owned(), no_proxy: no_proxy.to_owned() };
        ProxyRoute::new(&settings, &server.parse().unwrap())
    }

    #[test]
    fn loopback_and_listed_servers_are_reached_directly() {
        for (no_proxy, server, proxied) in [
            ("", "keys.example.org:443", true),
            ("", "127.0.0.1:7401", false),
            ("", "[::1]:7401", false),
            ("a.test, example.org", "keys.example.org:443", false),
            ("ample.org", "keys.example.org:443", true),
            ("10.0.0.0/8", "10.1.2.3:7401", false),
            ("*", "10.1.2.3:7401", false),
        ] {
            let proxy_route = route("proxy:3128", no_proxy, server).unwrap();
            assert_eq!(proxy_route.is_some(), proxied, "{no_proxy} {server}");
        }
    }

    #[test]
    fn invalid_proxy_is_an_error_that_hides_the_password() {
        for url in ["http://a:secret@b c", "socks5://a:secret@proxy:1080", "https://proxy"] {
            let error = route(url, "", "keys.example.org:443").err().unwrap();
            assert!(error.field == "HTTPS_PROXY" && !error.to_string().contains("secret"));
        }
    }

    #[tokio::test]
    async fn tunnel_fails_at_its_timeout_if_the_proxy_hangs_or_never_ends_its_response() {
        for (start, repeated) in [("", ""), ("HTTP/1.1 200 OK\r\nX: ", "x")] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = listener.local_addr().unwrap().to_string();
            let route = route(&url, "", "keys.example.org:7401").unwrap().unwrap();
            let proxy = tokio::spawn(async move {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                while stream.read_line(&mut String::new()).await.unwrap() > 2 {}
                // The clock skips the waits only after the connection has been established.
                tokio::time::pause();
                let mut next = start;
                while stream.write_all(next.as_bytes()).await.is_ok() {
                    next = repeated;
                    tokio::time::sleep(Step::ProxyTunnel.timeout() / 10).await;
                }
            });

            let error = route.connect(&Progress::default()).await.unwrap_err();
            assert_eq!((error.step(), error.kind()), (Step::ProxyTunnel, io::ErrorKind::TimedOut));

            proxy.abort();
            tokio::time::resume();
        }
    }

    #[tokio::test]
    async fn tunnel_names_the_server_and_sends_the_credentials() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let url = format!("http://alice:p%40ss@{address}");
        let route = route(&url, "", "keys.example.org:7401").unwrap().unwrap();

        for status in [200, 407] {
            let proxy = async {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let mut request = String::new();
                while stream.read_line(&mut request).await.unwrap() > 2 {}
                stream.write_all(format!("HTTP/1.1 {status} X\r\n\r\n").as_bytes()).await.unwrap();
                request
            };

            let progress = Progress::default();
            let (request, opened) = tokio::join!(proxy, route.connect(&progress));

            assert!(request.starts_with("CONNECT keys.example.org:7401 "), "{request}");
            assert!(request.contains("Basic YWxpY2U6cEBzcw=="), "{request}");
            assert_eq!(opened.is_ok(), status == 200);
            assert_eq!(route.proxy(), address);
            assert!(opened.err().is_none_or(|error| {
                error.step() == Step::ProxyTunnel && !error.to_string().contains("alice")
            }));
        }
    }
}
