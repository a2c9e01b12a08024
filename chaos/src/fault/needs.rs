//! The machine capabilities that faults require, and probes for them.

use std::sync::OnceLock;

use crate::env::command::{call_blocking, find};

/// A capability that a fault requires of the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// Hosts with their own networks and disks: root, namespaces and loop devices.
    Hosts,
    /// nft, for rules in a host's network namespace.
    Nft,
    /// iptables-legacy, for packet queues.
    Queues,
    /// tc, for limiting bandwidth.
    Shaper,
    /// perl, for the ioctl that simulates a disk's power failure.
    Power,
    /// strace, with permission to attach.
    Strace,
    Freeze,
    FakeTime,
    /// bindfs, for a FUSE mount that stops responding.
    Fuse,
    /// dnsmasq, and a resolver that asks it.
    NameServers,
    /// The CPU and memory controllers of cgroups.
    Groups,
    /// If hosts have no network namespaces, the proxy is sufficient and the other listed needs do
    /// not apply.
    Proxy,
}

/// Returns the reason why the machine lacks a capability, or `None` if it has it. Each capability
/// is probed once.
pub(super) fn missing_reason(need: Need) -> Option<String> {
    // One cached result for each variant of `Need`.
    static FOUND: [OnceLock<Option<String>>; 12] = [const { OnceLock::new() }; 12];
    let cached = FOUND.get(need as usize)?;
    cached.get_or_init(|| probe(need)).clone()
}

fn require_program(name: &str, package: &str) -> Option<String> {
    if find(name).is_some() {
        return None;
    }
    Some(format!("no program {name} (Debian package {package})"))
}

fn try_command(label: &str, program: &str, args: &[&str], input: &str) -> Option<String> {
    let error = call_blocking(program, args, input).err()?;
    let text = format!("{error:#}");
    Some(format!("{label}: {}", text.lines().last().unwrap_or_default()))
}

/// Tries a script in a temporary network namespace.
fn try_in_namespace(label: &str, script: &str) -> Option<String> {
    try_command(label, "unshare", &["-n", "sh", "-ec", script], "")
}

fn probe(need: Need) -> Option<String> {
    let works_without_root = matches!(need, Need::Strace | Need::FakeTime | Need::Proxy);
    if !rustix::process::geteuid().is_root() && !works_without_root {
        return Some("not root".to_owned());
    }

    match need {
        Need::Hosts => require_program("ip", "iproute2")
            .or_else(|| require_program("nsenter", "util-linux"))
            .or_else(|| require_program("mkfs.ext4", "e2fsprogs"))
            .or_else(|| {
                try_in_namespace(
                    "veth",
                    "ip link add name v0 type veth peer name v1; ip link add name br0 type bridge",
                )
            })
            .or_else(|| try_command("loop devices", "losetup", &["-f"], "")),
        Need::Nft => require_program("nft", "nftables").or_else(|| {
            let rules = "table inet x {\nchain y {\ntype filter hook input priority 0;\n\
                         meta l4proto tcp numgen random mod 100 < 20 counter drop\n\
                         meta l4proto tcp counter reject with tcp reset\n}\n}\n";
            try_in_namespace("nft", &format!("nft -f - <<'END'\n{rules}END\n"))
        }),
        Need::Queues => require_program("iptables-legacy", "iptables").or_else(|| {
            let rule = "iptables-legacy -A INPUT -p tcp -j NFQUEUE --queue-num 5 --queue-bypass";
            try_in_namespace("NFQUEUE", rule)
        }),
        Need::Shaper => require_program("tc", "iproute2").or_else(|| {
            let add = "ip link add name e0 type veth peer name e1; \
                       tc qdisc add dev e0 root tbf rate 256kbit burst 4kb latency 400ms";
            try_in_namespace("tbf", add)
        }),
        Need::Power => require_program("perl", "perl-base"),
        Need::Strace => require_program("strace", "strace").or_else(|| {
            // Check that strace may attach to a sibling process, as it later does with the servers.
            // The exit codes 124 and 130 mean that it kept running until `timeout` interrupted it.
            let script = "sleep 5 & p=$!; timeout -s INT 0.3 strace -qq -o /dev/null -p $p; r=$?; \
                          kill $p; [ $r = 124 ] || [ $r = 130 ] || exit 1";
            try_command("strace -p", "sh", &["-c", script], "")
        }),
        Need::Freeze => require_program("fsfreeze", "util-linux"),
        Need::Fuse => require_program("bindfs", "bindfs").or_else(|| {
            let has_device = std::path::Path::new("/dev/fuse").exists();
            if has_device { None } else { Some("no /dev/fuse".to_owned()) }
        }),
        Need::NameServers => crate::env::name_servers::missing_reason(),
        Need::FakeTime => {
            let script = "LD_PRELOAD='/usr/$LIB/faketime/libfaketimeMT.so.1' FAKETIME=+7200 \
                          date +%s > /dev/null && ls /usr/lib/*/faketime/libfaketimeMT.so.1";
            try_command("no libfaketime (Debian package libfaketime)", "sh", &["-c", script], "")
        }
        Need::Groups => crate::env::cgroup::enable_controllers()
            .err()
            .map(|error| format!("cgroups: {error:#}")),
        Need::Proxy => None,
    }
}
