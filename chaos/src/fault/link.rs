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
    EFFECT_TIMEOUT, Fault, Injection, Step, TargetSelector, Targets, poll_until, restart_stopped,
    select_targets,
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
async fn measure_connect_time(server: &Server) -> anyhow::Result<Duration> {
    let before = Instant::now();
    let connection = tokio::net::TcpStream::connect(&server.addresses.http);
    drop(tokio::time::timeout(EFFECT_TIMEOUT, connection).await??);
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
    let executable =
        find_own_program().context("this program must have the name holdfast-chaos")?;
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
    async fn wait_for_delay(server: &Server, before: Duration, base: u64) -> Option<String> {
        poll_until(EFFECT_TIMEOUT, || async {
            let current = measure_connect_time(server).await.ok()?;
            if current <= before || current < Duration::from_millis(base) {
                return None;
            }
            Some(format!("a connection takes {current:.1?}, it took {before:.1?}"))
        })
        .await
    }
}

/// Returns the path of the `holdfast-chaos` binary, also when called from a test.
fn find_own_program() -> Option<std::path::PathBuf> {
    let executable = std::env::current_exe().ok()?;
    let name = "holdfast-chaos";
    executable.ancestors().skip(1).take(2).map(|dir| dir.join(name)).find(|path| path.is_file())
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
    let mut rules = Rules::new();
    for other in others {
        let inbound = Ends { from: other, to: host };
        rules.insert(inbound, incoming);
        rules.insert(inbound.reversed(), outgoing);
    }

    Some(rules)
}

impl Link {
    async fn inject_at_proxy(
        &self,
        world: &World,
        proxy: &Proxy,
        rng: &mut StdRng,
    ) -> anyhow::Result<Injection> {
        let Targets { servers, name: target } =
            select_targets(world, TargetSelector::Any, rng).await?;
        let host = servers.first().context("no target server")?.host;
        let hosts: Vec<u64> = world.all().map(|server| server.host).collect();
        proxy.set_rules(rules(self.degradation, host, &hosts).context("a proxy can't do that")?);

        let touched = poll_until(EFFECT_TIMEOUT, || async {
            Some(proxy.touched()).filter(|count| *count > 0)
        })
        .await;
        Ok(match touched {
            Some(touched) => {
                Injection::observed(&servers, target, format!("{touched} chunks were delayed"))
            }
            None => Injection::unobserved(&servers, target, "nothing was delayed"),
        })
    }
}

impl Fault for Link {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            if let Some(proxy) = world.proxy() {
                return self.inject_at_proxy(world, proxy, rng).await;
            }

            let Targets { servers, name: target } =
                select_targets(world, TargetSelector::Any, rng).await?;
            let server = *servers.first().context("no target server")?;
            let describe_count =
                |count: Option<u64>| count.map(|count| format!("{count} packets counted"));

            let seen = match self.degradation {
                Degradation::Loss => {
                    load_rules(server, LOSS).await?;
                    describe_count(watch_counters(&servers, "inet").await)
                }
                Degradation::Duplicates => {
                    load_rules(server, DUPLICATES).await?;
                    describe_count(watch_counters(&servers, "netdev").await)
                }
                Degradation::Thin => {
                    let limit = ["rate", "256kbit", "burst", "4kb", "latency", "400ms"];
                    let add = ["tc", "qdisc", "replace", "dev", INTERFACE, "root", "tbf"];
                    run_in_namespace(server, &[&add[..], &limit].concat()).await?;
                    poll_until(EFFECT_TIMEOUT, || throttled_packets(server))
                        .await
                        .map(|count| format!("{count} packets were throttled"))
                }
                Degradation::Delay | Degradation::Jitter => {
                    let (base, jitter) =
                        if self.degradation == Degradation::Delay { (50, 0) } else { (5, 100) };
                    let before = measure_connect_time(server).await?;
                    self.delayer =
                        Some(delay_incoming(world, server, "0.0.0.0/0", base, jitter).await?);
                    Self::wait_for_delay(server, before, base).await
                }
            };

            Ok(match seen {
                Some(seen) => Injection::observed(&servers, target, seen),
                None => Injection::unobserved(&servers, target, "no packet was touched"),
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            if let Some(proxy) = world.proxy() {
                proxy.set_rules(Rules::new());
            }

            for server in world.servers().iter().filter(|server| server.network.is_some()) {
                load_rules(server, CLEAR).await?;
                match self.degradation {
                    Degradation::Thin => {
                        // Only one of the hosts has the qdisc. The command fails on the others, so
                        // ignore its result.
                        let delete = ["tc", "qdisc", "del", "dev", INTERFACE, "root"];
                        drop(run_in_namespace(server, &delete).await);
                    }
                    Degradation::Delay | Degradation::Jitter => {
                        run_in_namespace(server, &["iptables-legacy", "-F", "INPUT"]).await?;
                    }
                    Degradation::Loss | Degradation::Duplicates => {}
                }
            }

            // Stop the delayer after removing the rules that send packets to it. If no delayer is
            // running, packets bypass the queue (`--queue-bypass`).
            if let Some(mut delayer) = self.delayer.take() {
                delayer.kill().await.context("ending the delayer")?;
            }

            restart_stopped(world).await
        })
    }
}

/// Returns the number of packets that a host's bandwidth limit has throttled, if there are any.
async fn throttled_packets(server: &Server) -> Option<u64> {
    let show = ["tc", "-s", "qdisc", "show", "dev", INTERFACE];
    let statistics = run_in_namespace(server, &show).await.ok()?;
    let count: u64 = statistics.split("overlimits ").nth(1)?.split(' ').next()?.parse().ok()?;
    (count > 0).then_some(count)
}

/// A delayed packet.
struct DelayedPacket {
    until: Instant,
    number: u64,
    packet: nfq::Message,
}

impl PartialEq for DelayedPacket {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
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
        self.until.cmp(&other.until).then(self.number.cmp(&other.number))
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
            // When another fault removes a chain of rules, the kernel discards the packets that are
            // held here. It then refuses the verdicts for these packets with this error, which is
            // harmless.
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
