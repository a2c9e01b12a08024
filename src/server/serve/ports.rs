//! The port of the other servers and that of clients: what each serves, to how many, and behind which checks.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use holdfast_core::domain::limits;
use holdfast_core::tls::{ConnectionCounters, IncomingOptions, incoming};
use prost_types::FileDescriptorSet;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::service::Routes;
use tonic::transport::server::Server as GrpcServer;
use tonic_health::server::HealthReporter;

use super::{KEEPALIVE, Renewal, Server, TOKEN_HEADER_BYTES};
use crate::error::ServeError;
use crate::grpc::{Bearer, Guard, Observe, RpcMetrics, Services, Shares, routes as api_routes};

/// Most connections of the peer port: a handful of nodes with a few each.
const PEER_CONNECTIONS: usize = 256;
/// Most of them from one address, so that a stranger or a denied node leaves places to the others. A member has four, and as many that are
/// being replaced; several may be behind one address.
const PEER_PER_ADDRESS: usize = 64;

impl Server {
    pub(super) fn peer_server(
        &self,
        (listener, peer): (TcpListener, Routes),
        counters: Arc<ConnectionCounters>,
        renewal: &Renewal,
    ) -> impl Future<Output = ()> + Send + use<> {
        let options = self.incoming_options(PEER_CONNECTIONS, counters);
        let options = IncomingOptions { max_per_address: PEER_PER_ADDRESS, ..options };
        let _with_the_consensus = self.node.runtime().enter();
        let connections = incoming(listener, renewal.peer_port(), options);
        let server = GrpcServer::builder()
            .http2_keepalive_interval(Some(KEEPALIVE))
            .http2_keepalive_timeout(Some(KEEPALIVE))
            .max_concurrent_streams(Some(limits::CONNECTION_STREAMS))
            .initial_stream_window_size(Some(4 * 1024 * 1024))
            .initial_connection_window_size(Some(16 * 1024 * 1024))
            .layer(self.guard())
            .add_routes(peer);
        async move {
            if let Err(error) = server.serve_with_incoming(connections).await {
                tracing::error!(%error, "the peer port stopped serving");
            }
        }
    }

    pub(super) fn client_server(
        &self,
        (listener, renewal): (TcpListener, &Renewal),
        counters: Arc<ConnectionCounters>,
        (rpc, bearer): (RpcMetrics, Bearer),
        api: Routes,
        mut drain: watch::Receiver<bool>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let options = self.incoming_options(self.config.limits.max_connections, counters);
        let max_per_address = self.config.limits.max_connections_per_address;
        let options = IncomingOptions { max_per_address, nameless: self.nameless(), ..options };
        let connections = incoming(listener, renewal.client_port(), options);
        let server = GrpcServer::builder()
            .max_concurrent_streams(Some(limits::CONNECTION_STREAMS))
            .http2_keepalive_interval(Some(KEEPALIVE))
            .http2_keepalive_timeout(Some(KEEPALIVE))
            .http2_max_header_list_size(Some(TOKEN_HEADER_BYTES))
            .layer(Observe::new(rpc, self.config.limits.max_requests))
            .layer(bearer)
            .layer(self.guard().with_shares(Shares::of(self.config.limits.max_requests)))
            .add_routes(api);
        async move {
            let drained = async move {
                // The sender lives until the server is closed; without it there is nothing to wait for.
                drop(drain.wait_for(|drained| *drained).await);
            };
            let served = server.serve_with_incoming_shutdown(connections, drained).await;
            if let Err(error) = served {
                tracing::error!(%error, "the client port stopped serving");
            }
        }
    }

    pub(super) fn guard(&self) -> Guard {
        Guard::new(Arc::clone(&self.context), Arc::clone(&self.credentials.authorities))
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

    /// All services of the client port: the API, health and reflection.
    pub(super) fn api(
        &self,
        reporter: HealthReporter,
        descriptors: FileDescriptorSet,
        renewal: &Renewal,
    ) -> Result<Routes, ServeError> {
        let services = Services {
            context: Arc::clone(&self.context),
            sealing: Arc::clone(&self.sealing),
            signer: renewal.signer(),
            authorities: Arc::clone(&self.credentials.authorities),
            reports: Arc::clone(&self.reports),
        };
        let describe =
            |error: tonic_reflection::server::Error| ServeError::Descriptors(error.to_string());
        let reflection = || {
            tonic_reflection::server::Builder::configure()
                .register_file_descriptor_set(descriptors.clone())
        };
        let health = tonic_health::server::HealthService::from_health_reporter(reporter);
        Ok(api_routes(services)
            .add_service(tonic_health::pb::health_server::HealthServer::new(health))
            .add_service(reflection().build_v1().map_err(describe)?)
            .add_service(reflection().build_v1alpha().map_err(describe)?))
    }
}
