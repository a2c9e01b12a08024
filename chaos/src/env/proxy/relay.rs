//! Relays one connection: two byte streams, each subject to the rule for its direction.

use std::time::Duration;

use rand::RngExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::{Ends, Rule, Rules, Shared};

/// Maximum number of bytes forwarded at once.
const CHUNK_BYTES: usize = 16 * 1024;
/// Maximum number of chunks in flight on a slow link.
const MAX_CHUNKS_IN_FLIGHT: usize = 64;
/// Time allowed for the proxy port to close after its backend has stopped listening.
const PORT_CLOSE_DELAY: Duration = Duration::from_millis(5);

fn rule_for(rules: &Rules, ends: Ends) -> Rule {
    rules.get(&ends).copied().unwrap_or_default()
}

/// A connection's backend, and the channel that is notified when it stops listening.
#[derive(Debug, Clone, Copy)]
pub(super) struct Backend<'a> {
    pub(super) target: &'a str,
    pub(super) gone: &'a watch::Sender<u64>,
}

impl Backend<'_> {
    async fn connect(self) -> Option<TcpStream> {
        TcpStream::connect(self.target).await.ok()
    }

    /// Closes the proxy port if the server process has exited. Callers do this before they end the
    /// connection, so that an immediate reconnect is refused, as it would be on the server's own
    /// port.
    async fn close_port_if_down(self) {
        if self.connect().await.is_none() {
            self.gone.send_modify(|count| *count = count.saturating_add(1));
            tokio::time::sleep(PORT_CLOSE_DELAY).await;
        }
    }
}

/// Ends a connection with a reset.
fn abort(stream: TcpStream) {
    // A connection that is already closed needs no reset.
    drop(stream.set_zero_linger());
}

/// Relays a connection from `ends.from` to `ends.to` until it ends.
pub(super) async fn relay(
    shared: &Shared,
    mut stream: TcpStream,
    backend: Backend<'_>,
    ends: Ends,
) {
    let mut rules = shared.rules.subscribe();
    if rule_for(&rules.borrow_and_update(), ends).no_new {
        shared.count_affected();
        // Behave as if all packets were dropped until the link heals; the caller will have timed
        // out by then.
        drop(rules.wait_for(|rules| !rule_for(rules, ends).no_new).await);
        return abort(stream);
    }

    let Some(mut server) = backend.connect().await else {
        backend.close_port_if_down().await;
        return abort(stream);
    };
    // Failing to set TCP_NODELAY is not fatal.
    drop((stream.set_nodelay(true), server.set_nodelay(true)));

    let reset = {
        let (from_caller, to_caller) = stream.split();
        let (from_server, to_server) = server.split();
        let upstream = pump(shared, from_caller, to_server, ends, None);
        let downstream = pump(shared, from_server, to_caller, ends.reversed(), Some(backend));
        tokio::select! {
            _ = async { tokio::join!(upstream, downstream) } => false,
            reset = rules.wait_for(|rules| rule_for(rules, ends).reset) => reset.is_ok(),
        }
    };

    if reset {
        shared.count_affected();
        abort(stream);
        abort(server);
    }
}

/// Relays one direction until the sender closes it.
async fn pump(
    shared: &Shared,
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    ends: Ends,
    backend: Option<Backend<'_>>,
) {
    let (queue, mut queued) = mpsc::channel(MAX_CHUNKS_IN_FLIGHT);

    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length) = from.read(&mut buffer).await {
            // The slice is never too short, because a read returns at most the buffer's length.
            let chunk = buffer.get(..length).unwrap_or_default().to_vec();
            let is_last = chunk.is_empty();
            let is_queued = queue.send((Instant::now(), chunk)).await.is_ok();
            if !is_queued || is_last {
                break;
            }
        }

        if let Some(backend) = backend {
            backend.close_port_if_down().await;
        }
    };

    let write = async move {
        let mut link = Link { shared, rules: shared.rules.subscribe(), ends };
        while let Some((received_at, chunk)) = queued.recv().await {
            link.wait_to_forward(received_at, chunk.len()).await;
            if to.write_all(&chunk).await.is_err() {
                return;
            }
        }

        // A stream that is already closed needs no shutdown.
        drop(to.shutdown().await);
    };

    tokio::join!(read, write);
}

/// One direction of a link.
struct Link<'a> {
    shared: &'a Shared,
    rules: watch::Receiver<Rules>,
    ends: Ends,
}

impl Link<'_> {
    /// Waits until a chunk may be forwarded.
    async fn wait_to_forward(&mut self, received_at: Instant, length: usize) {
        let current = rule_for(&self.rules.borrow_and_update(), self.ends);
        if current == Rule::default() {
            return;
        }
        self.shared.count_affected();

        let Rule { delay_ms, jitter_ms, .. } = current;
        let jitter = if jitter_ms > 0 { rand::rng().random_range(0..=jitter_ms) } else { 0 };
        tokio::time::sleep_until(received_at + Duration::from_millis(delay_ms + jitter)).await;

        if let Some(rate) = current.rate.filter(|rate| *rate > 0) {
            let micros = (length as u64).saturating_mul(1_000_000) / rate;
            tokio::time::sleep(Duration::from_micros(micros)).await;
        }

        let ends = self.ends;
        drop(self.rules.wait_for(|rules| !rule_for(rules, ends).hold).await);
    }
}
