//! End-to-end tests of short runs, including cleanup after a harness that was killed.

#![forbid(unsafe_code)]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic fails the test"
)]

#[path = "support/programs.rs"]
mod programs;

use std::collections::BTreeSet;
use std::fs::{File, Permissions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use holdfast_chaos::check::{Judgement, Status, Verdict, check_dir};
use holdfast_chaos::env::disk::{Disk, unmount_all_below};
use holdfast_chaos::fault::{CATALOGUE, find_kind};
use holdfast_chaos::history::{Effect, Event, FaultStep, SAFE_STOP};

/// Several times the duration of the longest run.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1200);
/// The exit code of the harness after SIGINT.
const INTERRUPTED: i32 = 130;

/// Asserts that isolated hosts can be created.
fn require_isolation() {
    for name in ["partition-follower", "kill-follower", "delay"] {
        if let Some(reason) = holdfast_chaos::fault::unsupported_reason(find_kind(name).unwrap()) {
            panic!("{reason}: run `tests/run` as root, which installs all prerequisites");
        }
    }
}

/// Serialises the tests across processes. Each run cleans up after dead runs, and the tests inspect
/// machine-wide resources.
fn test_lock() -> File {
    let lock = File::open(env!("CARGO_BIN_EXE_holdfast-chaos")).unwrap();
    lock.lock().unwrap();
    lock
}

fn start(out: &Path, faults: &str, duration: &str, extra_args: &[&str]) -> Child {
    start_with(&programs::server(), out, faults, duration, extra_args)
}

fn start_with(
    server: &Path,
    out: &Path,
    faults: &str,
    duration: &str,
    extra_args: &[&str],
) -> Child {
    let log = File::create(out.with_extension("txt")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast-chaos"));
    command.args(["run", "--duration", duration, "--seed", "7", "--rate", "60", "--clients", "6"]);
    command.args(["--faults", faults, "--out"]).arg(out).args(extra_args);
    command.arg("--server").arg(server).stdout(Stdio::null()).stderr(log).spawn().unwrap()
}

fn events(out: &Path) -> Vec<Event> {
    let text = std::fs::read_to_string(out.join("history.jsonl")).unwrap_or_default();
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "{description}: not within {WAIT_TIMEOUT:?}");
        std::thread::park_timeout(Duration::from_millis(50));
    }
}

/// Returns a run's remaining mounts and processes.
fn left(out: &Path) -> Vec<String> {
    let out = out.display().to_string();
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    let mut left: Vec<_> =
        mounts.lines().filter(|mount| mount.contains(&out)).map(str::to_owned).collect();

    for process in std::fs::read_dir("/proc").unwrap().flatten() {
        let line = std::fs::read(process.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        if line.contains(&out) {
            left.push(line);
        }
    }

    left
}

fn networks() -> BTreeSet<String> {
    let Ok(entries) = std::fs::read_dir("/run/netns") else { return BTreeSet::new() };
    entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// Returns the PIDs of the packet delayers, which have no file of a run open.
fn delayers() -> BTreeSet<String> {
    let mut pids = BTreeSet::new();
    for process in std::fs::read_dir("/proc").unwrap().flatten() {
        let line = std::fs::read(process.path().join("cmdline")).unwrap_or_default();
        if String::from_utf8_lossy(&line).contains("delay-packets") {
            pids.insert(process.file_name().to_string_lossy().into_owned());
        }
    }
    pids
}

fn groups() -> BTreeSet<String> {
    let entries = holdfast_chaos::env::cgroup::hierarchies()
        .into_iter()
        .flat_map(std::fs::read_dir)
        .flatten();
    let names = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.filter(|name| name.starts_with("hfc-")).collect()
}

/// Returns the resources of all runs outside their directories.
fn outside() -> BTreeSet<String> {
    networks().into_iter().chain(delayers()).chain(groups()).collect()
}

fn took_effect(events: &[Event], kind: &str, expected: FaultStep) -> bool {
    events.iter().any(|event| match event {
        Event::Fault(fault) if fault.kind == kind && fault.step == expected => {
            matches!(fault.effect, Effect::Installed { .. })
        }
        _ => false,
    })
}

fn interrupt(harness: &Child) {
    let pid = harness.id().to_string();
    assert!(Command::new("kill").args(["-INT", &pid]).status().unwrap().success());
}

/// Waits, with a timeout, for a harness to exit, and returns its exit code.
fn ended(harness: &mut Child) -> Option<i32> {
    let mut status = None;
    wait_until("the harness ends", || {
        status = harness.try_wait().unwrap();
        status.is_some()
    });
    status.unwrap().code()
}

fn assert_cleaned_up(out: &Path, before: &BTreeSet<String>) {
    let log = std::fs::read_to_string(out.with_extension("txt")).unwrap();
    assert_eq!(left(out), Vec::<String>::new(), "{log}");
    let leftovers: Vec<_> = outside().difference(before).cloned().collect();
    assert_eq!(leftovers, Vec::<String>::new(), "{log}");
}

/// Asserts that the run completed, that all faults took effect and were healed, and that it has no
/// bad findings.
fn assert_completed(out: &Path, faults: &[&str]) {
    let log = std::fs::read_to_string(out.with_extension("txt")).unwrap();
    let events = events(out);
    assert!(matches!(events.last(), Some(Event::End { .. })), "it came to its end\n{log}");

    for expected in faults.iter().chain(&[SAFE_STOP]) {
        for step in [FaultStep::Install, FaultStep::Heal] {
            assert!(took_effect(&events, expected, step), "{expected}, {step:?}\n{log}");
        }
    }

    for event in &events {
        if let Event::Finding(finding) = event {
            assert!(!finding.bad, "{finding:?}\n{log}");
        }
    }

    assert!(out.join("report.html").is_file(), "{log}");
}

#[test]
fn run_after_a_killed_run_injects_faults_and_cleans_up_both() {
    require_isolation();
    let _alone = test_lock();
    let dir = tempfile::tempdir().unwrap();
    let before = outside();

    let killed = dir.path().join("killed");
    let mut harness = start(&killed, "delay", "30s", &[]);
    wait_until("packets are delayed", || {
        took_effect(&events(&killed), "delay", FaultStep::Install)
    });
    harness.kill().unwrap();
    harness.wait().unwrap();
    assert!(!left(&killed).is_empty(), "disks are mounted still");
    assert!(outside().len() > before.len(), "networks and a delayer are there still");

    let out = dir.path().join("second");
    let faults = ["kill-follower", "partition-follower"];
    let mut harness = start(&out, &faults.join(","), "6s", &["--once"]);
    ended(&mut harness);

    assert_completed(&out, &faults);
    let is_image_scan = |event: &&Event| match event {
        Event::Finding(finding) => {
            finding.checker == "plaintext" && finding.what.starts_with("disk images")
        }
        _ => false,
    };
    assert_eq!(events(&out).iter().filter(is_image_scan).count(), 1, "the disks were searched");

    assert_cleaned_up(&killed, &before);
    assert_cleaned_up(&out, &before);
}

#[test]
fn interrupted_run_heals_and_cleans_up_at_any_point() {
    require_isolation();
    let _alone = test_lock();
    let dir = tempfile::tempdir().unwrap();
    let before = outside();

    let early = dir.path().join("early");
    let mut harness = start(&early, "pause-follower", "30s", &[]);
    wait_until("hosts are being made", || outside().len() > before.len());
    interrupt(&harness);
    assert_eq!(ended(&mut harness), Some(INTERRUPTED));
    assert_cleaned_up(&early, &before);

    let late = dir.path().join("late");
    let mut harness = start(&late, "pause-follower", "30s", &[]);
    wait_until("a server stands still", || {
        took_effect(&events(&late), "pause-follower", FaultStep::Install)
    });
    interrupt(&harness);
    assert_eq!(ended(&mut harness), Some(INTERRUPTED));
    assert!(took_effect(&events(&late), "pause-follower", FaultStep::Heal), "it is healed first");
    assert_keys_and_audit_log_are_intact(&check_dir(&late));
    assert_cleaned_up(&late, &before);
}

fn assert_keys_and_audit_log_are_intact(verdict: &Verdict) {
    for name in ["lost", "audited", "chain"] {
        assert_eq!(verdict.result(name).unwrap().status, Status::Held, "{:?}", verdict.reasons);
    }
}

/// Kills a follower, which then cannot start until the harness has logged `until`.
fn run_with_failing_heal(until: &str) -> Verdict {
    let _alone = test_lock();
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("run");
    let wrapper = dir.path().join("holdfast");
    let script = format!(
        r#"#!/bin/sh
        [ "$1" = server ] && grep -q 'phase faults' {log:?} && ! grep -q '{until}' {log:?} && exit 1
        exec {server:?} "$@""#,
        log = out.with_extension("txt"),
        server = programs::server(),
    );
    holdfast_chaos::env::files::write(&wrapper, script.as_bytes()).unwrap();
    std::fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).unwrap();

    let mut harness = start_with(&wrapper, &out, "kill-follower", "1s", &["--plain", "--once"]);
    assert_eq!(ended(&mut harness), Some(1));

    let verdict = check_dir(&out);
    assert_eq!(verdict.judgement, Judgement::Red, "{:?}", verdict.reasons);
    assert!(verdict.reasons.concat().contains("is not healed"), "{:?}", verdict.reasons);
    verdict
}

#[test]
fn keys_and_audit_log_are_checked_after_a_failed_heal() {
    assert_keys_and_audit_log_are_intact(&run_with_failing_heal("phase repair"));
}

#[test]
fn server_that_never_returns_is_reported_as_unchecked_and_the_others_are_read() {
    let verdict = run_with_failing_heal("a line that is never logged");

    let lost = verdict.result("lost").unwrap();
    assert!(matches!(lost.status, Status::NotChecked { .. }), "{lost:?}");
    assert_eq!(lost.notes.iter().filter(|note| note.contains(": 0 of")).count(), 1, "{lost:?}");
    assert_eq!(verdict.result("audited").unwrap().status, Status::Held);
}

/// Checkers of timing or throughput, which are meaningless for debug builds on a busy machine.
const TIMING_CHECKERS: [&str; 4] = ["valid", "available", "live", "leak"];

/// Returns the checkers that did not pass, except those that measure time.
fn broken(out: &Path) -> Vec<serde_json::Value> {
    let report = std::fs::read(out.join("report.json")).unwrap();
    let report: serde_json::Value = serde_json::from_slice(&report).unwrap();
    let results = report["results"].as_array().unwrap();
    assert!(results.len() > TIMING_CHECKERS.len());

    // A property that the run never exercised is not applicable.
    let passed = |status: &serde_json::Value| status == "held" || status == "not_applicable";
    let is_broken = |result: &&serde_json::Value| {
        !passed(&result["status"]) && !TIMING_CHECKERS.iter().any(|timed| result["name"] == *timed)
    };
    results.iter().filter(is_broken).cloned().collect()
}

#[test]
fn first_fault_of_each_group_violates_no_guarantee() {
    let mut groups = BTreeSet::new();
    let first = CATALOGUE.iter().filter(|kind| groups.insert(kind.group));
    let kinds: Vec<_> = first.map(|kind| kind.name).collect();

    require_isolation();
    let _alone = test_lock();
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("breadth");
    let before = outside();

    let mut harness = start(&out, &kinds.join(","), "30s", &["--once"]);
    ended(&mut harness);

    assert_completed(&out, &kinds);
    assert_eq!(broken(&out), Vec::<serde_json::Value>::new());
    assert_cleaned_up(&out, &before);
}

#[test]
fn without_root_links_are_cut_and_slowed_by_a_proxy() {
    let _alone = test_lock();
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("plain");
    let before = outside();
    let faults = ["partition-leader", "delay"];

    // The run must outlast its duration, until every fault has been injected.
    let mut harness = start(&out, &faults.join(","), "1s", &["--plain"]);
    ended(&mut harness);

    assert_completed(&out, &faults);
    assert_cleaned_up(&out, &before);
}

#[test]
fn host_that_outgrows_its_memory_limit_keeps_its_processes() {
    require_isolation();
    let _alone = test_lock();
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("memory");
    let before = outside();

    let mut harness = start(&out, "memory-limit", "10s", &["--once"]);
    let is_limited = |group: &PathBuf| {
        ["memory.limit_in_bytes", "memory.high"].iter().any(|file| {
            let limit = std::fs::read_to_string(group.join(file)).unwrap_or_default();
            limit.trim().parse::<u64>().is_ok_and(|bytes| bytes < 1 << 40)
        })
    };

    let mut limited = None;
    wait_until("a host has a memory limit", || {
        assert_eq!(harness.try_wait().unwrap(), None, "the run has ended without a limit");
        let root = holdfast_chaos::env::cgroup::hierarchy("memory");
        limited = groups().difference(&before).map(|name| root.join(name)).find(is_limited);
        limited.is_some()
    });
    let group = limited.unwrap();

    let allocation = Command::new("sh")
        .args(["-ec", "echo $$ > cgroup.procs; exec dd if=/dev/zero of=/dev/null bs=128M count=1"])
        .current_dir(&group)
        .output()
        .unwrap();
    // Only cgroup v1 has this file, and enforces the limit with the OOM killer.
    let kills = std::fs::read_to_string(group.join("memory.oom_control")).unwrap_or_default();
    ended(&mut harness);

    assert!(allocation.status.success(), "{allocation:?}");
    assert!(!kills.contains("oom_kill 0"), "the allocation did not exceed the limit");
    assert!(took_effect(&events(&out), "memory-limit", FaultStep::Install));
    assert_eq!(broken(&out), Vec::<serde_json::Value>::new());
    assert_cleaned_up(&out, &before);
}

/// A process that holds a directory's mounts in its own mount namespace. Neither the process nor
/// the mounts outlive the test, even if it fails.
struct Holder<'a> {
    program: Child,
    dir: &'a Path,
}

impl<'a> Holder<'a> {
    fn of(dir: &'a Path) -> Self {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation", "private"]);
        command.args(["sh", "-c", "echo there; exec sleep 600"]).stdout(Stdio::piped());
        let mut holder = Self { program: command.spawn().unwrap(), dir };

        let mut line = String::new();
        BufReader::new(holder.program.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "there\n");
        holder
    }
}

impl Drop for Holder<'_> {
    fn drop(&mut self) {
        // Errors here were either checked by the test or are not the cause of its failure.
        drop(self.program.kill());
        drop(self.program.wait());
        drop(unmount_all_below(self.dir));
    }
}

/// Guards against data that a run considers lost remaining on the disk.
#[test]
fn disk_loses_data_even_if_another_namespace_mounts_it() {
    require_isolation();
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().canonicalize().unwrap();
    let disk = Disk::create(dir.join("disk.img"), dir.join("disk"), 64).unwrap();
    let kept = disk.mount_point().join("kept");
    let lost = disk.mount_point().join("lost");
    let mut file = File::create(&kept).unwrap();
    file.write_all(b"kept").unwrap();
    file.sync_all().unwrap();
    drop(file);
    let _holder = Holder::of(&dir);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    File::create(&lost).unwrap().write_all(b"not synced").unwrap();
    runtime.block_on(Disk::power_off(&[&disk])).unwrap();
    runtime.block_on(disk.power_on()).unwrap();
    assert_eq!(std::fs::read_to_string(&kept).unwrap(), "kept");
    assert!(!lost.exists());

    runtime.block_on(disk.replace()).unwrap();
    assert!(!kept.exists());
    assert_eq!(disk.images().len(), 2, "the holder has only the first");
    assert!(unmount_all_below(&dir).is_empty());
}
