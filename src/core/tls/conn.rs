//! An accepted TLS connection, and the identity of its peer.

use std::any::Any;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::RwLock;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot::error::RecvError;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

use super::unauthenticated::Lease;
use crate::slots::Slot;

/// A cached value, with the version of the inputs that it was computed from.
struct Memo {
    version: u64,
    value: Box<dyn Any + Send + Sync>,
}

/// The peer of a connection, as verified by TLS. There is one value per connection; clones share
/// the cache.
#[derive(Clone)]
pub struct PeerCertificates {
    chain: Arc<Vec<Vec<u8>>>,
    remote: SocketAddr,
    is_via_device_proxy: bool,
    memo: Arc<RwLock<Option<Memo>>>,
    /// The connection's slot among the anonymous connections, if it has one.
    anonymous: Weak<Lease>,
}

impl PeerCertificates {
    /// Creates a peer from its chain (DER, leaf first) and its address.
    pub fn new(chain: Vec<Vec<u8>>, remote: SocketAddr) -> Self {
        let chain = Arc::new(chain);
        let memo = Arc::default();
        Self { chain, remote, is_via_device_proxy: false, memo, anonymous: Weak::new() }
    }

    pub(super) fn with_device_proxy(self, is_via_device_proxy: bool) -> Self {
        Self { is_via_device_proxy, ..self }
    }

    /// Returns true if the connection came through one of the port's proxies for devices.
    pub const fn is_via_device_proxy(&self) -> bool {
        self.is_via_device_proxy
    }

    /// Records that the client has authenticated without a certificate. Its connection then no
    /// longer counts as anonymous, so that new anonymous connections cannot evict it.
    pub fn mark_authenticated(&self) {
        if let Some(lease) = self.anonymous.upgrade() {
            // Redeeming the lease returns the anonymous slot, and dropping the slot frees it.
            drop(lease.redeem());
        }
    }

    /// Replaces the remote address with the client address that a proxy reported.
    #[must_use]
    pub fn with_remote(self, remote: SocketAddr) -> Self {
        Self { remote, ..self }
    }

    /// Returns the peer's certificate chain in DER, leaf first; empty if none was presented.
    pub fn chain(&self) -> &[Vec<u8>] {
        &self.chain
    }

    pub const fn remote(&self) -> SocketAddr {
        self.remote
    }

    /// Caches a value derived from the chain. Once `make` succeeds, later calls on this connection
    /// return its result, as long as they pass the same `version` of the other inputs. Errors are
    /// not cached, because their cause, such as a wrong clock, may be temporary.
    pub fn memo<T: Clone + Send + Sync + 'static, E>(
        &self,
        version: u64,
        make: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        if let Some(memo) = &*self.memo.read()
            && memo.version == version
            && let Some(cached_value) = memo.value.downcast_ref::<T>()
        {
            return Ok(cached_value.clone());
        }

        let value = make()?;
        *self.memo.write() = Some(Memo { version, value: Box::new(value.clone()) });
        Ok(value)
    }
}

impl std::fmt::Debug for PeerCertificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PeerCertificates({}, {} certificates)", self.remote, self.chain.len())
    }
}

/// An accepted TLS connection. It counts against the port's connection limits until it is dropped.
pub struct Conn {
    stream: TlsStream<TcpStream>,
    peer: PeerCertificates,
    /// Completes when an anonymous connection is evicted or has reached its maximum age.
    end: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    has_ended: bool,
    _slot: Slot<IpAddr>,
}

impl Conn {
    pub(super) fn new(
        stream: TlsStream<TcpStream>,
        peer: PeerCertificates,
        slot: Slot<IpAddr>,
    ) -> Self {
        Self { stream, peer, end: None, has_ended: false, _slot: slot }
    }

    /// Makes the connection fail once it is evicted, or at `max_age` regardless of its activity.
    pub(super) fn limit_lifetime(
        &mut self,
        lease: Lease,
        eviction: impl Future<Output = Result<(), RecvError>> + Send + Sync + 'static,
        max_age: Option<Duration>,
    ) {
        let lease = Arc::new(lease);

        // Only the future in `end` owns the lease, so the anonymous slot is freed when the
        // connection ends, even if clones of `peer` live on.
        self.peer.anonymous = Arc::downgrade(&lease);

        let expiry = tokio::time::sleep(max_age.unwrap_or(Duration::MAX));
        self.end = Some(Box::pin(async move {
            let _lease = lease;

            // `eviction` yields an error if the lease was redeemed. That disables its branch, and
            // leaves only the expiry.
            tokio::select! {
                Ok(()) = eviction => {}
                () = expiry => {}
            }
        }));
    }

    /// Returns the stream, or an error if the connection was evicted or has reached its maximum
    /// age. Writes must check this as well as reads: if a client stops reading, the server stops
    /// reading from it too, so no read would notice the end.
    fn stream_unless_ended(
        &mut self,
        context: &mut Context<'_>,
    ) -> io::Result<Pin<&mut TlsStream<TcpStream>>> {
        if !self.has_ended
            && let Some(end) = &mut self.end
        {
            self.has_ended = end.as_mut().poll(context).is_ready();
        }
        if self.has_ended {
            return Err(io::ErrorKind::TimedOut.into());
        }

        Ok(Pin::new(&mut self.stream))
    }
}

impl std::fmt::Debug for Conn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Conn({:?})", self.peer)
    }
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
        self.get_mut().stream_unless_ended(context)?.poll_read(context, buffer)
    }
}

/// Vectored writes are deliberately not supported. With them, h2 makes one system call for each
/// message above 256 bytes, such as a receipt. Without them, it coalesces messages below 1 KiB, and
/// a larger one takes two calls.
impl AsyncWrite for Conn {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().stream_unless_ended(context)?.poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().stream_unless_ended(context)?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().stream_unless_ended(context)?.poll_shutdown(context)
    }
}
