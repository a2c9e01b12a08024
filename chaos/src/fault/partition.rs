//! Network partitions, implemented with nft in the hosts' namespaces or with proxy rules.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::task::JoinHandle;

use super::{
    EFFECT_TIMEOUT, Fault, Injection, Step, TargetSelector, poll_until, restart_stopped, targets,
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
    call_with(&program, &[&namespace, "nft", "-f", "-"], rules).await.map(drop)
}

/// Returns the number of packets that the harness's rules have counted on a host.
pub(crate) async fn counted(server: &Server, table: &str) -> anyhow::Result<u64> {
    let [program, namespace] = network(server)?.enter();
    let args = [&namespace, "nft", "list", "table", table, "chaos"];
    let listed = call(&program, &args).await?;
    Ok(sum_of_packets(&listed))
}

fn sum_of_packets(listed: &str) -> u64 {
    let mut words = listed.split_whitespace();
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
            sum += counted(server, table).await.unwrap_or(0);
        }
        (sum > 0).then_some(sum)
    })
    .await
}

/// Builds an nft table with one rule per line; nft rejects several on one line.
fn table(rules: &[String]) -> String {
    let (inputs, outputs): (Vec<_>, Vec<_>) = rules.iter().partition(|rule| rule.contains("saddr"));
    let lines = |rules: Vec<&String>| {
        rules.into_iter().fold(String::new(), |text, rule| text + rule + "\n")
    };

    format!(
        "{CLEAR}table inet chaos {{\n\
         chain in {{\ntype filter hook input priority 0; policy accept;\n{}}}\n\
         chain out {{\ntype filter hook output priority 0; policy accept;\n{}}}\n}}\n",
        lines(inputs),
        lines(outputs)
    )
}

/// Returns rules that cut a host off from the given addresses in both directions.
fn isolate(from: &[String]) -> Vec<String> {
    let both = |address: &String| {
        [format!("ip saddr {address} counter drop"), format!("ip daddr {address} counter drop")]
    };
    from.iter().flat_map(both).collect()
}

fn address(server: &Server) -> anyhow::Result<String> {
    Ok(network(server)?.address.clone())
}

fn others(world: &World, server: &Server) -> anyhow::Result<Vec<String>> {
    let others = world.all().filter(|other| other.host != server.host);
    others.map(address).collect()
}

impl Partition {
    /// Returns the hosts that get rules, each with its rules, and a description of the target.
    async fn plan<'a>(
        &self,
        world: &'a World,
        rng: &mut StdRng,
    ) -> anyhow::Result<(Vec<(&'a Server, Vec<String>)>, String)> {
        let (hit, name) = targets(world, self.selector(), rng).await?;

        let mut plan = Vec::new();
        match (self.cut, hit.as_slice()) {
            (Cut::Bridge, [follower, leader]) => {
                plan.push((*leader, isolate(&[address(follower)?])));
            }
            (Cut::OneWay, [follower, leader]) => {
                let rule = format!("ip saddr {} counter drop", address(leader)?);
                plan.push((*follower, vec![rule]));
            }
            (Cut::Host, [leader]) => plan.push((*leader, isolate(&["10.77.0.0/24".to_owned()]))),
            (Cut::NewOnly, [leader]) => {
                let rule = |to: &String| format!("ip daddr {to} ct state new counter drop");
                plan.push((*leader, others(world, leader)?.iter().map(rule).collect()));
            }
            (Cut::Resets, [leader]) => {
                let rule = |to: &String| {
                    let reset = "meta l4proto tcp counter reject with tcp reset";
                    [format!("ip saddr {to} {reset}"), format!("ip daddr {to} {reset}")]
                };
                plan.push((*leader, others(world, leader)?.iter().flat_map(rule).collect()));
            }
            (_, hit) => {
                for server in hit {
                    plan.push((*server, isolate(&others(world, server)?)));
                }
            }
        }

        Ok((plan, name))
    }
}

/// Toggles the rules until the task is aborted.
fn flap(namespace: [String; 2], rules: String, pauses: Vec<u64>) -> JoinHandle<()> {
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
    async fn by_nft(&mut self, world: &World, rng: &mut StdRng) -> anyhow::Result<Injection> {
        let (plan, name) = self.plan(world, rng).await?;
        let hosts: Vec<&Server> = plan.iter().map(|(server, _)| *server).collect();

        for (server, rules) in &plan {
            load_rules(server, &table(rules)).await?;
        }
        if self.cut == Cut::NewOnly {
            // Kill the established connections, so that the leader has to open new ones.
            let (leader, _) = plan.first().context("no target server")?;
            let [program, namespace] = network(leader)?.enter();
            let args = [&namespace, "ss", "-K", "dst", "10.77.0.0/25", "dport", "=", "7402"];
            drop(call(&program, &args).await);
        }

        let seen = watch_counters(&hosts, "inet").await;
        if self.cut == Cut::Flapping
            && let Some((server, rules)) = plan.first()
        {
            self.flapping = Some(flap(network(server)?.enter(), table(rules), pauses(rng)));
        }

        Ok(match seen {
            Some(packets) => {
                Injection::observed(&hosts, name, format!("{packets} packets counted"))
            }
            None => Injection::unobserved(&hosts, name, "no packet was counted"),
        })
    }

    /// Injects the partition at the proxy.
    async fn by_proxy(
        &mut self,
        world: &World,
        proxy: &Arc<Proxy>,
        rng: &mut StdRng,
    ) -> anyhow::Result<Injection> {
        let (mut hit, name) = targets(world, self.selector(), rng).await?;
        let hosts: Vec<u64> = world.all().map(|server| server.host).collect();
        let hit_hosts: Vec<u64> = hit.iter().map(|server| server.host).collect();
        let rules = rules(self.cut, &hit_hosts, &hosts);

        if self.cut == Cut::NewOnly {
            // Reset the established connections, so that the leader has to open new ones.
            let reset = |rule: &Rule| Rule { reset: true, ..*rule };
            proxy.set(rules.iter().map(|(ends, rule)| (*ends, reset(rule))).collect());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        proxy.set(rules.clone());

        // As with nft, only a host that has its own rules counts as faulty.
        match self.cut {
            Cut::Bridge => drop(hit.remove(0)),
            Cut::OneWay => hit.truncate(1),
            _ => {}
        }

        let seen = poll_until(EFFECT_TIMEOUT, || async {
            Some(proxy.touched()).filter(|count| *count > 0)
        })
        .await;
        if self.cut == Cut::Flapping {
            let proxy = Arc::clone(proxy);
            let pauses = pauses(rng);
            self.flapping = Some(tokio::spawn(async move {
                for (turn, pause) in pauses.into_iter().enumerate() {
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                    proxy.set(if turn % 2 == 0 { Rules::new() } else { rules.clone() });
                }
            }));
        }

        Ok(match seen {
            Some(touched) => Injection::observed(
                &hit,
                name,
                format!("{touched} chunks or connections held or reset"),
            ),
            // If only root may inspect the servers' processes, the proxy cannot attribute their
            // connections.
            None => Injection::unobserved(
                &hit,
                name,
                "nothing was held; is /proc/PID/fd of the servers readable?",
            ),
        })
    }
}

fn pauses(rng: &mut StdRng) -> Vec<u64> {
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
    let mut insert = |from: u64, to: u64| {
        rules.insert(Ends { from, to }, rule);
    };
    match (cut, hit) {
        (Cut::Bridge, [follower, leader]) => {
            insert(*follower, *leader);
            insert(*leader, *follower);
        }
        (Cut::OneWay, [follower, leader]) => insert(*leader, *follower),
        (_, hit) => {
            for host in hit {
                for other in hosts.iter().filter(|other| *other != host) {
                    insert(*host, *other);
                    if cut != Cut::NewOnly {
                        insert(*other, *host);
                    }
                }

                if cut == Cut::Host {
                    insert(*host, CLIENTS);
                    insert(CLIENTS, *host);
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
                Some(proxy) => self.by_proxy(world, proxy, rng).await,
                None => self.by_nft(world, rng).await,
            }
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            if let Some(task) = self.flapping.take() {
                task.abort();
                // The task may be between two commands. Once it has ended, no further command runs.
                drop(task.await);
            }

            if let Some(proxy) = world.proxy() {
                let touched = proxy.touched();
                proxy.set(Rules::new());
                restart_stopped(world).await?;
                return Ok(format!("{touched} chunks or connections held or reset in all"));
            }

            let sum = AtomicU64::new(0);
            for server in world.servers().iter().filter(|server| server.network.is_some()) {
                sum.fetch_add(counted(server, "inet").await.unwrap_or(0), Ordering::SeqCst);
                load_rules(server, CLEAR).await?;
            }

            restart_stopped(world).await?;
            Ok(format!("{} packets counted in all", sum.into_inner()))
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
        let text = table(&isolate(&["10.77.0.2".to_owned()]));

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
