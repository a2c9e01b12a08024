//! The catalogue of fault kinds.

use super::copy::{Backup, ClusterRollback, DiskRollback, Freeze, Restore};
use super::damage::{Corruption, Damage};
use super::disk::{DiskFull, HungDisk};
use super::distance::AcrossSites;
use super::inject::{Inject, SyscallFault};
use super::kill::{Kill, RollingRestart, Transfer};
use super::link::{Degradation, Link};
use super::load::{Clients, Misbehaviour};
use super::member::Replace;
use super::needs::{Need, missing_reason};
use super::partition::{Cut, Partition};
use super::pause::Pause;
use super::power::PowerLoss;
use super::renewal::RenewUnderFault;
use super::resource::{Resource, Starve};
use super::seal::Seal;
use super::settings::SettingsUnderFault;
use super::shared::{HungNameServers, HungShare};
use super::time::{AllClocksJump, ClockJump};
use super::under::{ChangeScenario, ChangeUnderFault};
use super::{Fault, TargetSelector};

/// The range from which the duration of a fault is drawn.
#[derive(Debug, Clone, Copy)]
pub struct HoldRange {
    pub min_ms: u64,
    pub max_ms: u64,
}

const fn hold(min_ms: u64, max_ms: u64) -> HoldRange {
    HoldRange { min_ms, max_ms }
}

/// A kind of fault.
#[derive(Debug, Clone, Copy)]
pub struct Kind {
    pub name: &'static str,
    /// The kind's group, which `--faults` also accepts.
    pub group: &'static str,
    /// Human-readable description.
    pub does: &'static str,
    /// What the fault requires of the machine.
    pub needs: &'static [Need],
    /// Minimum and maximum duration of the fault.
    pub hold: HoldRange,
    /// Longest allowed outage of escrow and disclosure on the healthy servers, in seconds. `None`
    /// if several servers are faulty.
    pub bound: Option<u64>,
    /// Creates an instance of the fault.
    pub make: fn() -> Box<dyn Fault>,
}

/// Returns the reason why this machine cannot inject a fault into isolated hosts, or `None` if it
/// can.
pub fn unsupported_reason(kind: &Kind) -> Option<String> {
    kind.needs.iter().find_map(|need| missing_reason(*need))
}

/// Returns the reason why this machine cannot give hosts their own networks and disks, or `None` if
/// it can.
pub fn isolation_unsupported_reason() -> Option<String> {
    missing_reason(Need::Hosts)
}

/// Returns the reason why a fault cannot be injected into plain processes behind the proxy, or
/// `None` if it can.
pub fn plain_unsupported_reason(kind: &Kind) -> Option<String> {
    if kind.needs.contains(&Need::Proxy) {
        return None;
    }
    if kind.needs.contains(&Need::Hosts) {
        return Some("the hosts have no network and disk of their own".to_owned());
    }
    unsupported_reason(kind)
}

/// Returns the fault kind with the given name.
pub fn find_kind(name: &str) -> Option<&'static Kind> {
    CATALOGUE.iter().find(|kind| kind.name == name)
}

/// Returns the kinds that match a list of names and groups, or all kinds if the list is empty.
pub fn select_kinds(names: &[String]) -> Result<Vec<&'static Kind>, String> {
    for name in names {
        if !CATALOGUE.iter().any(|kind| has_name_or_group(kind, name)) {
            return Err(format!("there is no fault {name:?}; `holdfast-chaos list` shows all"));
        }
    }

    let kinds = CATALOGUE
        .iter()
        .filter(|kind| names.is_empty() || names.iter().any(|name| has_name_or_group(kind, name)))
        .collect();
    Ok(kinds)
}

/// Returns whether `name` is the name of a kind or of its group.
fn has_name_or_group(kind: &Kind, name: &str) -> bool {
    kind.name == name || kind.group == name
}

const NET: &[Need] = &[Need::Hosts, Need::Nft];
const CUT: &[Need] = &[Need::Proxy, Need::Hosts, Need::Nft];
const THIN: &[Need] = &[Need::Proxy, Need::Hosts, Need::Nft, Need::Shaper];
const DELAY: &[Need] = &[Need::Proxy, Need::Hosts, Need::Nft, Need::Queues];
const SITES: &[Need] = &[Need::Hosts, Need::Nft, Need::Queues];
const DISK: &[Need] = &[Need::Hosts];
const FREEZE: &[Need] = &[Need::Hosts, Need::Freeze];
const POWER: &[Need] = &[Need::Hosts, Need::Power];
const SHARE: &[Need] = &[Need::Hosts, Need::Fuse];
const NAMES: &[Need] = &[Need::Hosts, Need::NameServers];
const GROUPS: &[Need] = &[Need::Hosts, Need::Groups];
const STRACE: &[Need] = &[Need::Strace];
const CLOCK: &[Need] = &[Need::FakeTime];

/// The default outage bound, in seconds. An unresponsive server causes an election, which takes at
/// most about two seconds, and the client first has to wait for its own timeout.
const BOUND: Option<u64> = Some(5);
/// The outage bound for disk faults. A leader with a slow disk may take about two seconds to give
/// up leadership (`src/replication/raft/guard/leader_health.rs`), and only then is a new leader
/// elected.
const SLOW: Option<u64> = Some(10);
/// The outage bound for servers in distant sites, where an election and the first commit take about
/// twelve round trips.
const DISTANT: Option<u64> = Some(10);
/// The duration of a fault across sites. It exceeds [`DISTANT`], because healing the fault earlier
/// would end an outage before it could violate that bound.
const DISTANT_HOLD: HoldRange = hold(11_000, 20_000);
/// No availability is guaranteed while several servers are faulty at once.
const FREE: Option<u64> = None;

macro_rules! kinds {
    ($($group:literal {
        $($name:literal, $does:literal, $needs:expr, $hold:expr, $bound:expr, $make:expr;)*
    })*) => {
        /// All fault kinds.
        pub const CATALOGUE: &[Kind] = &[$($(Kind {
            name: $name, group: $group, does: $does, needs: $needs, hold: $hold, bound: $bound,
            make: || Box::new($make),
        },)*)*];
    };
}

kinds! {
    "kill" {
        "kill-leader", "kill -9 of the leader",
            &[], hold(200, 5000), BOUND, Kill(TargetSelector::Leader);
        "kill-follower", "kill -9 of a follower",
            &[], hold(200, 5000), BOUND, Kill(TargetSelector::Follower);
        "kill-two", "kill -9 of the leader and a follower at once",
            &[], hold(200, 3000), FREE, Kill(TargetSelector::Two);
        "kill-all", "kill -9 of all servers at once",
            &[], hold(200, 2000), FREE, Kill(TargetSelector::All);
        "kill-at-fsync", "the leader is killed as it enters its n-th fsync",
            STRACE, hold(200, 2000), BOUND,
            Inject::new(SyscallFault::KillAtSync, TargetSelector::Leader);
    }
    "pause" {
        "pause-leader", "SIGSTOP of the leader",
            &[], hold(200, 12_000), BOUND, Pause(TargetSelector::Leader);
        "pause-follower", "SIGSTOP of a follower",
            &[], hold(200, 30_000), BOUND, Pause(TargetSelector::Follower);
    }
    "seal" {
        "sealed", "the server that browsers try first restarts without the root key",
            &[], hold(6000, 10_000), BOUND, Seal;
    }
    "copy" {
        "frozen-leader", "the leader is frozen for a disk snapshot",
            &[], hold(2000, 12_000), BOUND, Freeze(TargetSelector::Leader);
        "frozen-follower", "a follower is frozen for a disk snapshot",
            &[], hold(2000, 12_000), BOUND, Freeze(TargetSelector::Follower);
        "backup", "a backup is taken under load, and another one of a killed follower's disk",
            &[], hold(0, 500), BOUND, Backup;
        "restore",
            "all servers are lost, and the cluster is restored from the disk with the newest log",
            &[], hold(0, 500), FREE, Restore;
        "put-back", "a killed follower starts from a copy that was taken while it was frozen",
            &[], hold(0, 500), BOUND, DiskRollback;
        "put-back-all", "all servers start from copies of different ages",
            &[], hold(0, 500), FREE, ClusterRollback::All;
        "put-back-two", "two servers start from copies, and the third is intact",
            &[], hold(0, 500), FREE, ClusterRollback::OneIntact;
        "put-back-missing", "two servers continue from copies before the third returns",
            &[], hold(0, 500), FREE, ClusterRollback::OneMissing;
    }
    "restart" {
        "rolling-restart", "each server is stopped cleanly and restarted, one after the other",
            &[], hold(0, 100), FREE, RollingRestart;
    }
    "transfer" {
        "transfer", "leadership is transferred", &[], hold(0, 500), BOUND, Transfer;
    }
    "partition" {
        "partition-leader",
            "the leader is partitioned from the other servers, but not from clients",
            CUT, hold(2000, 10_000), BOUND, Partition::new(Cut::Leader);
        "partition-follower",
            "a follower is partitioned from the other servers, but not from clients",
            CUT, hold(2000, 10_000), BOUND, Partition::new(Cut::Follower);
        "partition-host", "the leader's host is partitioned from all servers and clients",
            CUT, hold(2000, 10_000), BOUND, Partition::new(Cut::Host);
        "partition-all", "all servers are partitioned from each other",
            CUT, hold(1000, 5000), FREE, Partition::new(Cut::Everybody);
        "partition-bridge",
            "the leader and a follower are partitioned from each other; the third reaches both",
            CUT, hold(2000, 10_000), BOUND, Partition::new(Cut::Bridge);
        "partition-one-way",
            "packets from the leader to a follower are dropped; the other direction works",
            CUT, hold(2000, 10_000), BOUND, Partition::new(Cut::OneWay);
        "partition-new-only", "the leader cannot open new connections to the other servers",
            CUT, hold(2000, 8000), BOUND, Partition::new(Cut::NewOnly);
        "partition-flapping", "the leader is partitioned and reconnected about once a second",
            CUT, hold(5000, 12_000), BOUND, Partition::new(Cut::Flapping);
        "reset-storm", "each packet between the leader and the others is answered with a TCP reset",
            CUT, hold(2000, 8000), BOUND, Partition::new(Cut::Resets);
    }
    "network" {
        "loss", "a fifth of the packets to a host is lost",
            NET, hold(3000, 10_000), BOUND, Link::new(Degradation::Loss);
        "duplication", "each packet of a host is sent twice",
            NET, hold(3000, 8000), BOUND, Link::new(Degradation::Duplicates);
        "thin-pipe", "a host's outgoing bandwidth is limited to 256 kbit/s",
            THIN, hold(3000, 10_000), BOUND, Link::new(Degradation::Thin);
        "delay", "packets to a host are delayed by 50 ms",
            DELAY, hold(3000, 10_000), BOUND, Link::new(Degradation::Delay);
        "jitter", "packets to a host are delayed by 5 to 105 ms and reordered",
            DELAY, hold(3000, 10_000), BOUND, Link::new(Degradation::Jitter);
    }
    "sites" {
        "sites-kill-leader", "kill -9 of the leader, with sites 300 ms apart and 1% loss",
            SITES, DISTANT_HOLD, DISTANT, AcrossSites::new(Kill(TargetSelector::Leader));
        "sites-kill-follower", "kill -9 of a follower, with such sites",
            SITES, DISTANT_HOLD, DISTANT, AcrossSites::new(Kill(TargetSelector::Follower));
        "sites-pause-leader", "SIGSTOP of the leader, with such sites",
            SITES, DISTANT_HOLD, DISTANT, AcrossSites::new(Pause(TargetSelector::Leader));
        "sites-partition-host", "the leader's host is partitioned, with such sites",
            SITES, DISTANT_HOLD, DISTANT, AcrossSites::new(Partition::new(Cut::Host));
        "sites-disk-full", "the leader's disk is full, with such sites",
            SITES, DISTANT_HOLD, DISTANT, AcrossSites::new(DiskFull(TargetSelector::Leader));
        "sites-frozen-leader", "the leader is frozen for a disk snapshot, with such sites",
            SITES, DISTANT_HOLD, DISTANT, AcrossSites::new(Freeze(TargetSelector::Leader));
        "sites-replace", "a dead follower is replaced, with such sites",
            SITES, hold(0, 100), DISTANT,
            AcrossSites::new(
                ChangeUnderFault::new(Kill(TargetSelector::Follower), ChangeScenario::Replace)
            );
    }
    "power" {
        "power-leader", "the leader loses power: unsynced data is lost",
            POWER, hold(500, 5000), BOUND, PowerLoss(TargetSelector::Leader);
        "power-follower", "a follower loses power",
            POWER, hold(500, 5000), BOUND, PowerLoss(TargetSelector::Follower);
        "power-two", "the leader and a follower lose power at once",
            POWER, hold(200, 2000), FREE, PowerLoss(TargetSelector::Two);
        "power-all", "all servers lose power at once",
            POWER, hold(100, 1000), FREE, PowerLoss(TargetSelector::All);
    }
    "disk" {
        "disk-full-leader", "the leader's disk is full",
            DISK, hold(3000, 10_000), SLOW, DiskFull(TargetSelector::Leader);
        "disk-full-follower", "a follower's disk is full",
            DISK, hold(3000, 10_000), SLOW, DiskFull(TargetSelector::Follower);
        "fsync-eio", "an fsync of the leader's log fails with EIO",
            STRACE, hold(200, 3000), SLOW,
            Inject::new(SyscallFault::SyncEio, TargetSelector::Leader);
        "fsync-enospc", "an fsync of a follower's log fails with ENOSPC",
            STRACE, hold(200, 3000), SLOW,
            Inject::new(SyscallFault::SyncNoSpace, TargetSelector::Follower);
        "write-eio", "a write to a follower's log fails with EIO",
            STRACE, hold(200, 3000), SLOW,
            Inject::new(SyscallFault::WriteEio, TargetSelector::Follower);
        "write-enospc", "a write to the leader's log fails with ENOSPC",
            STRACE, hold(200, 3000), SLOW,
            Inject::new(SyscallFault::WriteNoSpace, TargetSelector::Leader);
        "slow-fsync", "each fsync of the leader takes 200 ms longer",
            STRACE, hold(3000, 10_000), SLOW,
            Inject::new(SyscallFault::SlowSync, TargetSelector::Leader);
        "hung-disk", "every write of the leader hangs",
            FREEZE, hold(2000, 12_000), SLOW, HungDisk::new(TargetSelector::Leader);
    }
    "damage" {
        "torn-tail", "a batch at the end of a killed server's log is partially written",
            &[], hold(0, 500), BOUND, Damage(Corruption::TornTail);
        "rot-wal",
            "a bit in the log of a stopped server flips; it refuses to start and is replaced",
            &[], hold(0, 500), BOUND, Damage(Corruption::Log);
        "rot-vote", "a bit of a stopped server's vote flips; it refuses to start and is replaced",
            &[], hold(0, 500), BOUND, Damage(Corruption::Vote);
        "rot-snapshot", "a bit of a stopped server's newest snapshot flips",
            &[], hold(0, 500), BOUND, Damage(Corruption::Snapshot);
        "rot-state", "a bit of a stopped server's state store flips",
            &[], hold(0, 500), BOUND, Damage(Corruption::StateStore);
        "state-deleted", "a stopped server's state store is deleted",
            &[], hold(0, 500), BOUND, Damage(Corruption::NoStateStore);
    }
    "replace" {
        "disk-lost", "a server and its whole disk are lost; a server with a new id replaces it",
            &[], hold(0, 500), BOUND, Replace { lost: true, selector: TargetSelector::Any };
        "member-change", "a healthy server is stopped and replaced by one under a new id",
            &[], hold(0, 500), BOUND, Replace { lost: false, selector: TargetSelector::Follower };
    }
    "change" {
        "change-under-kill",
            "a server joins, leadership is transferred and the server leaves while a follower is dead",
            &[], hold(0, 100), BOUND,
            ChangeUnderFault::new(Kill(TargetSelector::Follower), ChangeScenario::JoinAndLeave);
        "change-under-pause", "the same while a follower is paused",
            &[], hold(0, 100), BOUND,
            ChangeUnderFault::new(Pause(TargetSelector::Follower), ChangeScenario::JoinAndLeave);
        "change-under-partition", "the same while a follower is partitioned",
            CUT, hold(0, 100), BOUND,
            ChangeUnderFault::new(Partition::new(Cut::Follower), ChangeScenario::JoinAndLeave);
        "change-under-cut-off", "the same while the old leader is partitioned",
            CUT, hold(0, 100), BOUND,
            ChangeUnderFault::new(Partition::new(Cut::Leader), ChangeScenario::JoinAndLeave);
        "change-under-loss", "the same while a fifth of the packets to a host is lost",
            NET, hold(0, 100), BOUND,
            ChangeUnderFault::new(Link::new(Degradation::Loss), ChangeScenario::JoinAndLeave);
        "change-under-delay", "the same while packets to a host are delayed by 50 ms",
            DELAY, hold(0, 100), BOUND,
            ChangeUnderFault::new(Link::new(Degradation::Delay), ChangeScenario::JoinAndLeave);
        "change-under-power-loss", "the same while a follower is without power",
            POWER, hold(0, 100), BOUND,
            ChangeUnderFault::new(
                PowerLoss(TargetSelector::Follower), ChangeScenario::JoinAndLeave
            );
        "change-under-disk-full", "the same while a follower's disk is full",
            DISK, hold(0, 100), SLOW,
            ChangeUnderFault::new(DiskFull(TargetSelector::Follower), ChangeScenario::JoinAndLeave);
        "change-under-slow-fsync", "the same while each fsync of the leader takes 200 ms longer",
            STRACE, hold(0, 100), SLOW,
            ChangeUnderFault::new(
                Inject::new(SyscallFault::SlowSync, TargetSelector::Leader),
                ChangeScenario::JoinAndLeave
            );
        "change-under-clock-ahead", "the same while a follower's clock is an hour ahead",
            CLOCK, hold(0, 100), BOUND,
            ChangeUnderFault::new(
                ClockJump { selector: TargetSelector::Follower, offset: "+3600" },
                ChangeScenario::JoinAndLeave
            );
        "change-under-clock-behind", "the same while a follower's clock is an hour behind",
            CLOCK, hold(0, 100), BOUND,
            ChangeUnderFault::new(
                ClockJump { selector: TargetSelector::Follower, offset: "-3600" },
                ChangeScenario::JoinAndLeave
            );
        "change-without-majority",
            "adding a server must fail while the leader and a follower are dead",
            &[], hold(0, 100), FREE,
            ChangeUnderFault::new(Kill(TargetSelector::Two), ChangeScenario::JoinWithoutQuorum);
        "change-while-parted", "adding a server must fail while all servers are partitioned",
            CUT, hold(0, 100), FREE,
            ChangeUnderFault::new(
                Partition::new(Cut::Everybody), ChangeScenario::JoinWithoutQuorum
            );
        "replace-under-kill", "a dead follower is replaced, and comes back under a new id",
            &[], hold(0, 100), BOUND,
            ChangeUnderFault::new(Kill(TargetSelector::Follower), ChangeScenario::Replace);
        "replace-under-pause",
            "a paused follower is replaced, resumes, and comes back under a new id",
            &[], hold(0, 100), BOUND,
            ChangeUnderFault::new(Pause(TargetSelector::Follower), ChangeScenario::Replace);
        "replace-under-partition",
            "a partitioned leader is replaced, and comes back under a new id",
            CUT, hold(0, 100), BOUND,
            ChangeUnderFault::new(Partition::new(Cut::Leader), ChangeScenario::Replace);
        "replace-under-disk-full",
            "a follower with a full disk is replaced, and comes back under a new id",
            DISK, hold(0, 100), SLOW,
            ChangeUnderFault::new(DiskFull(TargetSelector::Follower), ChangeScenario::Replace);
        "replace-under-power-loss",
            "a follower without power is replaced, and comes back under a new id",
            POWER, hold(0, 100), BOUND,
            ChangeUnderFault::new(PowerLoss(TargetSelector::Follower), ChangeScenario::Replace);
    }
    "renew" {
        "renew-under-kill", "all servers renew their certificates while the leader is killed",
            &[], hold(0, 100), BOUND, RenewUnderFault::new(Kill(TargetSelector::Leader));
        "renew-under-partition", "the same while a follower is partitioned",
            CUT, hold(0, 100), BOUND, RenewUnderFault::new(Partition::new(Cut::Follower));
        "renew-under-power-loss", "the same while a follower loses power",
            POWER, hold(0, 100), BOUND, RenewUnderFault::new(PowerLoss(TargetSelector::Follower));
        "renew-under-disk-full", "the same while a follower's disk is full",
            DISK, hold(0, 100), SLOW, RenewUnderFault::new(DiskFull(TargetSelector::Follower));
    }
    "clock" {
        "clock-ahead", "a follower's clock jumps ahead by an hour",
            CLOCK, hold(3000, 8000), BOUND,
            ClockJump { selector: TargetSelector::Follower, offset: "+3600" };
        "clock-behind", "a follower's clock jumps back by an hour",
            CLOCK, hold(3000, 8000), BOUND,
            ClockJump { selector: TargetSelector::Follower, offset: "-3600" };
        "all-clocks-ahead", "all clocks jump ahead by an hour, and are corrected",
            CLOCK, hold(3000, 8000), BOUND,
            AllClocksJump { offset: "+3600", alarm: "holdfast_clock_ahead" };
        "all-clocks-behind", "all clocks jump back to before the certificates, and are corrected",
            CLOCK, hold(3000, 8000), FREE,
            AllClocksJump { offset: "-3600", alarm: "holdfast_clock_behind" };
    }
    "settings" {
        "settings-under-kill", "a setting changes while the leader is killed",
            &[], hold(0, 100), BOUND, SettingsUnderFault::new(Kill(TargetSelector::Leader));
        "settings-under-partition", "the same while a follower is partitioned",
            CUT, hold(0, 100), BOUND, SettingsUnderFault::new(Partition::new(Cut::Follower));
        "settings-under-power-loss", "the same while a follower loses power",
            POWER, hold(0, 100), BOUND,
            SettingsUnderFault::new(PowerLoss(TargetSelector::Follower));
        "settings-under-disk-full", "the same while a follower's disk is full",
            DISK, hold(0, 100), SLOW, SettingsUnderFault::new(DiskFull(TargetSelector::Follower));
    }
    "shared" {
        "share-hung", "the backup location of all servers stops responding",
            SHARE, hold(6000, 20_000), BOUND, HungShare::default();
        "dns-hung", "all name servers stop responding, and a follower restarts",
            NAMES, hold(3000, 10_000), BOUND, HungNameServers;
    }
    "starve" {
        "cpu-starved", "a server is limited to 5% of a CPU",
            GROUPS, hold(3000, 10_000), BOUND, Starve::new(Resource::Cpu);
        "memory-limit", "a server gets less memory than it uses",
            GROUPS, hold(3000, 8000), BOUND, Starve::new(Resource::Memory);
    }
    "clients" {
        "flood", "3000 idle connections to a server",
            &[], hold(3000, 8000), BOUND, Clients::new(Misbehaviour::Flood);
        "slow-clients", "200 connections to a server that send a byte a second",
            &[], hold(3000, 10_000), BOUND, Clients::new(Misbehaviour::Slow);
        "oversize", "messages of 4 MiB to a server",
            &[], hold(0, 500), BOUND, Clients::new(Misbehaviour::Oversize);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_groups_select_their_kinds() {
        let mut names: Vec<_> = CATALOGUE.iter().map(|kind| kind.name).collect();
        names.sort_unstable();
        let count = names.len();
        names.dedup();
        assert_eq!(names.len(), count);

        let selected = select_kinds(&["kill".to_owned(), "loss".to_owned()]).unwrap();
        assert!(selected.iter().all(|kind| kind.group == "kill" || kind.name == "loss"));
        assert_eq!(selected.len(), 6);
        assert_eq!(select_kinds(&[]).unwrap().len(), count);
        assert!(select_kinds(&["kil".to_owned()]).unwrap_err().contains("kil"));
    }

    #[test]
    fn link_faults_work_without_root_but_host_faults_do_not() {
        for name in ["partition-host", "partition-flapping", "reset-storm", "delay", "thin-pipe"] {
            assert_eq!(plain_unsupported_reason(find_kind(name).unwrap()), None, "{name}");
        }
        for name in ["power-all", "disk-full-leader", "loss", "cpu-starved", "change-under-loss"] {
            assert!(plain_unsupported_reason(find_kind(name).unwrap()).is_some(), "{name}");
        }
    }

    #[test]
    fn bounds_match_the_reliability_documentation() {
        let docs = include_str!("../../../docs/develop/reliability.md");
        let (_, bounds) = docs.split_once("## Bounds").unwrap();
        let row = |words: &str| bounds.lines().find(|line| line.contains(words)).unwrap();
        let usual = row("| 5 s |");
        let slow = row("| 10 s");
        let none = row("| none");

        for kind in CATALOGUE {
            let name = format!("`{}`", kind.name);
            let group = format!("`{}`", kind.group);
            match kind.bound {
                Some(5) => assert!(usual.contains(&group), "{name}"),
                Some(10) => assert!(slow.contains(&group) || slow.contains(&name), "{name}"),
                None => assert!(none.contains(&name), "{name}"),
                Some(other) => panic!("{name}: {other} s are stated nowhere"),
            }
        }
    }
}
