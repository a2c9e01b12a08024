//! Network faults on loopback for runs without root. Every connection to a server passes through a
//! proxy in this process, which can hold back, delay and reset the traffic from one host to
//! another.
//!
//! All servers use the same address for a member, so the source of a connection is identified by
//! finding the server process that owns its socket. Clients are host 0.
//!
//! Data held back by a cut link arrives once the link is healed, as after a TCP retransmission.
//! Packet loss, duplication and reordering are not possible here; they require network namespaces.

mod relay;
mod source;

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use relay::{Backend, relay};
pub use source::Source;
pub(crate) use source::process_of;

/// Host number of every caller that is not a server.
pub const CLIENTS: u64 = 0;
/// Interval between checks whether a server is listening again.
const BACKEND_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The treatment of the traffic from one host to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Rule {
    /// Hold back all data.
    pub hold: bool,
    /// Reset connections.
    pub reset: bool,
    /// Stall new connections from the sending host.
    pub no_new: bool,
    /// Minimum delay in milliseconds.
    pub delay_ms: u64,
    /// Maximum additional delay in milliseconds.
    pub jitter_ms: u64,
    /// Bandwidth limit in bytes per second.
    pub rate: Option<u64>,
}

/// The sending and the receiving host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ends {
    pub from: u64,
    pub to: u64,
}

impl Ends {
    /// Returns the ends of the opposite direction.
    pub(crate) const fn reversed(self) -> Self {
        Self { from: self.to, to: self.from }
    }
}

/// Rules by sending and receiving host.
pub type Rules = BTreeMap<Ends, Rule>;

/// State shared by all connections.
#[derive(Debug)]
struct Shared {
    rules: watch::Sender<Rules>,
    /// Number of chunks that a rule has affected.
    touched: AtomicU64,
}

impl Shared {
    fn count_affected(&self) {
        self.touched.fetch_add(1, Ordering::Relaxed);
    }
}

/// A proxy port and its backend.
#[derive(Debug)]
struct Port {
    listener: StdListener,
    host: u64,
    target: String,
    /// True for a peer port, false for a client port.
    servers: bool,
}

/// All proxies of a run.
#[derive(Debug)]
pub struct Proxy {
    shared: Arc<Shared>,
    ports: Mutex<Vec<Port>>,
    tasks: Mutex<JoinSet<()>>,
}

impl Default for Proxy {
    fn default() -> Self {
        Self {
            shared: Arc::new(Shared { rules: watch::channel(Rules::new()).0, touched: 0.into() }),
            ports: Mutex::default(),
            tasks: Mutex::default(),
        }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    // The value is consistent between any two statements, so poisoning can be ignored.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Proxy {
    /// Binds a proxy port for the backend at `target`. Needs no runtime; connections are served
    /// only after [`Proxy::start`].
    pub fn bind_port(&self, host: u64, target: &str, servers: bool) -> anyhow::Result<String> {
        let listener = StdListener::bind("127.0.0.1:0").context("a port for the proxy")?;
        listener.set_nonblocking(true).context("a port for the proxy")?;
        let address = listener.local_addr()?.to_string();

        locked(&self.ports).push(Port { listener, host, target: target.to_owned(), servers });
        Ok(address)
    }

    /// Starts serving all bound ports.
    ///
    /// # Errors
    /// Fails outside a runtime.
    pub fn start(&self, source: &Arc<dyn Source>) -> anyhow::Result<()> {
        let mut tasks = locked(&self.tasks);
        for port in locked(&self.ports).drain(..) {
            let address = port.listener.local_addr()?;
            let listener = TcpListener::from_std(port.listener).context("a port for the proxy")?;
            let port_server = PortServer {
                shared: Arc::clone(&self.shared),
                source: Arc::clone(source),
                address,
                host: port.host,
                target: port.target,
                servers: port.servers,
            };
            tasks.spawn(port_server.run(listener));
        }

        Ok(())
    }

    /// Replaces the rules.
    pub fn set_rules(&self, rules: Rules) {
        self.shared.touched.store(0, Ordering::Relaxed);
        self.shared.rules.send_replace(rules);
    }

    /// Returns the number of chunks and connections that the rules have affected since they were
    /// set.
    pub fn touched(&self) -> u64 {
        self.shared.touched.load(Ordering::Relaxed)
    }

    /// Returns the current rules.
    pub fn rules(&self) -> Rules {
        self.shared.rules.borrow().clone()
    }
}

/// The task that serves one port.
struct PortServer {
    shared: Arc<Shared>,
    source: Arc<dyn Source>,
    address: SocketAddr,
    host: u64,
    target: String,
    servers: bool,
}

impl PortServer {
    async fn run(self, listener: TcpListener) {
        let mut listener = Some(listener);
        let mut connections = JoinSet::new();

        // A connection signals on `gone` when it cannot reach the backend. The listener is then
        // closed until the backend accepts connections again.
        let (gone, mut gone_receiver) = watch::channel(0_u64);

        loop {
            while connections.try_join_next().is_some() {}
            let Some(socket) = listener.as_ref() else {
                // The backend is not listening, so this port stays closed and connections are
                // refused immediately.
                if TcpStream::connect(&self.target).await.is_ok() {
                    listener = TcpListener::bind(self.address).await.ok();
                    gone_receiver.mark_unchanged();
                }
                tokio::time::sleep(BACKEND_POLL_INTERVAL).await;
                continue;
            };

            tokio::select! {
                accepted = socket.accept() => {
                    let Ok((stream, from)) = accepted else { continue };
                    self.connect(stream, from, &gone, &mut connections).await;
                }
                _ = gone_receiver.changed() => listener = None,
            }
        }
    }

    async fn connect(
        &self,
        stream: TcpStream,
        from: SocketAddr,
        gone: &watch::Sender<u64>,
        connections: &mut JoinSet<()>,
    ) {
        let opener = if self.servers {
            let source = Arc::clone(&self.source);
            let address = self.address;
            tokio::task::spawn_blocking(move || source.host_of(from, address))
                .await
                .ok()
                .flatten()
                .unwrap_or(CLIENTS)
        } else {
            CLIENTS
        };

        let shared = Arc::clone(&self.shared);
        let target = self.target.clone();
        let gone = gone.clone();
        let ends = Ends { from: opener, to: self.host };
        connections.spawn(async move {
            relay(&shared, stream, Backend { target: &target, gone: &gone }, ends).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    /// Attributes every connection to host 1.
    #[derive(Debug)]
    struct First;

    impl Source for First {
        fn host_of(&self, _: SocketAddr, _: SocketAddr) -> Option<u64> {
            Some(1)
        }
    }

    /// Starts an echo server as host 2, behind a proxy.
    async fn proxied() -> (Proxy, String, tokio::task::JoinHandle<()>) {
        let echo = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = echo.local_addr().unwrap().to_string();
        let server = tokio::spawn(async move {
            let mut open = JoinSet::new();
            while let Ok((mut stream, _)) = echo.accept().await {
                open.spawn(async move {
                    let (mut from, mut to) = stream.split();
                    drop(tokio::io::copy(&mut from, &mut to).await);
                });
            }
        });

        let proxy = Proxy::default();
        let address = proxy.bind_port(2, &target, true).unwrap();
        let source: Arc<dyn Source> = Arc::new(First);
        proxy.start(&source).unwrap();
        (proxy, address, server)
    }

    async fn echoes(stream: &mut TcpStream, within: u64) -> std::io::Result<bool> {
        stream.write_all(b"word").await?;
        let mut received = [0; 4];
        let read = stream.read_exact(&mut received);
        match tokio::time::timeout(Duration::from_millis(within), read).await {
            Ok(read) => read.map(|_| received == *b"word"),
            Err(_) => Ok(false),
        }
    }

    fn only(from: u64, to: u64, rule: Rule) -> Rules {
        Rules::from([(Ends { from, to }, rule)])
    }

    #[tokio::test]
    async fn held_data_arrives_after_the_link_heals() {
        let (proxy, address, _server) = proxied().await;
        let mut stream = TcpStream::connect(&address).await.unwrap();
        assert!(echoes(&mut stream, 60_000).await.unwrap());

        for (from, to) in [(1, 2), (2, 1)] {
            proxy.set_rules(only(from, to, Rule { hold: true, ..Rule::default() }));
            assert!(!echoes(&mut stream, 100).await.unwrap(), "({from}, {to})");
            assert!(proxy.touched() > 0);

            proxy.set_rules(Rules::new());
            let mut held = [0; 4];
            stream.read_exact(&mut held).await.unwrap();
        }

        proxy.set_rules(only(1, 3, Rule { hold: true, ..Rule::default() }));
        assert!(echoes(&mut stream, 60_000).await.unwrap(), "another link is cut");
    }

    #[tokio::test]
    async fn delay_and_reset_rules_take_effect() {
        let (proxy, address, _server) = proxied().await;
        let mut stream = TcpStream::connect(&address).await.unwrap();

        proxy.set_rules(only(1, 2, Rule { delay_ms: 80, jitter_ms: 10, ..Rule::default() }));
        let before = std::time::Instant::now();
        assert!(echoes(&mut stream, 60_000).await.unwrap());
        assert!(before.elapsed() >= Duration::from_millis(80));

        proxy.set_rules(only(1, 2, Rule { reset: true, ..Rule::default() }));
        let mut byte = [0];
        let error = stream.read_exact(&mut byte).await.unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    }

    #[tokio::test]
    async fn port_closes_when_its_backend_stops() {
        let (_proxy, address, server) = proxied().await;
        let mut stream = TcpStream::connect(&address).await.unwrap();
        assert!(echoes(&mut stream, 60_000).await.unwrap());

        server.abort();
        assert_eq!(stream.read(&mut [0]).await.unwrap_or(0), 0, "the connection ends");
        let attempt = TcpStream::connect(&address).await;
        assert_eq!(attempt.unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
    }
}
