//! Tests that long transfers complete over a link that is slow but working.

use std::net::SocketAddr;
use std::time::Duration;

use holdfast_core::domain::NodeId;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::support::harness::{Harness, WAIT_TIMEOUT};
use crate::support::load::Load;

/// Bandwidth in each direction, in bytes per second (one megabit per second).
const RATE: u64 = 128 * 1024;
/// Number of bytes forwarded at a time.
const CHUNK_SIZE: usize = 8 * 1024;

/// Forwards bytes at no more than [`RATE`]. It reads no more than it forwards, so any backlog stays
/// with the sender.
async fn copy_throttled(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
    let mut piece = vec![0; CHUNK_SIZE];
    let mut free = Instant::now();
    while let Ok(length @ 1..) = from.read(&mut piece).await {
        let micros = u64::try_from(length).unwrap() * 1_000_000 / RATE;
        free = free.max(Instant::now()) + Duration::from_micros(micros);
        tokio::time::sleep_until(free).await;
        if to.write_all(&piece[..length]).await.is_err() {
            return;
        }
    }
}

/// Starts a throttling TCP proxy to the address `to`, and returns the proxy's address and task.
async fn start_slow_proxy(to: String) -> (SocketAddr, JoinSet<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((near, _)) = listener.accept().await {
            let Ok(far) = TcpStream::connect(&to).await else { continue };
            let (near_in, near_out) = near.into_split();
            let (far_in, far_out) = far.into_split();
            connections.spawn(async move {
                tokio::join!(copy_throttled(near_in, far_out), copy_throttled(far_in, near_out));
            });
        }
    });
    (address, tasks)
}

#[tokio::test(flavor = "multi_thread")]
async fn new_member_behind_a_slow_link_receives_batches_that_take_seconds() {
    let mut harness = Harness::start().await;
    // One batch of more than a megabyte takes eight seconds on this link, whereas the timeout for a
    // small batch is two seconds.
    let agent = harness.client(&harness.agent);
    let load = Load::with_package(&agent, harness.device, 2, 32 * 1024);
    load.wait_for_writes(40).await;
    let written = load.stop();
    harness.cluster.add_node(4).unwrap();
    let mut spec = harness.cluster.spec(4).unwrap();
    let (slow, _tasks) = start_slow_proxy(spec.peer_address).await;
    spec.peer_address = slow.to_string();
    harness.set(4, "peer_address", &spec.peer_address);
    harness.cluster.start_node(4).await.unwrap();
    let administrator = harness.client(&harness.administrator);
    administrator.add_learner(spec).await.unwrap();
    harness.cluster.wait_caught_up(4, WAIT_TIMEOUT).await.unwrap();
    administrator.promote(NodeId::new(4)).await.unwrap();
    written.assert_all_stored(&harness.client_of_node(4, &harness.agent)).await;
    harness.cluster.stop().await.unwrap();
}
