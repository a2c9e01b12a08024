//! Misbehaving clients: connection floods, slow connections and oversized messages.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use rand::rngs::StdRng;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::{Fault, Injection, Step, TargetSelector, restart_stopped, targets};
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
    async fn connect(&mut self, address: &str, count: usize, slow: bool) -> usize {
        let mut opened = 0;
        let deadline = Instant::now() + CONNECT_WINDOW;
        for _ in 0..count {
            // A server that accepts no more connections makes each further attempt wait.
            if Instant::now() >= deadline {
                break;
            }

            let connected = TcpStream::connect(address);
            let connected = tokio::time::timeout(Duration::from_secs(1), connected).await;
            let Ok(Ok(mut stream)) = connected else { continue };
            opened += 1;

            self.tasks.spawn(async move {
                // The header of a TLS record that announces a large length.
                let mut bytes =
                    [0x16, 0x03, 0x01, 0x3f, 0xff].into_iter().chain(std::iter::repeat(1));
                while let Some(byte) = bytes.next().filter(|_| slow) {
                    if stream.write_all(&[byte]).await.is_err() {
                        break;
                    }
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                std::future::pending::<()>().await;
            });
        }

        opened
    }
}

impl Fault for Clients {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let (hit, target) = targets(world, TargetSelector::Any, rng).await?;
            let server = *hit.first().context("no target server")?;
            let address = server.addresses.client.clone();
            let before = server.usage().map_or(0, |usage| usage.descriptors);

            let opened = match self.misbehaviour {
                Misbehaviour::Flood => self.connect(&address, 3000, false).await,
                Misbehaviour::Slow => self.connect(&address, 200, true).await,
                Misbehaviour::Oversize => {
                    let client = world.administrator_of(server)?;
                    let big = "x".repeat(4 << 20);
                    let node = holdfast_proto::v1::NodeSpec {
                        node_id: 99,
                        client_address: big,
                        peer_address: String::new(),
                    };

                    let refused = client.add_learner(node).await.err();
                    let refused = refused.context("a message of 4 MiB was accepted")?.to_string();
                    let seen =
                        format!("refused: {}", refused.chars().take(120).collect::<String>());
                    return Ok(Injection::observed(&hit, target, seen));
                }
            };

            let after = server.usage().map_or(0, |usage| usage.descriptors);
            let seen =
                format!("{opened} connections; its descriptors rose from {before} to {after}");
            Ok(if opened > 100 && after > before {
                Injection::observed(&hit, target, seen)
            } else {
                Injection::unobserved(&hit, target, seen)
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
