//! tonic over turmoil's network. A caller is identified by its source address and is given the
//! certificate that it would have presented in a handshake. All certificate checks above that layer
//! are the production code.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream};
use holdfast_core::domain::NodeId;
use holdfast_core::tls::PeerCertificates;
use holdfast_replication::raft::{Dial, RaftError};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Uri};
use turmoil::net::{TcpListener, TcpStream};

use super::credentials::Credentials;

/// The one-way delays that stand for a distance, and not for a local network or a held message.
const DISTANT_DELAYS: std::ops::Range<Duration> =
    Duration::from_millis(20)..Duration::from_millis(200);

/// An incoming connection to a simulated server.
pub(crate) struct Conn {
    stream: TcpStream,
    peer: PeerCertificates,
}

impl Connected for Conn {
    type ConnectInfo = PeerCertificates;

    fn connect_info(&self) -> PeerCertificates {
        self.peer.clone()
    }
}

impl AsyncRead for Conn {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Conn {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

/// Returns the stream of incoming connections on a port.
pub(crate) async fn incoming(
    port: u16,
    credentials: Arc<Credentials>,
) -> io::Result<impl Stream<Item = io::Result<Conn>>> {
    let listener = TcpListener::bind(("0.0.0.0", port)).await?;
    Ok(async_stream::stream! {
        loop {
            let Ok((stream, remote)) = listener.accept().await else { continue };
            let host = turmoil::reverse_lookup(remote.ip()).unwrap_or_default();
            let peer = PeerCertificates::new(credentials.chain(&host), remote);
            yield Ok(Conn { stream, peer });
        }
    })
}

/// The number of connections that a channel has opened.
pub(crate) type ConnectionCount = Arc<AtomicU64>;

/// Creates a channel that connects lazily and counts its connections.
pub(crate) fn counted_channel(endpoint: &Endpoint, within: Duration) -> (Channel, ConnectionCount) {
    guarded_channel(endpoint, within, Arc::default())
}

/// Like [`counted_channel`], but new connections fail while `closed` is set.
fn guarded_channel(
    endpoint: &Endpoint,
    within: Duration,
    closed: Arc<AtomicBool>,
) -> (Channel, ConnectionCount) {
    let connections = ConnectionCount::default();
    let count = Arc::clone(&connections);
    let channel = endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| {
        let count = Arc::clone(&count);
        let closed = closed.load(Ordering::Relaxed);
        async move {
            if closed {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            let host = uri.host().unwrap_or_default().to_owned();
            let connecting = TcpStream::connect((host, uri.port_u16().unwrap_or_default()));
            let started = tokio::time::Instant::now();
            let stream = tokio::time::timeout(within, connecting).await;
            // Turmoil connects in half a round trip, but TCP and TLS need two round trips.
            if matches!(stream, Ok(Ok(_))) && DISTANT_DELAYS.contains(&started.elapsed()) {
                tokio::time::sleep(3 * started.elapsed()).await;
            }
            count.fetch_add(1, Ordering::Relaxed);
            Ok::<_, io::Error>(TokioIo::new(stream.map_err(io::Error::other)??))
        }
    }));
    (channel, connections)
}

/// The dialler that simulated nodes use to reach each other.
pub(crate) struct SimDial {
    /// If set, the node cannot open new connections. Existing connections stay open.
    pub(crate) closed: Arc<AtomicBool>,
}

impl Dial for SimDial {
    fn channel(
        &self,
        endpoint: &Endpoint,
        _to: NodeId,
        within: Duration,
    ) -> Result<Channel, RaftError> {
        Ok(guarded_channel(endpoint, within, Arc::clone(&self.closed)).0)
    }

    fn probe<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<()>> {
        let address = address.to_owned();
        async move { TcpStream::connect(address).await.map(drop) }.boxed()
    }
}
