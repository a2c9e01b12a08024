//! Degraded links: packet loss, duplication, low bandwidth and delay.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use nfq::{Queue, Verdict};
use rand::RngExt as _;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::process::{Child, Command};

use super::partition::{load_rules, network, watch_counters};
use super::{
    EFFECT_TIMEOUT, Fault, Injection, Step, TargetSelector, poll_until, restart_stopped, targets,
};
use crate::env::command::call;
use crate::env::network::INTERFACE;
use crate::env::proxy::{CLIENTS, Ends, Proxy, Rule, Rules};
use crate::env::{Server, World};

/// The kind of degradation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Degradation {
    /// 20% of the packets are lost.
    Loss,
    /// Each packet is sent twice.
    Duplicates,
    /// The bandwidth is limited to 256 kbit/s.
    Thin,
    /// Each packet is delayed by 50 ms.
    Delay,
    /// Each packet is delayed by 5 to 105 ms, which reorders packets.
    Jitter,
}

/// Degrades one host's link to all other hosts and to the clients.
pub(crate) struct Link {
    degradation: Degradation,
    delayer: Option<Child>,
}

impl Link {
    pub(crate) const fn new(degradation: Degradation) -> Self {
        Self { degradation, delayer: None }
    }
}

const QUEUE: &str = "5";
const LOSS: &str = "table inet chaos\ndelete table inet chaos\ntable inet chaos {\n\
    chain in {\ntype filter hook input priority 0; policy accept;\n\
    iifname \"e0\" meta l4proto tcp numgen random mod 100 < 20 counter drop\n}\n}\n";
const DUPLICATES: &str = "table netdev chaos\ndelete table netdev chaos\ntable netdev chaos {\n\
    chain out {\ntype filter hook egress device \"e0\" priority 0; policy accept;\n\
    meta l4proto tcp counter dup to \"e0\"\n}\n}\n";
const CLEAR: &str = "table inet chaos\ndelete table inet chaos\n\
    table netdev chaos\ndelete table netdev chaos\n";

pub(super) async fn run_in_namespace(server: &Server, words: &[&str]) -> anyhow::Result<String> {
    let [program, namespace] = network(server)?.enter();
    call(&program, &[&[namespace.as_str()], words].concat()).await
}

/// Measures the time to establish a connection to a server.
async fn connect_time(server: &Server) -> anyhow::Result<Duration> {
    let before = Instant::now();
    let connected = tokio::net::TcpStream::connect(&server.addresses.http);
    drop(tokio::time::timeout(EFFECT_TIMEOUT, connected).await??);
    Ok(before.elapsed())
}

/// Delays the packets that a host receives from `sources`, a comma-separated list of networks, by
/// `base` plus up to `jitter` milliseconds. Returns the process that holds the packets.
pub(super) async fn delay_incoming(
    world: &World,
    server: &Server,
    sources: &str,
    base: u64,
    jitter: u64,
) -> anyhow::Result<Child> {
    let [program, namespace] = network(server)?.enter();
    let executable = own_program().context("this program must have the name holdfast-chaos")?;
    let numbers = [QUEUE.to_owned(), base.to_string(), jitter.to_string()];

    let mut command = Command::new(program);
    command.arg(namespace).arg(executable).arg("delay-packets").args(numbers);
    command.stdin(Stdio::null()).kill_on_drop(true);
    let delayer = command.process_group(0).spawn().context("starting the delayer")?;
    world.registry().register_process(delayer.id().unwrap_or(0));

    let add = ["iptables-legacy", "-A", "INPUT", "-i", INTERFACE, "-s", sources];
    let rule = ["-p", "tcp", "-j", "NFQUEUE", "--queue-num", QUEUE, "--queue-bypass"];
    run_in_namespace(server, &[add, rule].concat()).await?;
    Ok(delayer)
}

impl Link {
    async fn seen_delayed(server: &Server, before: Duration, base: u64) -> Option<String> {
        poll_until(EFFECT_TIMEOUT, || async {
            let current = connect_time(server).await.ok()?;
            let enough = current > before && current >= Duration::from_millis(base);
            enough.then(|| format!("a connection takes {current:.1?}, it took {before:.1?}"))
        })
        .await
    }
}

/// Returns the path of the `holdfast-chaos` binary, also when called from a test.
fn own_program() -> Option<std::path::PathBuf> {
    let executable = std::env::current_exe().ok()?;
    let name = "holdfast-chaos";
    let dirs = executable.ancestors().skip(1).take(2);
    dirs.map(|dir| dir.join(name)).find(|path| path.is_file())
}

/// Returns the proxy rules that degrade a host's link, or `None` if the proxy cannot emulate the
/// fault.
fn rules(degradation: Degradation, host: u64, hosts: &[u64]) -> Option<Rules> {
    let (incoming, outgoing) = match degradation {
        Degradation::Delay => (Rule { delay_ms: 50, ..Rule::default() }, Rule::default()),
        Degradation::Jitter => {
            (Rule { delay_ms: 5, jitter_ms: 100, ..Rule::default() }, Rule::default())
        }
        Degradation::Thin => (Rule::default(), Rule { rate: Some(32_000), ..Rule::default() }),
        Degradation::Loss | Degradation::Duplicates => return None,
    };

    let others = hosts.iter().copied().filter(|other| *other != host).chain([CLIENTS]);
    let both_directions = |other| {
        let inbound = Ends { from: other, to: host };
        [(inbound, incoming), (inbound.reversed(), outgoing)]
    };
    Some(others.flat_map(both_directions).collect())
}

impl Link {
    async fn by_proxy(
        &self,
        world: &World,
        proxy: &Proxy,
        rng: &mut StdRng,
    ) -> anyhow::Result<Injection> {
        let (hit, target) = targets(world, TargetSelector::Any, rng).await?;
        let host = hit.first().context("no target server")?.host;
        let hosts: Vec<u64> = world.all().map(|server| server.host).collect();
        proxy.set(rules(self.degradation, host, &hosts).context("a proxy can't do that")?);

        let touched = poll_until(EFFECT_TIMEOUT, || async {
            Some(proxy.touched()).filter(|count| *count > 0)
        })
        .await;
        Ok(match touched {
            Some(touched) => {
                Injection::observed(&hit, target, format!("{touched} chunks were delayed"))
            }
            None => Injection::unobserved(&hit, target, "nothing was delayed"),
        })
    }
}

impl Fault for Link {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            if let Some(proxy) = world.proxy() {
                return self.by_proxy(world, proxy, rng).await;
            }

            let (hit, target) = targets(world, TargetSelector::Any, rng).await?;
            let server = *hit.first().context("no target server")?;
            let counted =
                |count: Option<u64>| count.map(|count| format!("{count} packets counted"));

            let seen = match self.degradation {
                Degradation::Loss => {
                    load_rules(server, LOSS).await?;
                    counted(watch_counters(&hit, "inet").await)
                }
                Degradation::Duplicates => {
                    load_rules(server, DUPLICATES).await?;
                    counted(watch_counters(&hit, "netdev").await)
                }
                Degradation::Thin => {
                    let limit = ["rate", "256kbit", "burst", "4kb", "latency", "400ms"];
                    let add = ["tc", "qdisc", "replace", "dev", INTERFACE, "root", "tbf"];
                    run_in_namespace(server, &[&add[..], &limit].concat()).await?;
                    poll_until(EFFECT_TIMEOUT, || async {
                        let show = ["tc", "-s", "qdisc", "show", "dev", INTERFACE];
                        let statistics = run_in_namespace(server, &show).await.ok()?;
                        let over = statistics.split("overlimits ").nth(1)?.split(' ').next()?;
                        let over = over.parse::<u64>().ok().filter(|count| *count > 0)?;
                        Some(format!("{over} packets were throttled"))
                    })
                    .await
                }
                Degradation::Delay | Degradation::Jitter => {
                    let (base, jitter) =
                        if self.degradation == Degradation::Delay { (50, 0) } else { (5, 100) };
                    let before = connect_time(server).await?;
                    let delayer = delay_incoming(world, server, "0.0.0.0/0", base, jitter);
                    self.delayer = Some(delayer.await?);
                    Self::seen_delayed(server, before, base).await
                }
            };

            Ok(match seen {
                Some(seen) => Injection::observed(&hit, target, seen),
                None => Injection::unobserved(&hit, target, "no packet was touched"),
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            if let Some(proxy) = world.proxy() {
                proxy.set(Rules::new());
            }

            for server in world.servers().iter().filter(|server| server.network.is_some()) {
                load_rules(server, CLEAR).await?;
                match self.degradation {
                    Degradation::Thin => {
                        // This fails on a host without the qdisc, which is all but one.
                        let delete = ["tc", "qdisc", "del", "dev", INTERFACE, "root"];
                        drop(run_in_namespace(server, &delete).await);
                    }
                    Degradation::Delay | Degradation::Jitter => {
                        run_in_namespace(server, &["iptables-legacy", "-F", "INPUT"]).await?;
                    }
                    Degradation::Loss | Degradation::Duplicates => {}
                }
            }

            // Stop the delayer after removing the rules. Without a delayer, packets bypass the
            // queue.
            if let Some(mut delayer) = self.delayer.take() {
                delayer.kill().await.context("ending the delayer")?;
            }

            restart_stopped(world).await
        })
    }
}

/// A delayed packet.
struct DelayedPacket {
    until: Instant,
    number: u64,
    packet: nfq::Message,
}

impl DelayedPacket {
    const fn key(&self) -> (Instant, u64) {
        (self.until, self.number)
    }
}

impl PartialEq for DelayedPacket {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for DelayedPacket {}

impl PartialOrd for DelayedPacket {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for DelayedPacket {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.key().cmp(&other.key())
    }
}

/// Delays each packet of a netfilter queue. Runs until the process is killed.
pub fn delay_packets(queue: u16, base: u64, jitter: u64) -> anyhow::Result<()> {
    let mut packets = Queue::open().context("opening a queue of packets")?;
    packets.bind(queue).context("binding it")?;
    packets.set_nonblocking(true);

    let mut rng = StdRng::seed_from_u64(u64::from(queue));
    let mut waiting = BinaryHeap::new();
    let mut number = 0;

    loop {
        match packets.recv() {
            Ok(packet) => {
                let wait = base + if jitter > 0 { rng.random_range(0..=jitter) } else { 0 };
                let until = Instant::now() + Duration::from_millis(wait);
                waiting.push(Reverse(DelayedPacket { until, number, packet }));
                number += 1;
            }
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                std::thread::park_timeout(Duration::from_micros(500));
            }
            // The kernel discards the held packets when another fault removes a chain of rules, and
            // then refuses their verdicts.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).context("receiving a packet"),
        }

        while waiting.peek().is_some_and(|Reverse(first)| first.until <= Instant::now()) {
            let Some(Reverse(mut first)) = waiting.pop() else { break };
            first.packet.set_verdict(Verdict::Accept);
            packets.verdict(first.packet).context("letting a packet go")?;
        }
    }
}
