//! The transport between nodes: TLS over TCP, or a simulated network.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use holdfast_core::crypto::Authority;
use holdfast_core::domain::{Actor, ClusterId, NodeId};
use holdfast_core::net::{self, ConnectError};
use holdfast_core::tls::{self, TlsError};
use parking_lot::RwLock;
use tonic::transport::{Channel, Endpoint};

use crate::raft::api::{Identity, PeerTls, RaftError};

/// Creates connections to other nodes. An implementation must authenticate the remote end. The
/// remote node authenticates the caller by the connection's certificates.
pub trait Dial: Send + Sync + 'static {
    /// Returns a channel to a node. The channel connects on first use and reconnects after each
    /// failure. A call waits at most `within` for the connection.
    fn channel(
        &self,
        endpoint: &Endpoint,
        to: NodeId,
        within: Duration,
    ) -> Result<Channel, RaftError>;

    /// Replaces the certificate and CA used for new connections to other nodes.
    fn renew(&self, _authority: Authority, _certificate: tls::Identity) {}

    /// Waits until the host name in `host:port` is resolved. Resolving can take longer than the
    /// timeout of a call.
    fn resolve<'a>(&'a self, _address: &'a str) -> BoxFuture<'a, Result<(), ConnectError>> {
        std::future::ready(Ok(())).boxed()
    }

    /// Probes whether a process is listening at `host:port`.
    fn probe<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<()>>;
}

/// Dialler for TLS over TCP, which verifies that the remote end is the intended node.
pub(crate) struct TlsDial {
    cluster: ClusterId,
    credentials: Arc<RwLock<Credentials>>,
}

/// The CA that a node trusts, and the certificate that it presents.
struct Credentials {
    authority: Authority,
    certificate: tls::Identity,
}

impl TlsDial {
    pub(crate) fn new(identity: Identity, files: &PeerTls) -> Result<Self, TlsError> {
        let authority = Authority::from_pem_file("tls.node_ca", &files.node_ca)?;
        let certificate = tls::Identity::load(&files.cert, &files.key)?;
        certificate.check_name(identity.cluster, &Actor::Node(identity.id))?;

        let credentials = Arc::new(RwLock::new(Credentials { authority, certificate }));
        Ok(Self { cluster: identity.cluster, credentials })
    }
}

impl Dial for TlsDial {
    fn channel(
        &self,
        endpoint: &Endpoint,
        to: NodeId,
        within: Duration,
    ) -> Result<Channel, RaftError> {
        let credentials = Arc::clone(&self.credentials);
        let cluster = self.cluster;
        let build_config = move || {
            let credentials = credentials.read();
            let Credentials { authority, certificate } = &*credentials;
            tls::peer_client_config(authority, certificate, cluster, to).map_err(io::Error::other)
        };

        Ok(endpoint
            .connect_with_connector_lazy(tls::Connector::with_config_factory(build_config, within)))
    }

    fn renew(&self, authority: Authority, certificate: tls::Identity) {
        *self.credentials.write() = Credentials { authority, certificate };
    }

    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<(), ConnectError>> {
        Box::pin(async move {
            net::resolve(net::host_of(address)).await?;
            Ok(())
        })
    }

    fn probe<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let port = address
                .rsplit_once(':')
                .and_then(|(_, port)| port.parse().ok())
                .ok_or(io::ErrorKind::InvalidInput)?;
            net::connect(net::host_of(address), port).await?;
            Ok(())
        })
    }
}
