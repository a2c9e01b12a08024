//! A name server for each host, through which the servers find each other.
//!
//! The hosts share the machine's `/etc/resolv.conf`. Each host therefore gets the addresses in that
//! file on its own loopback interface, where a dnsmasq answers.

use std::net::IpAddr;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;

use super::command::{call_blocking, find};
use super::files;
use super::network::Network;
use super::registry::Registry;

/// Time allowed for a name server to answer its first query.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the name under which the other servers reach a host.
pub(super) fn host_name(host: u64) -> String {
    format!("host-{host}.chaos.test")
}

/// Returns the reason why the hosts cannot have name servers, or `None` if they can.
pub fn missing_reason() -> Option<String> {
    if find("dnsmasq").is_none() {
        return Some("no program dnsmasq (Debian package dnsmasq-base)".to_owned());
    }

    // Programs reach systemd-resolved through a socket file, which network namespaces do not
    // isolate. It would therefore answer for every host, in place of the host's own name server.
    let sources = std::fs::read_to_string("/etc/nsswitch.conf").unwrap_or_default();
    let uses_resolved =
        sources.lines().any(|line| line.starts_with("hosts:") && line.contains("resolve"));
    uses_resolved.then(|| "this machine resolves names with systemd-resolved".to_owned())
}

/// Starts the name server of a host, waits until it answers, and returns its process id. `records`
/// has the address of each host by its number.
pub(super) fn start(
    registry: &Registry,
    network: &Network,
    records: &[(u64, String)],
) -> anyhow::Result<u32> {
    let configuration = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let addresses = configuration
        .lines()
        .filter_map(|line| line.strip_prefix("nameserver"))
        .filter_map(|address| address.trim().parse::<IpAddr>().ok());
    for address in addresses {
        let address = address.to_string();
        call_blocking(
            "ip",
            &["-n", &network.namespace, "addr", "replace", &address, "dev", "lo"],
            "",
        )?;
    }

    let [nsenter, namespace] = network.enter();
    let mut command = Command::new(&nsenter);
    command.arg(&namespace).arg(find("dnsmasq").context("no program dnsmasq")?);
    command.args(["--keep-in-foreground", "--conf-file=/dev/null", "--pid-file=", "--user=root"]);
    command.args(["--no-resolv", "--no-hosts", "--local=/#/"]);
    command
        .args(records.iter().map(|(host, ip)| format!("--host-record={},{ip}", host_name(*host))));
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);

    let pid = command.spawn().context("running dnsmasq")?.id();
    registry.register_process(pid);

    let query = [namespace.as_str(), "getent", "ahostsv4", &host_name(1)];
    let answers = files::wait_until(START_TIMEOUT, || call_blocking(&nsenter, &query, "").is_ok());
    anyhow::ensure!(answers, "the name server in {} does not answer", network.namespace);
    Ok(pid)
}
