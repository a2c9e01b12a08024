//! The accept loop, which turns TCP connections into TLS connections for tonic to serve.
//!
//! Handshakes run concurrently, each with a timeout, so a slow client cannot block others. The
//! number of connections is bounded, including those in a handshake. Nothing that an
//! unauthenticated client does ends the loop or is logged; it is only counted.

use std::any::Any;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::Stream;
use parking_lot::RwLock;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

use crate::slots::{Slot, SlotLimit, Slots, origin};

/// Capacity of the queue of established connections that wait for the server.
const READY_QUEUE_CAPACITY: usize = 64;
/// Delay after a failed accept (usually no free file descriptors), so that the loop does not spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Interval between attempts to bind the listening port again after a pause.
const REBIND_INTERVAL: Duration = Duration::from_secs(1);
/// How long a rejected client is given to read the TLS alert.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of bytes drained from a rejected client while it is given time to read the TLS
/// alert.
const MAX_LINGER_BYTES: usize = 64 * 1024;

/// Connection counters of a port since startup.
#[derive(Debug, Default)]
pub struct ConnectionCounters {
    accepted: AtomicU64,
    handshake_failed: AtomicU64,
    handshake_timed_out: AtomicU64,
    refused: AtomicU64,
    refused_per_address: AtomicU64,
    accept_failed: AtomicU64,
}

/// A snapshot of [`ConnectionCounters`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ConnectionCounts {
    /// Number of connections that completed the TLS handshake and were admitted.
    pub accepted: u64,
    /// Number of TLS handshakes that failed: a missing or invalid certificate, another TLS version,
    /// or no TLS.
    pub handshake_failed: u64,
    /// Number of TLS handshakes that timed out.
    pub handshake_timed_out: u64,
    /// Number of connections that were closed because a connection limit was reached.
    pub refused: u64,
    /// Number of connections, among `refused`, that hit the per-address limit.
    pub refused_per_address: u64,
    /// Number of failures to accept a TCP connection, or to bind the port again after a pause.
    pub accept_failed: u64,
}

impl ConnectionCounters {
    /// Returns a snapshot of the port's connection counters.
    pub fn counts(&self) -> ConnectionCounts {
        ConnectionCounts {
            accepted: self.accepted.load(Ordering::Relaxed),
            handshake_failed: self.handshake_failed.load(Ordering::Relaxed),
            handshake_timed_out: self.handshake_timed_out.load(Ordering::Relaxed),
            refused: self.refused.load(Ordering::Relaxed),
            refused_per_address: self.refused_per_address.load(Ordering::Relaxed),
            accept_failed: self.accept_failed.load(Ordering::Relaxed),
        }
    }
}

impl ConnectionCounters {
    fn refuse(&self, full: SlotLimit) {
        count(&self.refused);
        if full == SlotLimit::PerKey {
            count(&self.refused_per_address);
        }
    }
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// The connection limits, timeouts and counters of a TLS listener.
#[derive(Debug, Clone)]
pub struct IncomingOptions {
    pub handshake_timeout: Duration,
    /// Maximum number of concurrent connections, including those in a handshake.
    pub max_connections: usize,
    /// Maximum number of concurrent connections from one address.
    pub max_per_address: usize,
    /// Addresses of proxies, to which `max_per_address` does not apply because they carry many
    /// clients.
    pub proxies: Vec<IpAddr>,
    /// A channel that pauses the port: it stops listening until the time that is sent. Open
    /// connections are not affected. `None` if the port is never paused.
    pub paused_until: Option<watch::Receiver<Instant>>,
    /// Limits on connections without a client certificate.
    pub anonymous: AnonymousLimits,
    pub counters: Arc<ConnectionCounters>,
}

/// Limits on connections without a client certificate, on ports that accept both kinds. Such
/// clients are not yet authenticated and must not crowd out authenticated ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AnonymousLimits {
    /// Maximum number of concurrent anonymous connections.
    pub max_connections: usize,
    /// Maximum number of anonymous connections from one address.
    pub max_per_address: usize,
    /// Maximum lifetime of an anonymous connection; `None` means unlimited.
    pub max_age: Option<Duration>,
}

impl Default for AnonymousLimits {
    fn default() -> Self {
        Self { max_connections: usize::MAX, max_per_address: usize::MAX, max_age: None }
    }
}

impl Default for IncomingOptions {
    fn default() -> Self {
        Self {
            handshake_timeout: Duration::from_secs(5),
            max_connections: 10_000,
            max_per_address: usize::MAX,
            proxies: Vec::new(),
            paused_until: None,
            anonymous: AnonymousLimits::default(),
            counters: Arc::default(),
        }
    }
}

/// A cached value, with the version of the inputs that it was computed from.
type Memo = (u64, Box<dyn Any + Send + Sync>);

/// The peer of a connection, as verified by TLS. There is one value per connection; clones share
/// the cache.
#[derive(Clone)]
pub struct PeerCertificates {
    chain: Arc<Vec<Vec<u8>>>,
    remote: SocketAddr,
    memo: Arc<RwLock<Option<Memo>>>,
}

impl PeerCertificates {
    /// Creates a peer from its chain (DER, leaf first) and its address.
    pub fn new(chain: Vec<Vec<u8>>, remote: SocketAddr) -> Self {
        Self { chain: Arc::new(chain), remote, memo: Arc::default() }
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
    ///
    /// # Errors
    /// Returns the error of `make`.
    pub fn memo<T: Clone + Send + Sync + 'static, E>(
        &self,
        version: u64,
        make: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        if let Some((cached_version, known)) = &*self.memo.read()
            && *cached_version == version
            && let Some(known) = known.downcast_ref::<T>()
        {
            return Ok(known.clone());
        }
        let value = make()?;
        *self.memo.write() = Some((version, Box::new(value.clone())));
        Ok(value)
    }
}

impl std::fmt::Debug for PeerCertificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PeerCertificates({}, {} certificates)", self.remote, self.chain.len())
    }
}

/// An accepted TLS connection. It counts against the port's connection limits until it is dropped.
#[derive(Debug)]
pub struct Conn {
    stream: TlsStream<TcpStream>,
    peer: PeerCertificates,
    /// The deadline at which an anonymous connection is closed, regardless of activity; `None` if
    /// its lifetime is unlimited.
    end: Option<Pin<Box<Sleep>>>,
    _slots: (Slot<IpAddr>, Option<Slot<IpAddr>>),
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
        let this = self.get_mut();
        if let Some(end) = &mut this.end
            && end.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Pin::new(&mut this.stream).poll_read(context, buffer)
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
        Pin::new(&mut self.get_mut().stream).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

/// The stream of a port's connections, for tonic's `serve_with_incoming`. It never yields an error.
/// Dropping it closes the listener and aborts unfinished handshakes; connections already yielded
/// stay open.
#[derive(Debug)]
pub struct Incoming {
    ready: mpsc::Receiver<Conn>,
    // Dropping the set ends the accept loop.
    _accept: JoinSet<()>,
}

impl Stream for Incoming {
    type Item = io::Result<Conn>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.ready.poll_recv(context).map(|conn| conn.map(Ok))
    }
}

/// Accepts connections on `listener`, each with the TLS configuration that is current at that time.
/// Must be called within a tokio runtime.
pub fn incoming(
    listener: TcpListener,
    config: watch::Receiver<Arc<ServerConfig>>,
    options: IncomingOptions,
) -> Incoming {
    let (sender, ready) = mpsc::channel(READY_QUEUE_CAPACITY);
    let mut accept = JoinSet::new();
    accept.spawn(accept_loop(listener, config, options, sender));
    Incoming { ready, _accept: accept }
}

async fn accept_loop(
    mut listener: TcpListener,
    config: watch::Receiver<Arc<ServerConfig>>,
    mut options: IncomingOptions,
    ready: mpsc::Sender<Conn>,
) {
    let slots = Slots::new(options.max_connections, options.max_per_address);
    let anonymous =
        Slots::new(options.anonymous.max_connections, options.anonymous.max_per_address);
    let mut handshakes = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = handshakes.join_next() => continue,
            Some(until) = next_pause(options.paused_until.as_mut()) => {
                listener = pause(listener, until, &options.counters).await;
                continue;
            }
        };
        let (stream, remote) = match accepted {
            Ok(accepted) => accepted,
            Err(_) => {
                count(&options.counters.accept_failed);
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        // Closing immediately makes a client try another node; a full backlog would give it no
        // signal.
        let slot = if options.proxies.contains(&remote.ip().to_canonical()) {
            slots.take_up_to(origin(remote), usize::MAX)
        } else {
            slots.take(origin(remote))
        };
        let slot = match slot {
            Ok(slot) => slot,
            Err(full) => {
                options.counters.refuse(full);
                continue;
            }
        };
        let handshake = Handshake {
            acceptor: TlsAcceptor::from(Arc::clone(&config.borrow())),
            timeout: options.handshake_timeout,
            counters: options.counters.clone(),
            anonymous: anonymous.clone(),
            anonymous_max_age: options.anonymous.max_age,
            ready: ready.clone(),
        };
        handshakes.spawn(handshake.run(stream, remote, slot));
    }
}

/// Waits until a pause of the listener is requested, and returns the time at which the pause ends.
/// Returns `None` if no pause can be requested.
async fn next_pause(paused_until: Option<&mut watch::Receiver<Instant>>) -> Option<Instant> {
    let paused_until = paused_until?;
    paused_until.changed().await.ok()?;
    Some(*paused_until.borrow_and_update())
}

/// Closes the listener, so that the kernel refuses connections, and binds it again at `until`.
async fn pause(
    listener: TcpListener,
    until: Instant,
    counters: &ConnectionCounters,
) -> TcpListener {
    let address = match listener.local_addr() {
        Ok(address) => address,
        Err(error) => {
            tracing::error!(%error, event = "listener.pause_failed", "the port's address is unknown; the port stays open");
            return listener;
        }
    };
    drop(listener);
    tokio::time::sleep_until(until).await;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) => {
                count(&counters.accept_failed);
                tracing::error!(%error, %address, event = "listener.rebind_failed", "listening again after a pause failed; retrying");
                tokio::time::sleep(REBIND_INTERVAL).await;
            }
        }
    }
}

/// Drains the socket so that a rejected client can read the TLS alert. In TLS 1.3, the client's
/// side of the handshake is already complete and it has started sending. A closed socket would
/// answer that data with a reset, which the client would see before the alert.
async fn linger(mut stream: TcpStream) {
    let mut discarded = [0; 4096];
    let mut left = MAX_LINGER_BYTES;
    if stream.shutdown().await.is_err() {
        return;
    }
    while let Ok(more @ 1..) = stream.read(&mut discarded).await {
        let Some(rest) = left.checked_sub(more) else { return };
        left = rest;
    }
}

struct Handshake {
    acceptor: TlsAcceptor,
    timeout: Duration,
    counters: Arc<ConnectionCounters>,
    anonymous: Slots<IpAddr>,
    anonymous_max_age: Option<Duration>,
    ready: mpsc::Sender<Conn>,
}

impl Handshake {
    async fn run(self, stream: TcpStream, remote: SocketAddr, slot: Slot<IpAddr>) {
        // If setting the option fails, the socket is already dead, and the handshake will report
        // that.
        drop(stream.set_nodelay(true));
        let accepting = self.acceptor.accept(stream).into_fallible();
        let stream = match tokio::time::timeout(self.timeout, accepting).await {
            Ok(Ok(stream)) => stream,
            Ok(Err((error, stream))) => {
                count(&self.counters.handshake_failed);
                tracing::debug!(%remote, %error, "TLS handshake failed");
                // Best effort: the client may be gone, or too slow to read the alert.
                drop(tokio::time::timeout(LINGER_TIMEOUT, linger(stream)).await);
                return;
            }
            Err(_) => {
                count(&self.counters.handshake_timed_out);
                return;
            }
        };
        let presented = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let chain: Vec<_> = presented.iter().map(|der| der.to_vec()).collect();
        let (mut anonymous, mut end) = (None, None);
        if chain.is_empty() {
            match self.anonymous.take(origin(remote)) {
                Ok(slot) => anonymous = Some(slot),
                Err(full) => return self.counters.refuse(full),
            }
            end = self.anonymous_max_age.map(|age| Box::pin(tokio::time::sleep(age)));
        }
        count(&self.counters.accepted);
        let peer = PeerCertificates::new(chain, remote);
        let sent = self.ready.send(Conn { stream, peer, end, _slots: (slot, anonymous) }).await;
        // If the receiver is gone, the server is shutting down, and the connection is closed.
        drop(sent);
    }
}
