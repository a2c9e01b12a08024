//! Tests of docs/troubleshoot/network.md: everything that the servers depend on fails on all three
//! at once. Each test runs one cluster for each way of failing, all at the same time.

mod fixtures;
mod trace;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use holdfast_core::domain::{ProtectorId, SettingEdit};
use holdfast_core::faults::{FaultKind, Severity};
use holdfast_devtools::local_cluster::wait_for;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::Instant;

use crate::exit;
use crate::support::harness::{
    Harness, WAIT_TIMEOUT, disclosure, new_escrow, new_key, slowdown_factor,
    stable_leader_settings, temporary_dir, write_file,
};
use crate::support::require;
use fixtures::{Failure, LogPipe, Services, Share};

const FAILURES: [Failure; 3] = [Failure::Hangs, Failure::Refuses, Failure::Slow];
/// The components that fail while the servers run, each with the number of servers that report it.
/// Only the leader forwards audit records.
const COMPONENTS: [(&str, usize); 10] = [
    ("certificate_files", 3),
    ("checkpoint_file", 3),
    ("directory", 3),
    ("log_output", 3),
    ("mail_server", 1),
    ("records_file", 1),
    ("root_key_source", 3),
    ("syslog_server", 1),
    ("syslog_spool", 3),
    ("webhook", 1),
];
/// Timeout for the report of a fault or of its end. A mail server counts as hung after 60 seconds.
const FAULT_TIMEOUT: Duration = Duration::from_secs(180);
/// Interval between polls of the status, each of which costs a handshake and three digests.
const STATUS_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum time between SIGTERM and the exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum growth of a server's heap and stacks while all its dependencies fail, in KiB.
const MAX_MEMORY_GROWTH_KIB: u64 = 64 * 1024;
/// The names of the threads that wait for a share.
const BULKHEADS: [&str; 5] =
    ["certificates", "checkpoints", "records-file", "root-key-file", "syslog-spool"];

/// A cluster with all its dependencies. The fields are dropped in this order.
struct Site {
    failure: Failure,
    /// The certificates, which a server needs to start.
    certificates: Share,
    /// The root key, the checkpoint files, the spools and the records file.
    files: Share,
    services: Services,
    harness: Harness,
    logs: Vec<LogPipe>,
    dir: TempDir,
}

impl Site {
    async fn start(failure: Failure) -> Self {
        require::root();
        require::tools(&["bindfs", "perl", "python3", "strace"]);
        let mut first = LogPipe::REDIRECT.to_owned();
        if failure == Failure::Refuses {
            first = format!("{first}\n{}", trace::command());
        }
        let dir = temporary_dir();
        let mut harness = Harness::not_started_with(&first);
        let logs = harness.cluster.nodes().iter().map(|node| LogPipe::create(node.log_path()));
        let logs = logs.collect();
        let source = harness.cluster.dir();
        let certificates = Share::mount(source, dir.path().join("certificates")).await;
        let files = Share::mount(source, dir.path().join("files")).await;
        harness.reconfigure(|config| {
            let moved = |path: &toml::Value, to: &Share| {
                let inside = Path::new(path.as_str().unwrap()).strip_prefix(source).unwrap();
                toml::Value::from(to.point.join(inside).to_str().unwrap())
            };
            for (_, path) in config["tls"].as_table_mut().unwrap() {
                *path = moved(path, &certificates);
            }
            config["auto_unseal_key_file"] = moved(&config["auto_unseal_key_file"], &files);
            let id = &config["node_id"];
            let at = files.point.display();
            let audit = format!(
                "checkpoint_records = 1\ncheckpoint_file = '{at}/checkpoints-{id}'\n\
                 syslog_spool = '{at}/spool-{id}'"
            );
            config.insert("audit".to_owned(), audit.parse::<toml::Table>().unwrap().into());
            config.extend(stable_leader_settings());
        });
        harness.begin().await;
        let services = Services::start(dir.path());
        let site = Self { failure, certificates, files, services, harness, logs, dir };
        site.configure().await;
        site
    }

    async fn configure(&self) {
        let [smtp, syslog, https, _] = self.services.ports;
        let ca = &self.services.ca;
        let records = self.files.point.join("a.jsonl");
        let secret = self.dir.path().join("secret");
        write_file(&secret, b"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw");
        let settings = format!(
            "[audit]\nrecords_file = {records:?}\nsyslog = 'tcp://127.0.0.1:{syslog}'\n\
             webhook = 'https://localhost:{https}/in'\nwebhook_ca_file = {ca:?}\n\
             webhook_secret_file = {secret:?}\n\
             [mail]\nserver = 'smtp://127.0.0.1:{smtp}'\nfrom = 'holdfast@example.org'\n\
             addresses.CORP = '{{name}}@example.org'\n\
             [oidc]\nissuer = 'https://localhost:{https}'\nca_file = {ca:?}\nkeys_refresh_s = 1"
        );
        // On a busy machine, a server may report for a moment that its spool is not open yet.
        self.harness.cluster.set_settings(&settings.parse().unwrap()).await.unwrap();
        for node in 1..=3 {
            for metric in
                ["audit_forward_lag_seconds{to=\"mail\"}", "settings_not_applied{group=\"syslog\"}"]
            {
                self.harness.wait_for_metric(node, &format!("holdfast_{metric}"), 0.0).await;
            }
        }
        self.wait_for_recovery().await;
    }

    /// Replaces the provider with the directory, which excludes it, and moves the records file.
    async fn change_settings(&self) {
        let unset = SettingEdit::unset_section("oidc");
        let unset: String = unset.iter().map(|edit| format!("{} = ''\n", edit.key())).collect();
        let port = self.services.ports[3];
        let ca = &self.services.ca;
        let records = self.files.point.join("b.jsonl");
        let secret = self.dir.path().join("secret");
        let settings = format!(
            "{unset}audit.records_file = {records:?}\nportal.url = 'https://localhost'\n\
             [directory]\ncontrollers = ['ldaps://localhost:{port}']\nca_file = {ca:?}\n\
             user = 'holdfast@corp.example'\npassword_file = {secret:?}"
        );
        let problems = self.harness.cluster.set_settings(&settings.parse().unwrap()).await.unwrap();
        assert!(problems.iter().all(|one| one.contains("can't apply")), "{problems:?}");
    }

    /// Returns the files in a directory of `/proc` of every server.
    fn process_files(&self, name: &str) -> Vec<std::path::PathBuf> {
        let pids = self.harness.cluster.nodes().iter().filter_map(|node| node.pid());
        let files = pids.flat_map(|pid| std::fs::read_dir(format!("/proc/{pid}/{name}")).unwrap());
        files.filter_map(|file| Some(file.ok()?.path())).collect()
    }

    fn thread_files(&self, name: &str) -> Vec<String> {
        let threads = self.process_files("task").into_iter();
        threads.filter_map(|thread| std::fs::read_to_string(thread.join(name)).ok()).collect()
    }

    /// Returns the anonymous resident memory of the server that has the most, in KiB.
    fn memory_kib(&self) -> u64 {
        let sizes = self.thread_files("status").into_iter().filter_map(|status| {
            status.split_once("RssAnon:")?.1.split_whitespace().next()?.parse().ok()
        });
        sizes.max().unwrap()
    }

    /// Returns true if a server is in the middle of an access to a share. The kernel cannot end a
    /// process whose request a FUSE daemon has accepted, or that has to close a file there.
    fn is_accessing_a_share(&self) -> bool {
        let open = self.process_files("fd").into_iter().filter_map(|fd| fd.read_link().ok());
        let is_spool =
            |path: &Path| path.file_name().unwrap().to_str().unwrap().starts_with("spool-");
        open.into_iter().any(|path| path.starts_with(self.dir.path()) && !is_spool(&path))
            || self.thread_files("wchan").iter().any(|function| function == "request_wait_answer")
    }

    async fn fail_everything(&mut self) {
        loop {
            self.certificates.fail(self.failure).await;
            self.files.fail(self.failure).await;
            if self.failure != Failure::Hangs || !self.is_accessing_a_share() {
                break;
            }
            self.certificates.repair(self.failure).await;
            self.files.repair(self.failure).await;
            let is_idle =
                || async { (!self.is_accessing_a_share()).then_some(()).ok_or_else(String::new) };
            wait_for("no server accesses a share", WAIT_TIMEOUT, is_idle).await.unwrap();
        }
        self.services.fail(self.failure);
        self.fail_logs().await;
    }

    async fn fail_logs(&mut self) {
        for log in &mut self.logs {
            log.fail(self.failure).await;
        }
    }

    async fn repair_all_but_the_certificates(&mut self) {
        self.files.repair(self.failure).await;
        self.services.repair();
        self.logs.iter_mut().for_each(LogPipe::repair);
    }

    /// Returns the node and the component of each fault in the cluster's status.
    async fn faults(&self) -> Result<Vec<(u64, String)>, String> {
        tokio::time::sleep(STATUS_INTERVAL).await;
        let status = self.harness.client(&self.harness.administrator).status_of_all_members().await;
        let mut faults = Vec::new();
        for member in status.map_err(|error| error.to_string())?.members {
            let node = member.node.unwrap().node_id;
            let needs_attention =
                |kind: &str| FaultKind::from_name(kind).definition().severity != Severity::Info;
            let reported = member.faults.into_iter().filter(|fault| needs_attention(&fault.kind));
            faults.extend(reported.map(|fault| (node, fault.kind)));
            faults.extend((!member.reachable).then(|| (node, "unreachable".to_owned())));
        }
        Ok(faults)
    }

    /// Waits until each component has been reported by its number of servers. The fault of a slow
    /// file system ends whenever a call finishes, so the reports need not be simultaneous.
    async fn wait_for_faults(&self, components: &[(&str, usize)]) {
        let seen = RefCell::new(BTreeSet::<(u64, String)>::new());
        let what = format!("{:?}: the faults are reported", self.failure);
        let reported = wait_for(&what, FAULT_TIMEOUT, || async {
            let faults = self.faults().await?;
            let mut seen = seen.borrow_mut();
            seen.extend(faults);
            let count = |name: &str| seen.iter().filter(|(_, of)| of == name).count();
            let missing: Vec<_> =
                components.iter().filter(|(name, least)| count(name) < *least).collect();
            if missing.is_empty() { Ok(()) } else { Err(format!("missing: {missing:?}")) }
        });
        reported.await.unwrap();
    }

    async fn wait_for_recovery(&self) {
        let what = format!("{:?}: no fault is left", self.failure);
        let recovered = wait_for(&what, FAULT_TIMEOUT, || async {
            let faults = self.faults().await?;
            if faults.is_empty() { Ok(()) } else { Err(format!("{faults:?}")) }
        });
        recovered.await.unwrap();
    }

    /// Escrows a key through each server, and runs a report. Returns the keys' protectors.
    async fn escrow_and_report(&self) -> Vec<ProtectorId> {
        let harness = &self.harness;
        let mut protectors = Vec::new();
        for node in 1..=3 {
            let agent = harness.client_of_node(node, &harness.agent);
            let escrow = new_escrow(harness.device);
            agent.escrow(&escrow, &new_key(), None).await.unwrap();
            protectors.push(escrow.protector);
        }
        harness
            .run(&harness.reader, &["report", "enterprise-compliance"])
            .await
            .assert_code(exit::OK);
        protectors
    }

    async fn escrow_report_and_disclose(&self) {
        for (node, protector) in (1..=3).zip(self.escrow_and_report().await) {
            let help_desk = self.harness.client_of_node(node, &self.harness.help_desk);
            help_desk.disclose(&disclosure(protector)).await.unwrap();
        }
    }

    /// Sends SIGTERM to all servers, and asserts that they exit in time and with code 0.
    async fn stop(&mut self) {
        let deadline = Instant::now() + STOP_TIMEOUT * slowdown_factor();
        (1..=3).for_each(|node| self.harness.signal(node, Signal::TERM));
        for node in 1..=3 {
            let left = deadline.saturating_duration_since(Instant::now());
            let ended = self.harness.cluster.node_mut(node).unwrap().wait_ended(left).await;
            assert!(
                ended.as_ref().is_ok_and(|status| status.success()),
                "{:?}: {ended:?}",
                self.failure
            );
        }
    }

    fn assert_no_blocking_calls(&self) {
        if self.failure == Failure::Refuses {
            self.harness.cluster.nodes().iter().for_each(trace::assert_no_blocking_calls);
        }
    }
}

async fn fail_while_running(failure: Failure) {
    let mut site = Site::start(failure).await;
    let memory_limit = site.memory_kib() + MAX_MEMORY_GROWTH_KIB;
    site.fail_everything().await;
    site.escrow_report_and_disclose().await;
    site.wait_for_faults(&[("login_provider", 3)]).await;
    site.change_settings().await;
    let harness = &site.harness;
    // A rotation needs the root key file, so each server finds out before its periodic check.
    let rotations = harness.cluster.nodes().iter().map(|node| async move {
        let rotate = ["escrow-key", "rotate", "--addr", &node.ports().client_address()];
        assert_ne!(harness.run(&harness.administrator, &rotate).await.code(), exit::OK);
    });
    tokio::join!(join_all(rotations), site.wait_for_faults(&COMPONENTS));
    site.escrow_report_and_disclose().await;
    let status = wait_for("the status command lists the faults", WAIT_TIMEOUT, || async {
        let status = harness.run(&harness.administrator, &["cluster", "status"]).await;
        let is_listed =
            status.code() == exit::PARTIAL && status.stderr().contains("WARNING (directory");
        if is_listed { Ok(status.stderr()) } else { Err(status.stderr()) }
    });
    println!("{failure:?}:\n{}", status.await.unwrap());
    for node in 1..=3 {
        assert_eq!(harness.metric(node, FaultKind::Directory).await, 1.0);
    }
    let threads = site.thread_files("comm");
    let waiting = threads.iter().filter(|name| BULKHEADS.contains(&name.trim_end())).count();
    assert!(waiting <= 3 * 2 * BULKHEADS.len(), "more than two threads each: {threads:?}");
    assert!(site.memory_kib() <= memory_limit, "{} KiB", site.memory_kib());

    site.certificates.repair(failure).await;
    site.repair_all_but_the_certificates().await;
    site.wait_for_recovery().await;
    site.harness.wait_for_log(1, "a component works again").await;
    if failure == Failure::Refuses {
        site.harness.wait_for_log(1, "log.lines_dropped").await;
    }
    site.stop().await;
    site.assert_no_blocking_calls();
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_dependencies_are_reported_and_stop_neither_requests_nor_a_change_of_settings() {
    join_all(FAILURES.map(fail_while_running)).await;
}

/// Starts the servers without their certificates, and asserts that each names the missing file.
async fn start_without_certificates(site: &mut Site) {
    site.logs.iter_mut().for_each(LogPipe::repair);
    (1..=3).for_each(|node| site.harness.cluster.spawn_node(node).unwrap());
    for node in 1..=3 {
        if site.failure == Failure::Refuses {
            assert_eq!(
                site.harness.wait_for_exit(node).await.0,
                Some(exit::START_FAILED),
                "systemd retries"
            );
            site.harness.wait_for_log(node, "error: tls.node_ca (").await;
        } else {
            site.harness.wait_for_log(node, "the start is waiting for tls.").await;
        }
    }
    if site.failure != Failure::Refuses {
        site.stop().await;
    }
    site.fail_logs().await;
}

async fn fail_during_shutdown_and_start(failure: Failure) {
    let mut site = Site::start(failure).await;
    let program = site.harness.cluster.dir().join("print-key");
    write_file(&program, b"#!/bin/sh\nexec cat \"${0%/*}/root.key\"\n");
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    site.fail_everything().await;
    site.escrow_report_and_disclose().await;
    site.stop().await;
    start_without_certificates(&mut site).await;
    site.certificates.repair(failure).await;

    // The first start has the root key file, and the second a command, both on the failing share.
    for is_last in [false, true] {
        site.harness.cluster.start_nodes().await.unwrap();
        site.harness.cluster.leader().await.unwrap();
        site.escrow_and_report().await;
        site.wait_for_faults(&[
            ("root_key_source", 3),
            ("checkpoint_file", 3),
            ("syslog_spool", 3),
        ])
        .await;
        if !is_last {
            site.stop().await;
            let command = vec![site.files.point.join("print-key").to_str().unwrap().to_owned()];
            site.harness.reconfigure(|config| {
                config.remove("auto_unseal_key_file").unwrap();
                config.insert("auto_unseal_command".to_owned(), command.clone().into());
            });
        }
    }
    site.repair_all_but_the_certificates().await;
    site.wait_for_recovery().await;
    site.harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
    site.escrow_report_and_disclose().await;

    // The directory excludes the login provider, so it needs a shutdown and a start of its own.
    site.services.fail(failure);
    site.change_settings().await;
    site.stop().await;
    site.harness.cluster.start_nodes().await.unwrap();
    site.wait_for_faults(&[("directory", 3)]).await;
    site.escrow_report_and_disclose().await;
    site.stop().await;
    site.assert_no_blocking_calls();
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_dependencies_prevent_neither_a_shutdown_nor_a_start() {
    join_all(FAILURES.map(fail_during_shutdown_and_start)).await;
}
