//! The accept loop, which turns TCP connections into TLS connections for tonic to serve.
//!
//! Handshakes run concurrently, each with a timeout, so a slow client cannot block others. The
//! number of connections is bounded, and connections in a handshake count too. When the port is
//! full, a connection in a handshake can be evicted. An unauthenticated client can neither end the
//! loop nor fill the log: its failures are only counted.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{Stream, TryFutureExt as _};
use rustls::ServerConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use super::conn::{Conn, PeerCertificates};
use super::proxy_protocol::read_source;
use super::unauthenticated::{EvictableSlots, Eviction, Lease};
use crate::slots::{SlotLimit, origin};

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
    resumed: AtomicU64,
    handshake_failed: AtomicU64,
    handshake_timed_out: AtomicU64,
    refused: AtomicU64,
    refused_per_address: AtomicU64,
    evicted: AtomicU64,
    accept_failed: AtomicU64,
    proxy_header_invalid: AtomicU64,
}

/// A snapshot of [`ConnectionCounters`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ConnectionCounts {
    /// Number of connections that completed the TLS handshake and were admitted.
    pub accepted: u64,
    /// Number of connections, among `accepted`, that resumed an earlier TLS session.
    pub resumed: u64,
    /// Number of TLS handshakes that failed: a missing or invalid certificate, another TLS version,
    /// or no TLS.
    pub handshake_failed: u64,
    /// Number of TLS handshakes that timed out.
    pub handshake_timed_out: u64,
    /// Number of connections that were closed because a connection limit was reached.
    pub refused: u64,
    /// Number of connections, among `refused`, that hit the per-address limit.
    pub refused_per_address: u64,
    /// Number of anonymous connections that were closed after their handshake to admit a new one.
    pub evicted: u64,
    /// Number of failures to accept a TCP connection, or to bind the port again after a pause.
    pub accept_failed: u64,
    /// Number of connections from a listed proxy that did not begin with a valid PROXY header.
    pub proxy_header_invalid: u64,
}

impl ConnectionCounters {
    /// Returns a snapshot of the port's connection counters.
    pub fn counts(&self) -> ConnectionCounts {
        ConnectionCounts {
            accepted: self.accepted.load(Ordering::Relaxed),
            resumed: self.resumed.load(Ordering::Relaxed),
            handshake_failed: self.handshake_failed.load(Ordering::Relaxed),
            handshake_timed_out: self.handshake_timed_out.load(Ordering::Relaxed),
            refused: self.refused.load(Ordering::Relaxed),
            refused_per_address: self.refused_per_address.load(Ordering::Relaxed),
            evicted: self.evicted.load(Ordering::Relaxed),
            accept_failed: self.accept_failed.load(Ordering::Relaxed),
            proxy_header_invalid: self.proxy_header_invalid.load(Ordering::Relaxed),
        }
    }
}

impl ConnectionCounters {
    fn count_refusal(&self, limit: SlotLimit) {
        count(&self.refused);
        if limit == SlotLimit::PerKey {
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
    /// Whether connections from `proxies` must begin with a PROXY header. The address in the header
    /// then replaces the proxy's, for the limits and for the server.
    pub proxy_protocol: bool,
    /// The addresses among `proxies` that are proxies for devices. A connection is marked as coming
    /// through a proxy for devices if its TCP peer is in this list. The PROXY header has no
    /// influence on that mark.
    pub device_proxies: Vec<IpAddr>,
    /// A channel that pauses the port: it stops listening until the time that is sent. Open
    /// connections are not affected. `None` if the port is never paused.
    pub paused_until: Option<watch::Receiver<Instant>>,
    /// Limits on connections without a client certificate.
    pub anonymous: AnonymousLimits,
    pub counters: Arc<ConnectionCounters>,
}

/// Limits on connections without a client certificate, for ports at which the certificate is
/// optional. Clients without a certificate are not yet authenticated, and must not crowd out
/// authenticated clients. When a limit is reached, an anonymous connection is evicted in favour of
/// a new connection.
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
            proxy_protocol: false,
            device_proxies: Vec::new(),
            paused_until: None,
            anonymous: AnonymousLimits::default(),
            counters: Arc::default(),
        }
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
    let slots = EvictableSlots::new(options.max_connections, options.max_per_address);
    let anonymous =
        EvictableSlots::new(options.anonymous.max_connections, options.anonymous.max_per_address);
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
            // A dual-stack socket shows an IPv4 client as `::ffff:a.b.c.d`.
            Ok((stream, from)) => (stream, SocketAddr::new(from.ip().to_canonical(), from.port())),
            Err(_) => {
                count(&options.counters.accept_failed);
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        // If no slot is free, the connection is closed immediately, which makes the client try
        // another node. A connection that was left in the kernel's backlog would only keep the
        // client waiting.
        let is_proxy = options.proxies.contains(&remote.ip());
        let (lease, eviction) = match slots.take(origin(remote), is_proxy) {
            Ok(slot) => slot,
            Err(limit) => {
                options.counters.count_refusal(limit);
                continue;
            }
        };

        let handshake = Handshake {
            acceptor: TlsAcceptor::from(Arc::clone(&config.borrow())),
            timeout: options.handshake_timeout,
            counters: options.counters.clone(),
            slots: slots.clone(),
            anonymous: anonymous.clone(),
            anonymous_max_age: options.anonymous.max_age,
            is_via_device_proxy: options.device_proxies.contains(&remote.ip()),
            ready: ready.clone(),
        };
        if is_proxy && options.proxy_protocol {
            handshakes.spawn(handshake.run_proxied(stream, remote, lease, eviction));
        } else {
            handshakes.spawn(handshake.run(stream, remote, lease, eviction));
        }

        // Yield, so that work on open connections runs before the next accept. Agents connect for
        // each call. A burst of agents then waits in the kernel's backlog, and does not delay the
        // calls of the help desk.
        tokio::task::yield_now().await;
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
            tracing::error!(
                %error,
                event = "listener.pause_failed",
                "the port's address is unknown; the port stays open"
            );
            return listener;
        }
    };

    drop(listener);
    tokio::time::sleep_until(until).await;

    loop {
        match crate::net::listen(address) {
            Ok(listener) => return listener,
            Err(error) => {
                count(&counters.accept_failed);
                tracing::error!(
                    %error,
                    %address,
                    event = "listener.rebind_failed",
                    "listening again after a pause failed; retrying"
                );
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
    let mut remaining_bytes = MAX_LINGER_BYTES;
    if stream.shutdown().await.is_err() {
        return;
    }

    while let Ok(length @ 1..) = stream.read(&mut discarded).await {
        let Some(rest) = remaining_bytes.checked_sub(length) else { return };
        remaining_bytes = rest;
    }
}

struct Handshake {
    acceptor: TlsAcceptor,
    timeout: Duration,
    counters: Arc<ConnectionCounters>,
    slots: EvictableSlots,
    anonymous: EvictableSlots,
    anonymous_max_age: Option<Duration>,
    is_via_device_proxy: bool,
    ready: mpsc::Sender<Conn>,
}

impl Handshake {
    /// Reads the PROXY header, and continues as if the client had connected from the address in it.
    async fn run_proxied(
        self,
        mut stream: TcpStream,
        proxy: SocketAddr,
        lease: Lease,
        mut eviction: Eviction,
    ) {
        let remote = match self.run_step(read_source(&mut stream), &mut eviction).await {
            Some(Ok(source)) => source.unwrap_or(proxy),
            Some(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                return count(&self.counters.proxy_header_invalid);
            }
            Some(Err(_)) => return count(&self.counters.handshake_failed),
            None => return,
        };

        // The slot was counted against the proxy's address. Exchange it for a slot of the client's
        // address, so that the limit per address applies to the client.
        drop(lease);
        let is_proxy = false;
        match self.slots.take(origin(remote), is_proxy) {
            Ok((lease, eviction)) => self.run(stream, remote, lease, eviction).await,
            Err(limit) => self.counters.count_refusal(limit),
        }
    }

    async fn run(
        self,
        stream: TcpStream,
        remote: SocketAddr,
        lease: Lease,
        mut eviction: Eviction,
    ) {
        // If setting the option fails, the socket is already dead, and the handshake will report
        // that.
        drop(stream.set_nodelay(true));

        let handshake = self.acceptor.accept(stream).into_fallible();
        let stream = match self.run_step(handshake, &mut eviction).await {
            Some(Ok(stream)) => stream,
            Some(Err((error, stream))) => {
                count(&self.counters.handshake_failed);
                tracing::debug!(%remote, %error, "TLS handshake failed");
                // Best effort: the client may be gone, or too slow to read the alert.
                tokio::select! {
                    _ = tokio::time::timeout(LINGER_TIMEOUT, linger(stream)) => {}
                    _ = eviction => {}
                }
                return;
            }
            None => return,
        };

        // The handshake is complete, so its slot can no longer be evicted. `None` means that the
        // connection was evicted just before.
        let Some(slot) = lease.redeem() else {
            return self.counters.count_refusal(SlotLimit::Total);
        };
        let (_, session) = stream.get_ref();
        let chain: Vec<_> = session
            .peer_certificates()
            .unwrap_or_default()
            .iter()
            .map(|der| der.to_vec())
            .collect();
        let is_resumed = session.handshake_kind() == Some(rustls::HandshakeKind::Resumed);
        let is_anonymous = chain.is_empty();

        let peer = PeerCertificates::new(chain, remote).with_device_proxy(self.is_via_device_proxy);
        let mut conn = Conn::new(stream, peer, slot);

        if is_anonymous {
            // The limit on anonymous connections per address applies to proxies as well.
            let is_exempt_proxy = false;
            match self.anonymous.take(origin(remote), is_exempt_proxy) {
                Ok((lease, eviction)) => {
                    let counters = Arc::clone(&self.counters);
                    let counted_eviction = eviction.inspect_ok(move |()| count(&counters.evicted));
                    conn.limit_lifetime(lease, counted_eviction, self.anonymous_max_age);
                }
                Err(limit) => return self.counters.count_refusal(limit),
            }
        }

        count(&self.counters.accepted);
        if is_resumed {
            count(&self.counters.resumed);
        }

        // If the receiver is gone, the server is shutting down, and the connection is closed.
        drop(self.ready.send(conn).await);
    }

    /// Runs one step of the handshake. Returns `None` if it times out or the connection is evicted.
    async fn run_step<T>(
        &self,
        step: impl Future<Output = T>,
        eviction: &mut Eviction,
    ) -> Option<T> {
        tokio::select! {
            result = tokio::time::timeout(self.timeout, step) => {
                if result.is_err() {
                    count(&self.counters.handshake_timed_out);
                }
                result.ok()
            }
            _ = eviction => {
                self.counters.count_refusal(SlotLimit::Total);
                None
            }
        }
    }
}
