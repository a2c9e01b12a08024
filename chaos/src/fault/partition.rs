//! Network partitions, implemented with nft in the hosts' namespaces or with proxy rules.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::task::JoinHandle;

use super::{
    EFFECT_TIMEOUT, Fault, Injection, Step, TargetSelector, Targets, poll_until, restart_stopped,
    select_targets,
};
use crate::env::command::{call, call_with};
use crate::env::network::Network;
use crate::env::proxy::{CLIENTS, Ends, Proxy, Rule, Rules};
use crate::env::{Server, World};

/// Removes the harness's rules, whether or not any exist.
const CLEAR: &str = "table inet chaos\ndelete table inet chaos\n";

/// The links that a partition cuts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cut {
    /// The leader is cut off from the other servers, but not from clients.
    Leader,
    /// A follower is cut off from the other servers, but not from clients.
    Follower,
    /// The leader is cut off from the other servers and from clients.
    Host,
    /// All servers are cut off from each other.
    Everybody,
    /// The leader and a follower are cut off from each other, and both reach the third server.
    Bridge,
    /// Packets from the leader to a follower are dropped. The other direction works.
    OneWay,
    /// The leader cannot open new connections to the other servers; the rule does not affect
    /// established ones.
    NewOnly,
    /// Like `Leader`, but toggled about once a second.
    Flapping,
    /// Like `Leader`, but every packet is answered with a TCP reset.
    Resets,
}

pub(crate) struct Partition {
    cut: Cut,
    flapping: Option<JoinHandle<()>>,
}

impl Partition {
    pub(crate) const fn new(cut: Cut) -> Self {
        Self { cut, flapping: None }
    }

    const fn selector(&self) -> TargetSelector {
        match self.cut {
            Cut::Follower => TargetSelector::Follower,
            Cut::Everybody => TargetSelector::All,
            Cut::Bridge | Cut::OneWay => TargetSelector::Two,
            Cut::Leader | Cut::Host | Cut::NewOnly | Cut::Flapping | Cut::Resets => {
                TargetSelector::Leader
            }
        }
    }
}

pub(crate) fn network(server: &Server) -> anyhow::Result<&Network> {
    server.network.as_ref().context("the host has no network of its own")
}

/// Loads nft rules in a host's network namespace.
pub(crate) async fn load_rules(server: &Server, rules: &str) -> anyhow::Result<()> {
    let [program, namespace] = network(server)?.enter();
    call_with(&program, &[&namespace, "nft", "-f", "-"], rules).await?;
    Ok(())
}

/// Returns the number of packets that the harness's rules have counted on a host.
pub(crate) async fn read_packet_count(server: &Server, table: &str) -> anyhow::Result<u64> {
    let [program, namespace] = network(server)?.enter();
    let args = [&namespace, "nft", "list", "table", table, "chaos"];
    let listing = call(&program, &args).await?;
    Ok(sum_of_packets(&listing))
}

fn sum_of_packets(listing: &str) -> u64 {
    let mut words = listing.split_whitespace();
    let mut sum = 0;
    while let Some(word) = words.next() {
        if word == "packets" {
            sum += words.next().and_then(|count| count.parse::<u64>().ok()).unwrap_or(0);
        }
    }

    sum
}

/// Waits until the rules have counted a packet on one of the hosts.
pub(crate) async fn watch_counters(servers: &[&Server], table: &str) -> Option<u64> {
    poll_until(EFFECT_TIMEOUT, || async {
        let mut sum = 0;
        for server in servers {
            sum += read_packet_count(server, table).await.unwrap_or(0);
        }
        (sum > 0).then_some(sum)
    })
    .await
}

/// Builds an nft table with one rule per line; nft rejects several on one line.
fn format_table(rules: &[String]) -> String {
    let mut inputs = String::new();
    let mut outputs = String::new();
    for rule in rules {
        let chain = if rule.contains("saddr") { &mut inputs } else { &mut outputs };
        chain.push_str(rule);
        chain.push('\n');
    }

    format!(
        "{CLEAR}table inet chaos {{\n\
         chain in {{\ntype filter hook input priority 0; policy accept;\n{inputs}}}\n\
         chain out {{\ntype filter hook output priority 0; policy accept;\n{outputs}}}\n}}\n"
    )
}

/// Returns rules that cut a host off from the given addresses in both directions.
fn isolation_rules(from: &[String]) -> Vec<String> {
    let mut rules = Vec::new();
    for address in from {
        rules.push(format!("ip saddr {address} counter drop"));
        rules.push(format!("ip daddr {address} counter drop"));
    }
    rules
}

fn address(server: &Server) -> anyhow::Result<String> {
    Ok(network(server)?.address.clone())
}

fn other_addresses(world: &World, server: &Server) -> anyhow::Result<Vec<String>> {
    world.all().filter(|other| other.host != server.host).map(address).collect()
}

/// The nft rules that implement a partition.
struct Plan<'a> {
    /// The hosts that get rules, each with its rules.
    host_rules: Vec<(&'a Server, Vec<String>)>,
    /// Human-readable description of the target.
    name: String,
}

impl Partition {
    /// Selects the targets and returns the rules that cut them off.
    async fn plan<'a>(&self, world: &'a World, rng: &mut StdRng) -> anyhow::Result<Plan<'a>> {
        let Targets { servers, name } = select_targets(world, self.selector(), rng).await?;

        let mut host_rules = Vec::new();
        match (self.cut, servers.as_slice()) {
            (Cut::Bridge, [follower, leader]) => {
                host_rules.push((*leader, isolation_rules(&[address(follower)?])));
            }
            (Cut::OneWay, [follower, leader]) => {
                let rule = format!("ip saddr {} counter drop", address(leader)?);
                host_rules.push((*follower, vec![rule]));
            }
            (Cut::Host, [leader]) => {
                host_rules.push((*leader, isolation_rules(&["10.77.0.0/24".to_owned()])))
            }
            (Cut::NewOnly, [leader]) => {
                let rules = other_addresses(world, leader)?
                    .iter()
                    .map(|to| format!("ip daddr {to} ct state new counter drop"))
                    .collect();
                host_rules.push((*leader, rules));
            }
            (Cut::Resets, [leader]) => {
                let reset = "meta l4proto tcp counter reject with tcp reset";
                let mut rules = Vec::new();
                for other in other_addresses(world, leader)? {
                    rules.push(format!("ip saddr {other} {reset}"));
                    rules.push(format!("ip daddr {other} {reset}"));
                }
                host_rules.push((*leader, rules));
            }
            (_, servers) => {
                for server in servers {
                    host_rules.push((*server, isolation_rules(&other_addresses(world, server)?)));
                }
            }
        }

        Ok(Plan { host_rules, name })
    }
}

/// Toggles the rules until the task is aborted.
fn spawn_flapping(namespace: [String; 2], rules: String, pauses: Vec<u64>) -> JoinHandle<()> {
    tokio::spawn(async move {
        let [program, namespace] = namespace;
        for (turn, pause) in pauses.into_iter().enumerate() {
            tokio::time::sleep(Duration::from_millis(pause)).await;
            let input = if turn % 2 == 0 { CLEAR } else { rules.as_str() };
            let args = [namespace.as_str(), "nft", "-f", "-"];
            if let Err(error) = call_with(&program, &args, input).await {
                tracing::warn!("flapping: {error:#}");
            }
        }
    })
}

impl Partition {
    /// Injects the partition in the hosts' network namespaces.
    async fn inject_with_nft(
        &mut self,
        world: &World,
        rng: &mut StdRng,
    ) -> anyhow::Result<Injection> {
        let Plan { host_rules, name } = self.plan(world, rng).await?;
        let hosts: Vec<&Server> = host_rules.iter().map(|(server, _)| *server).collect();

        for (server, rules) in &host_rules {
            load_rules(server, &format_table(rules)).await?;
        }
        if self.cut == Cut::NewOnly {
            // Kill the established connections, so that the leader has to open new ones.
            let (leader, _) = host_rules.first().context("no target server")?;
            let [program, namespace] = network(leader)?.enter();
            let args = [&namespace, "ss", "-K", "dst", "10.77.0.0/25", "dport", "=", "7402"];
            drop(call(&program, &args).await);
        }

        let seen = watch_counters(&hosts, "inet").await;
        if self.cut == Cut::Flapping
            && let Some((server, rules)) = host_rules.first()
        {
            self.flapping = Some(spawn_flapping(
                network(server)?.enter(),
                format_table(rules),
                random_pauses(rng),
            ));
        }

        Ok(match seen {
            Some(packets) => {
                Injection::observed(&hosts, name, format!("{packets} packets counted"))
            }
            None => Injection::unobserved(&hosts, name, "no packet was counted"),
        })
    }

    /// Injects the partition at the proxy.
    async fn inject_at_proxy(
        &mut self,
        world: &World,
        proxy: &Arc<Proxy>,
        rng: &mut StdRng,
    ) -> anyhow::Result<Injection> {
        let Targets { mut servers, name } = select_targets(world, self.selector(), rng).await?;
        let hosts: Vec<u64> = world.all().map(|server| server.host).collect();
        let hit_hosts: Vec<u64> = servers.iter().map(|server| server.host).collect();
        let rules = rules(self.cut, &hit_hosts, &hosts);

        if self.cut == Cut::NewOnly {
            // Reset the established connections, so that the leader has to open new ones.
            let resets =
                rules.iter().map(|(ends, rule)| (*ends, Rule { reset: true, ..*rule })).collect();
            proxy.set_rules(resets);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        proxy.set_rules(rules.clone());

        // Report the same faulty host as `inject_with_nft`, which reports the host that gets the
        // rules: the leader for `Bridge` and the follower for `OneWay`. Here `servers` is
        // `[follower, leader]`.
        match self.cut {
            Cut::Bridge => drop(servers.remove(0)),
            Cut::OneWay => servers.truncate(1),
            _ => {}
        }

        let seen = poll_until(EFFECT_TIMEOUT, || async {
            Some(proxy.touched()).filter(|count| *count > 0)
        })
        .await;
        if self.cut == Cut::Flapping {
            let proxy = Arc::clone(proxy);
            let pauses = random_pauses(rng);
            self.flapping = Some(tokio::spawn(async move {
                for (turn, pause) in pauses.into_iter().enumerate() {
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                    proxy.set_rules(if turn % 2 == 0 { Rules::new() } else { rules.clone() });
                }
            }));
        }

        Ok(match seen {
            Some(touched) => Injection::observed(
                &servers,
                name,
                format!("{touched} chunks or connections held or reset"),
            ),
            // The usual cause is that only root may inspect the servers' processes. The proxy then
            // cannot tell which server opened a connection, so no rule matches.
            None => Injection::unobserved(
                &servers,
                name,
                "nothing was held; is /proc/PID/fd of the servers readable?",
            ),
        })
    }
}

fn random_pauses(rng: &mut StdRng) -> Vec<u64> {
    (0..200).map(|_| rng.random_range(200..1500)).collect()
}

/// Returns the proxy rules that cut off the hosts in `hit`, which are in selection order: a
/// follower before the leader.
fn rules(cut: Cut, hit: &[u64], hosts: &[u64]) -> Rules {
    let rule = match cut {
        Cut::Resets => Rule { reset: true, ..Rule::default() },
        Cut::NewOnly => Rule { no_new: true, ..Rule::default() },
        _ => Rule { hold: true, ..Rule::default() },
    };

    let mut rules = Rules::new();
    let mut add_rule = |from: u64, to: u64| {
        rules.insert(Ends { from, to }, rule);
    };
    match (cut, hit) {
        (Cut::Bridge, [follower, leader]) => {
            add_rule(*follower, *leader);
            add_rule(*leader, *follower);
        }
        (Cut::OneWay, [follower, leader]) => add_rule(*leader, *follower),
        (_, hit) => {
            for host in hit {
                for other in hosts.iter().filter(|other| *other != host) {
                    add_rule(*host, *other);
                    if cut != Cut::NewOnly {
                        add_rule(*other, *host);
                    }
                }

                if cut == Cut::Host {
                    add_rule(*host, CLIENTS);
                    add_rule(CLIENTS, *host);
                }
            }
        }
    }

    rules
}

impl Fault for Partition {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            match world.proxy() {
                Some(proxy) => self.inject_at_proxy(world, proxy, rng).await,
                None => self.inject_with_nft(world, rng).await,
            }
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            if let Some(task) = self.flapping.take() {
                task.abort();
                // Wait until the task has ended, so that it cannot install the rules again after
                // they are cleared below.
                drop(task.await);
            }

            if let Some(proxy) = world.proxy() {
                let touched = proxy.touched();
                proxy.set_rules(Rules::new());
                restart_stopped(world).await?;
                return Ok(format!("{touched} chunks or connections held or reset in all"));
            }

            let mut sum = 0;
            for server in world.servers().iter().filter(|server| server.network.is_some()) {
                sum += read_packet_count(server, "inet").await.unwrap_or(0);
                load_rules(server, CLEAR).await?;
            }

            restart_stopped(world).await?;
            Ok(format!("{sum} packets counted in all"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packet_counters_of_all_rules_are_summed() {
        let listed = "table inet chaos {\n chain in {\n \
                      ip saddr 10.77.0.2 counter packets 12 bytes 900 drop\n\
                      ip saddr 10.77.0.3 counter packets 30 bytes 1 drop\n }\n}";
        assert_eq!(sum_of_packets(listed), 42);
    }

    #[test]
    fn table_has_one_rule_per_line_and_clears_the_old_table() {
        let text = format_table(&isolation_rules(&["10.77.0.2".to_owned()]));

        assert!(text.starts_with(CLEAR), "{text}");
        assert!(text.lines().all(|line| line.matches("counter").count() <= 1), "{text}");
        let (before, after) = text.split_once("chain out").unwrap();
        assert!(before.contains("saddr") && !before.contains("daddr"), "{text}");
        assert!(after.contains("daddr") && !after.contains("saddr"), "{text}");
    }

    #[test]
    fn proxy_rules_cut_the_same_links_as_nft_rules() {
        let hosts = [1, 2, 3, 4];
        let cut = |cut, hit: &[u64]| {
            let links = rules(cut, hit, &hosts).into_keys();
            links.map(|ends| (ends.from, ends.to)).collect::<Vec<_>>()
        };

        assert_eq!(cut(Cut::Bridge, &[2, 1]), [(1, 2), (2, 1)]);
        assert_eq!(cut(Cut::OneWay, &[2, 1]), [(1, 2)], "from the leader to the follower");
        assert_eq!(cut(Cut::Leader, &[1]), [(1, 2), (1, 3), (1, 4), (2, 1), (3, 1), (4, 1)]);
        assert_eq!(cut(Cut::NewOnly, &[1]), [(1, 2), (1, 3), (1, 4)]);
        assert!(cut(Cut::Host, &[1]).contains(&(CLIENTS, 1)));
        assert_eq!(cut(Cut::Everybody, &[1, 2, 3]).len(), 12);
    }
}
