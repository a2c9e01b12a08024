//! The portal's ports: HTTP/1.1 over TLS, for browsers and reverse proxies.

mod backend;

use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures::StreamExt as _;
use futures::future::OptionFuture;
use holdfast_core::domain::limits;
use holdfast_core::tls::{Conn, Incoming, IncomingOptions, incoming};
use holdfast_portal::{Backend, PasswordLogin, PortCounters, Portal, Provider, router};
use http::Request;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::transport::server::Connected as _;
use tower::{Layer as _, ServiceExt as _};

use super::{MAX_TOKEN_HEADER_BYTES, Server, SharedApi, TlsReloader};
use crate::config::PortalConfig;
use crate::grpc::{CallerLimits, ObserveLayer};
use crate::running::RunningServices;
use backend::LocalBackend;

/// Maximum number of connections from one address at the self-service port. A browser opens six.
const MAX_SELF_SERVICE_CONNECTIONS_PER_ADDRESS: usize = 32;

/// Time limits of the HTTP connections to one of the portal's ports.
#[derive(Debug, Clone, Copy)]
pub struct HttpLimits {
    /// How long a request header may take to arrive. This also limits idle connections.
    pub header_timeout: Duration,
    /// Age from which a connection accepts no further request; `None` for no limit.
    pub max_age: Option<Duration>,
    /// How long a connection that has reached `max_age` may take to finish its last request.
    pub grace_period: Duration,
}

impl HttpLimits {
    /// The connection time limits of the portal's internal port. There is no maximum age, because
    /// the download of a report may take long.
    pub const INTERNAL: Self = Self {
        header_timeout: Duration::from_secs(30),
        max_age: None,
        grace_period: limits::REQUEST_BODY_TIMEOUT,
    };
    /// The connection time limits of the portal's Internet-facing self-service port.
    const SELF_SERVICE: Self = Self {
        header_timeout: Duration::from_secs(10),
        max_age: Some(Duration::from_secs(60)),
        ..Self::INTERNAL
    };
}

/// The portal's two ports, before they are served.
pub(super) struct PortalListeners {
    pub(super) internal: PortalListener,
    pub(super) self_service: PortalListener,
}

/// One of the portal's ports, with its counters.
pub(super) struct PortalListener {
    /// The listening socket; `None` if the port is disabled.
    pub(super) socket: Option<TcpListener>,
    pub(super) counters: Arc<PortCounters>,
}

/// The ways to log in to the portal other than with a certificate.
#[derive(Default)]
pub(super) struct PortalLogins {
    pub(super) provider: Option<Provider>,
    pub(super) directory: Option<Arc<PasswordLogin>>,
}

/// The part of a portal port that outlasts changes of the settings.
struct PortalPort {
    self_service_only: bool,
    counters: Arc<PortCounters>,
    paused_until: watch::Sender<Instant>,
    pages: watch::Sender<Router>,
}

/// The pages of the portal's ports, which are replaced when the settings change.
pub(super) struct PortalPages {
    ports: Vec<PortalPort>,
    backend: Arc<dyn Backend>,
}

impl PortalPages {
    /// Serves all later requests, also those on open connections, with these settings.
    pub(super) fn publish(&self, server: &Server, config: &PortalConfig, logins: &PortalLogins) {
        for port in &self.ports {
            let url = if port.self_service_only
                && let Some(own_url) = &config.self_service_url
            {
                own_url.clone()
            } else {
                config.url.clone().unwrap_or_default()
            };
            let pages = router(Portal {
                url,
                notice: config.notice.clone(),
                help_desk: config.help_desk.clone(),
                branding: config.branding.clone(),
                proxies: server.portal_proxies(),
                backend: Arc::clone(&self.backend),
                authorities: Arc::clone(&server.credentials.authorities),
                provider: logins.provider.clone(),
                directory: logins.directory.clone(),
                self_service_only: port.self_service_only,
                watchdog_fired_at: parking_lot::Mutex::default(),
                paused_until: port.paused_until.clone(),
                counters: Arc::clone(&port.counters),
            });
            drop(port.pages.send_replace(pages));
        }
    }
}

impl Server {
    /// Returns the portal's pages, and the future that serves its ports until `drained` is set.
    /// Publish the pages before the future is polled.
    pub(super) fn portal_server(
        &self,
        listeners: PortalListeners,
        renewal: &TlsReloader,
        shared_api: SharedApi,
        running: &RunningServices,
        drained: watch::Receiver<bool>,
    ) -> (PortalPages, impl Future<Output = ()> + Send + use<>) {
        let SharedApi { routes, rpc, bearer } = shared_api;
        let max_requests = self.config.limits.max_requests;
        let api = self.guard().with_caller_limits(CallerLimits::new(max_requests)).layer(routes);
        let api = ObserveLayer::new(rpc, max_requests).layer(api);

        let mut ports = Vec::new();
        let mut servers = Vec::new();
        for (listener, self_service_only) in
            [(listeners.internal, false), (listeners.self_service, true)]
        {
            let PortalListener { socket, counters } = listener;
            let Some((socket, tls)) = socket.zip(renewal.portal_port()) else { continue };
            let port = PortalPort {
                self_service_only,
                counters: Arc::clone(&counters),
                paused_until: watch::Sender::new(Instant::now()),
                pages: watch::Sender::default(),
            };

            let connections = incoming(socket, tls, self.browser_options(&port));
            let limits =
                if self_service_only { HttpLimits::SELF_SERVICE } else { HttpLimits::INTERNAL };
            let current = port.pages.subscribe();
            let pages =
                Router::new().fallback_service(tower::service_fn(move |request: Request<Body>| {
                    current.borrow().clone().oneshot(request)
                }));

            servers.push(serve_pages(connections, pages, limits, counters, drained.clone()));
            ports.push(port);
        }

        let serve_all = async move {
            futures::future::join_all(servers).await;
        };
        let backend = LocalBackend::new(self, api, bearer, running.directory.subscribe());
        (PortalPages { ports, backend: Arc::new(backend) }, serve_all)
    }

    fn portal_proxies(&self) -> Vec<std::net::IpAddr> {
        self.config.portal.as_ref().map(|portal| portal.proxies.clone()).unwrap_or_default()
    }

    fn browser_options(&self, port: &PortalPort) -> IncomingOptions {
        let limits = &self.config.limits;
        let mut max_per_address = limits.max_connections_per_address;
        if port.self_service_only {
            max_per_address = max_per_address.min(MAX_SELF_SERVICE_CONNECTIONS_PER_ADDRESS);
        }

        let counters = Arc::clone(&port.counters.connections);
        IncomingOptions {
            max_per_address,
            proxies: self.portal_proxies(),
            paused_until: Some(port.paused_until.subscribe()),
            ..self.incoming_options(limits.max_connections, counters)
        }
    }
}

/// Serves the portal's router `pages` over HTTP/1.1 on incoming connections until `drained` is set,
/// and then finishes the requests in progress.
pub async fn serve_pages(
    mut connections: Incoming,
    pages: Router,
    limits: HttpLimits,
    counters: Arc<PortCounters>,
    mut drained: watch::Receiver<bool>,
) {
    let mut connection_tasks = JoinSet::new();
    loop {
        let conn = tokio::select! {
            Some(Ok(conn)) = connections.next() => conn,
            Some(_) = connection_tasks.join_next() => continue,
            () = wait_for_drain(&mut drained) => break,
        };
        connection_tasks.spawn(serve_connection(
            conn,
            pages.clone(),
            limits,
            Arc::clone(&counters),
            drained.clone(),
        ));
    }

    drop(connections);
    while connection_tasks.join_next().await.is_some() {}
}

/// Waits until `drained` is set or its sender is dropped.
async fn wait_for_drain(drained: &mut watch::Receiver<bool>) {
    drop(drained.wait_for(|drained| *drained).await);
}

/// Serves the HTTP requests of one portal connection until it closes, reaches its maximum age, or
/// the server shuts down. A request that began before the shutdown is still answered.
async fn serve_connection(
    conn: Conn,
    pages: Router,
    limits: HttpLimits,
    counters: Arc<PortCounters>,
    mut drained: watch::Receiver<bool>,
) {
    let peer = conn.connect_info();
    let service = service_fn(move |request: Request<hyper::body::Incoming>| {
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(peer.clone());
        let answer = pages.clone().oneshot(request);
        async move { Ok::<_, Infallible>(answer.await.unwrap_or_else(|never| match never {})) }
    });

    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.header_timeout)
        .max_header_size(MAX_TOKEN_HEADER_BYTES as usize)
        .max_buf_size(MAX_TOKEN_HEADER_BYTES as usize)
        .serve_connection(TokioIo::new(conn), service);
    let mut connection = std::pin::pin!(connection);

    let result = tokio::select! {
        result = &mut connection => result,
        () = wait_for_drain(&mut drained) => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
        Some(()) = OptionFuture::from(limits.max_age.map(tokio::time::sleep)) => {
            counters.expired.fetch_add(1, Ordering::Relaxed);
            connection.as_mut().graceful_shutdown();
            // Limit the wait, because a client that never reads its response would keep the
            // connection open.
            let Ok(result) = tokio::time::timeout(limits.grace_period, connection).await else {
                return;
            };
            result
        }
    };

    if let Err(error) = result {
        if error.is_parse_too_large() {
            counters.oversized_headers.fetch_add(1, Ordering::Relaxed);
        }
        tracing::debug!(%error, "a connection of the portal ended early");
    }
}
