//! The portal's ports: HTTP/1.1 over TLS, for browsers and reverse proxies.

use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures::StreamExt as _;
use futures::future::OptionFuture;
use holdfast_auth::oidc::TokenVerifier;
use holdfast_core::domain::limits;
use holdfast_core::tls::{Conn, Incoming, IncomingOptions, incoming};
use http::Request;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::transport::server::Connected as _;
use tower::{Layer as _, ServiceExt as _};

use super::{MAX_TOKEN_HEADER_BYTES, Server, TlsReloader};
use crate::config::PortalConfig;
use crate::error::ServeError;
use crate::grpc::{BearerAuthLayer, CallerLimits, ObserveLayer, RpcMetrics};
use crate::portal::{LocalApi, PasswordLogin, PortCounters, Portal, Provider, router};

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

/// The portal's ports with their counters: the internal port, then the self-service port.
pub(super) type PortalListeners = [(Option<TcpListener>, Arc<PortCounters>); 2];

impl Server {
    /// Serves the portal, if it is configured, until `drained` is set.
    pub(super) fn portal_server(
        &self,
        [all, own]: PortalListeners,
        renewal: &TlsReloader,
        (api, rpc): (Routes, RpcMetrics),
        (bearer, tokens): (BearerAuthLayer, Option<Arc<TokenVerifier>>),
        drained: watch::Receiver<bool>,
    ) -> Result<impl Future<Output = ()> + Send + use<>, ServeError> {
        let max_requests = self.config.limits.max_requests;
        let api = self.guard().with_caller_limits(CallerLimits::new(max_requests)).layer(api);
        let api = ObserveLayer::new(rpc, max_requests).layer(api);
        let mut served = Vec::new();
        if let (Some(config), Some(port)) = (&self.config.portal, renewal.portal_port()) {
            for ((listener, counters), self_service_only) in [(all, false), (own, true)] {
                let Some(listener) = listener else { continue };
                let kind = (self_service_only, Arc::clone(&counters));
                let portal = self.portal(config, kind, (&bearer, tokens.as_ref()), &api)?;
                let connections = incoming(listener, port.clone(), self.browser_options(&portal));
                let limits =
                    if self_service_only { HttpLimits::SELF_SERVICE } else { HttpLimits::INTERNAL };
                let pages = router(portal);
                served.push(serve_pages(connections, pages, limits, counters, drained.clone()));
            }
        }
        Ok(async move {
            futures::future::join_all(served).await;
        })
    }

    fn browser_options(&self, portal: &Portal) -> IncomingOptions {
        let limits = &self.config.limits;
        let mut max_per_address = limits.max_connections_per_address;
        if portal.self_service_only {
            max_per_address = max_per_address.min(MAX_SELF_SERVICE_CONNECTIONS_PER_ADDRESS);
        }
        let counters = Arc::clone(&portal.counters.connections);
        IncomingOptions {
            max_per_address,
            proxies: portal.proxies.clone(),
            paused_until: Some(portal.paused_until.subscribe()),
            ..self.incoming_options(limits.max_connections, counters)
        }
    }

    fn portal(
        &self,
        config: &PortalConfig,
        (self_service_only, counters): (bool, Arc<PortCounters>),
        (bearer, tokens): (&BearerAuthLayer, Option<&Arc<TokenVerifier>>),
        api: &LocalApi,
    ) -> Result<Portal, ServeError> {
        let provider = tokens.cloned().zip(config.login_client()?);
        let domains = self.config.account_claims().into_keys().collect();
        let directory = self.config.directory.as_ref().map(|directory| directory.client(domains));
        let own_url = config.self_service_url.as_ref().filter(|_| self_service_only);
        Ok(Portal {
            url: own_url.unwrap_or(&config.url).clone(),
            notice: config.notice.clone(),
            help_desk: config.help_desk.clone(),
            branding: config.theme()?,
            proxies: config.proxies.clone(),
            context: Arc::clone(&self.context),
            authorities: Arc::clone(&self.credentials.authorities),
            bearer: bearer.clone(),
            api: api.clone(),
            provider: provider.map(|(tokens, client)| Provider { tokens, client }),
            directory: directory.transpose()?.map(PasswordLogin::new),
            self_service_only,
            sealing: Arc::clone(&self.sealing),
            report_table: Arc::clone(&self.reports),
            watchdog_fired_at: parking_lot::Mutex::default(),
            paused_until: watch::Sender::new(Instant::now()),
            counters,
        })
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
    let mut open = JoinSet::new();
    loop {
        let conn = tokio::select! {
            Some(Ok(conn)) = connections.next() => conn,
            Some(_) = open.join_next() => continue,
            () = wait_for_drain(&mut drained) => break,
        };
        open.spawn(serve_connection(
            conn,
            pages.clone(),
            limits,
            Arc::clone(&counters),
            drained.clone(),
        ));
    }
    drop(connections);
    while open.join_next().await.is_some() {}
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
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.header_timeout)
        .max_header_size(MAX_TOKEN_HEADER_BYTES as usize)
        .max_buf_size(MAX_TOKEN_HEADER_BYTES as usize)
        .serve_connection(TokioIo::new(conn), service);
    let mut served = std::pin::pin!(served);
    let done = tokio::select! {
        done = &mut served => done,
        () = wait_for_drain(&mut drained) => {
            served.as_mut().graceful_shutdown();
            served.await
        }
        Some(()) = OptionFuture::from(limits.max_age.map(tokio::time::sleep)) => {
            counters.expired.fetch_add(1, Ordering::Relaxed);
            served.as_mut().graceful_shutdown();
            // A client that never reads its response would otherwise keep the connection.
            let Ok(done) = tokio::time::timeout(limits.grace_period, served).await else { return };
            done
        }
    };
    if let Err(error) = done {
        if error.is_parse_too_large() {
            counters.oversized_headers.fetch_add(1, Ordering::Relaxed);
        }
        tracing::debug!(%error, "a connection of the portal ended early");
    }
}
