//! The enrolment port.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use holdfast_core::tls::{ConnectionCounters, IncomingOptions, incoming};
use tokio::net::TcpListener;
use tonic::transport::server::Server as GrpcServer;

use super::{KEEPALIVE_INTERVAL, MAX_HEADER_BYTES, Server, TlsReloader};
use crate::grpc::{ObserveLayer, RpcMetrics, enrolment_routes};

/// Maximum number of concurrent connections to the enrolment port, each limited to one call at a
/// time. The limit is low because a device enrols only once and the clients are unauthenticated.
const MAX_ENROLMENT_CONNECTIONS: usize = 256;
/// Maximum number of concurrent connections to the enrolment port from one address. Many devices
/// may share an address.
const MAX_ENROLMENT_CONNECTIONS_PER_ADDRESS: usize = 64;
/// Maximum age of a connection to the enrolment port, and also the grace period for its running
/// call, so that lingering unauthenticated clients cannot keep out new ones.
const ENROLMENT_CONNECTION_TTL: Duration = Duration::from_secs(30);

impl Server {
    /// Serves the enrolment port, which is open to devices without a certificate and therefore to
    /// any client.
    pub(super) fn enrolment_server(
        &self,
        listener: TcpListener,
        counters: Arc<ConnectionCounters>,
        renewal: &TlsReloader,
        rpc: RpcMetrics,
    ) -> impl Future<Output = ()> + Send + use<> {
        let limit = self.config.limits.max_connections.min(MAX_ENROLMENT_CONNECTIONS);
        let options = self.incoming_options(limit, counters);
        let options =
            IncomingOptions { max_per_address: MAX_ENROLMENT_CONNECTIONS_PER_ADDRESS, ..options };
        let connections = incoming(listener, renewal.enrolment_port(), options);
        let routes = enrolment_routes(
            Arc::clone(&self.context),
            Arc::clone(&self.sealing),
            Arc::clone(&self.credentials.authorities),
        );
        let server = GrpcServer::builder()
            .max_concurrent_streams(Some(1))
            .max_connection_age(ENROLMENT_CONNECTION_TTL)
            .max_connection_age_grace(ENROLMENT_CONNECTION_TTL)
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_INTERVAL))
            .http2_max_header_list_size(Some(MAX_HEADER_BYTES))
            .layer(ObserveLayer::new(rpc, limit))
            .add_routes(routes);
        async move {
            if let Err(error) = server.serve_with_incoming(connections).await {
                tracing::error!(%error, event = "server.enrolment_port_stopped", "the enrolment port stopped serving");
            }
        }
    }
}
