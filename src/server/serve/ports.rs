//! The peer port and the client port: their services, connection limits and middleware.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use holdfast_core::domain::limits;
use holdfast_core::net::{host_and_port, host_of};
use holdfast_core::tls::{AnonymousLimits, ConnectionCounters, IncomingOptions, incoming};
use prost_types::FileDescriptorSet;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::service::Routes;
use tonic::transport::server::Server as GrpcServer;
use tonic_health::server::HealthReporter;

use super::{KEEPALIVE_INTERVAL, MAX_TOKEN_HEADER_BYTES, Server, SharedApi, TlsReloader};
use crate::error::ServeError;
use crate::grpc::{
    CallGuardLayer, CallerLimits, EnrolmentLayer, LoginServices, ObserveLayer, OwnPortal, Services,
    routes as api_routes,
};
use crate::running::RunningServices;

/// Maximum number of connections to the peer port: a handful of nodes with a few each.
const MAX_PEER_CONNECTIONS: usize = 256;
/// Maximum number of peer connections from one address, so that an unknown client or a denied node
/// cannot use up the limit. A node has four connections, plus as many that are being replaced, and
/// several nodes may share an address.
const MAX_PEER_CONNECTIONS_PER_ADDRESS: usize = 64;
/// HTTP/2 flow control window of each call on the peer port. It is twice the default maximum of
/// Linux's TCP send buffer, so that only TCP limits the speed of a transfer.
const PEER_STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// HTTP/2 flow control window of each peer connection. It is twice a call's window, so that one
/// stalled call cannot use it up.
const PEER_CONNECTION_WINDOW_BYTES: u32 = 2 * PEER_STREAM_WINDOW_BYTES;
/// Maximum number of concurrent client port connections whose client has not authenticated.
/// `ANONYMOUS_CONNECTION_DIVISOR` also limits them to a fraction of all connections. This reserves
/// capacity for authenticated clients.
const MAX_ANONYMOUS_CONNECTIONS: usize = 256;
const ANONYMOUS_CONNECTION_DIVISOR: usize = 4;
/// Maximum number of anonymous connections from one address. Many devices may share an address.
const MAX_ANONYMOUS_CONNECTIONS_PER_ADDRESS: usize = 64;
/// Maximum age of a client port connection without a client certificate. It does not exceed the
/// maximum age of an access token.
const ANONYMOUS_CONNECTION_TTL: Duration = Duration::from_secs(15 * 60);

impl Server {
    pub(super) fn peer_server(
        &self,
        listener: TcpListener,
        peer: Routes,
        counters: Arc<ConnectionCounters>,
        renewal: &TlsReloader,
    ) -> impl Future<Output = ()> + Send + use<> {
        let options = IncomingOptions {
            max_per_address: MAX_PEER_CONNECTIONS_PER_ADDRESS,
            ..self.incoming_options(MAX_PEER_CONNECTIONS, counters)
        };

        let _consensus_runtime = self.node.runtime().enter();
        let connections = incoming(listener, renewal.peer_port(), options);
        let server = GrpcServer::builder()
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_INTERVAL))
            .max_concurrent_streams(Some(limits::MAX_CONNECTION_STREAMS))
            .initial_stream_window_size(Some(PEER_STREAM_WINDOW_BYTES))
            .initial_connection_window_size(Some(PEER_CONNECTION_WINDOW_BYTES))
            .layer(self.guard())
            .add_routes(peer);

        async move {
            if let Err(error) = server.serve_with_incoming(connections).await {
                tracing::error!(
                    %error,
                    event = "server.peer_port_stopped",
                    "the peer port stopped serving"
                );
            }
        }
    }

    pub(super) fn client_server(
        &self,
        listener: TcpListener,
        renewal: &TlsReloader,
        counters: Arc<ConnectionCounters>,
        api: SharedApi,
        mut drain: watch::Receiver<bool>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let SharedApi { routes, rpc, bearer } = api;
        let mut device_proxies = self.config.client_proxies.clone();
        device_proxies.retain(|proxy| !self.config.client_proxies_for_users.contains(proxy));
        let options = IncomingOptions {
            max_per_address: self.config.limits.max_connections_per_address,
            anonymous: self.anonymous_limits(),
            proxies: self.config.client_proxies.clone(),
            proxy_protocol: true,
            device_proxies,
            ..self.incoming_options(self.config.limits.max_connections, counters)
        };

        let enrolment = EnrolmentLayer::new(&self.context, Arc::clone(&self.sealing), rpc.clone());
        let connections = incoming(listener, renewal.client_port(), options);
        let server = GrpcServer::builder()
            .max_concurrent_streams(Some(limits::MAX_CONNECTION_STREAMS))
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_INTERVAL))
            .http2_max_header_list_size(Some(MAX_TOKEN_HEADER_BYTES))
            .layer(enrolment)
            .layer(ObserveLayer::new(rpc, self.config.limits.max_requests))
            .layer(bearer)
            .layer(
                self.guard().with_caller_limits(CallerLimits::new(self.config.limits.max_requests)),
            )
            .add_routes(routes);

        async move {
            let drained = async move {
                // The sender lives until the server has shut down. If it is gone, there is nothing
                // to wait for.
                drop(drain.wait_for(|drained| *drained).await);
            };

            let outcome = server.serve_with_incoming_shutdown(connections, drained).await;
            if let Err(error) = outcome {
                tracing::error!(
                    %error,
                    event = "server.client_port_stopped",
                    "the client port stopped serving"
                );
            }
        }
    }

    fn anonymous_limits(&self) -> AnonymousLimits {
        let part = (self.config.limits.max_connections / ANONYMOUS_CONNECTION_DIVISOR).max(1);
        AnonymousLimits {
            max_connections: part.min(MAX_ANONYMOUS_CONNECTIONS),
            max_per_address: MAX_ANONYMOUS_CONNECTIONS_PER_ADDRESS,
            max_age: Some(ANONYMOUS_CONNECTION_TTL),
        }
    }

    pub(super) fn guard(&self) -> CallGuardLayer {
        CallGuardLayer::new(Arc::clone(&self.context), Arc::clone(&self.credentials.authorities))
    }

    pub(super) fn incoming_options(
        &self,
        max_connections: usize,
        counters: Arc<ConnectionCounters>,
    ) -> IncomingOptions {
        IncomingOptions {
            handshake_timeout: Duration::from_millis(self.config.limits.handshake_ms),
            max_connections,
            counters,
            ..IncomingOptions::default()
        }
    }

    /// Returns what the API needs to know about this server's portal and its logins.
    pub(super) fn login_services(
        &self,
        portal: Option<&TcpListener>,
        renewal: &TlsReloader,
        running: &RunningServices,
    ) -> LoginServices {
        let address = portal.and_then(|listener| listener.local_addr().ok());
        let host = host_of(&self.config.client_address);
        let url = address.map(|address| format!("https://{}", host_and_port(host, address.port())));
        let portal = url
            .zip(renewal.portal_fingerprint())
            .map(|(url, fingerprint)| OwnPortal { url, fingerprint });
        LoginServices { portal, directory: running.directory.clone() }
    }

    /// Returns all services of the client port: the API, health checking and reflection.
    pub(super) fn api(
        &self,
        reporter: HealthReporter,
        descriptors: FileDescriptorSet,
        renewal: &Arc<TlsReloader>,
        logins: LoginServices,
        running: Arc<RunningServices>,
    ) -> Result<Routes, ServeError> {
        let services = Services {
            context: Arc::clone(&self.context),
            sealing: Arc::clone(&self.sealing),
            signer: renewal.signer(),
            renewals: renewal.renewals(),
            authorities: Arc::clone(&self.credentials.authorities),
            reports: Arc::clone(&self.reports),
            reserved_paths: crate::config::ReservedPaths::of(&self.config),
            public_addresses: self.config.public_addresses.clone(),
            logins,
            running,
            tester: Some(crate::connection_test::ConnectionTester::new(Arc::clone(renewal))),
        };

        let descriptors_error =
            |error: tonic_reflection::server::Error| ServeError::Descriptors(error.to_string());
        let reflection_builder = || {
            tonic_reflection::server::Builder::configure()
                .register_file_descriptor_set(descriptors.clone())
        };
        let health = tonic_health::server::HealthService::from_health_reporter(reporter);

        Ok(api_routes(services)
            .add_service(tonic_health::pb::health_server::HealthServer::new(health))
            .add_service(reflection_builder().build_v1().map_err(descriptors_error)?)
            .add_service(reflection_builder().build_v1alpha().map_err(descriptors_error)?))
    }
}
