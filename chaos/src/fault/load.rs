//! Misbehaving clients: connection floods, slow connections and oversized messages.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use rand::rngs::StdRng;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::{Fault, Injection, Step, TargetSelector, Targets, restart_stopped, select_targets};
use crate::env::World;

/// Time limit for opening the connections.
const CONNECT_WINDOW: Duration = Duration::from_secs(10);

/// The kind of misbehaviour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Misbehaviour {
    /// 3000 idle connections.
    Flood,
    /// 200 connections that begin a handshake and send one byte a second.
    Slow,
    /// Messages of 4 MiB.
    Oversize,
}

/// Misbehaving clients of one server.
pub(crate) struct Clients {
    misbehaviour: Misbehaviour,
    tasks: JoinSet<()>,
}

impl Clients {
    pub(crate) fn new(misbehaviour: Misbehaviour) -> Self {
        Self { misbehaviour, tasks: JoinSet::new() }
    }

    /// Opens connections and keeps each open for as long as the server does. Returns the number
    /// opened.
    async fn connect(&mut self, address: &str, count: usize) -> usize {
        let is_slow = self.misbehaviour == Misbehaviour::Slow;
        let mut connections = 0;
        let deadline = Instant::now() + CONNECT_WINDOW;
        for _ in 0..count {
            // Limit the total time: once the server accepts no more connections, every further
            // attempt waits for its timeout.
            if Instant::now() >= deadline {
                break;
            }

            let connection =
                tokio::time::timeout(Duration::from_secs(1), TcpStream::connect(address)).await;
            let Ok(Ok(mut stream)) = connection else { continue };
            connections += 1;

            self.tasks.spawn(async move {
                if is_slow {
                    send_slowly(&mut stream).await;
                }
                std::future::pending::<()>().await;
            });
        }

        connections
    }
}

/// Sends one byte a second until the server closes the connection.
async fn send_slowly(stream: &mut TcpStream) {
    // The header of a TLS record that announces a large length.
    let header: [u8; 5] = [0x16, 0x03, 0x01, 0x3f, 0xff];
    for byte in header.into_iter().chain(std::iter::repeat(1)) {
        if stream.write_all(&[byte]).await.is_err() {
            return;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

impl Fault for Clients {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers, name: target } =
                select_targets(world, TargetSelector::Any, rng).await?;
            let server = *servers.first().context("no target server")?;
            let address = server.addresses.client.clone();
            let before = server.usage().map_or(0, |usage| usage.descriptors);

            let connections = match self.misbehaviour {
                Misbehaviour::Flood => self.connect(&address, 3000).await,
                Misbehaviour::Slow => self.connect(&address, 200).await,
                Misbehaviour::Oversize => {
                    let client = world.administrator_of(server)?;
                    let big = "x".repeat(4 << 20);
                    let node = holdfast_proto::v1::NodeSpec {
                        node_id: 99,
                        client_address: big,
                        peer_address: String::new(),
                    };

                    let error = client
                        .add_learner(node)
                        .await
                        .err()
                        .context("a message of 4 MiB was accepted")?;
                    let excerpt: String = error.to_string().chars().take(120).collect();
                    let seen = format!("refused: {excerpt}");
                    return Ok(Injection::observed(&servers, target, seen));
                }
            };

            let after = server.usage().map_or(0, |usage| usage.descriptors);
            let seen =
                format!("{connections} connections; its descriptors rose from {before} to {after}");
            Ok(if connections > 100 && after > before {
                Injection::observed(&servers, target, seen)
            } else {
                Injection::unobserved(&servers, target, seen)
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            self.tasks.shutdown().await;
            restart_stopped(world).await
        })
    }
}
