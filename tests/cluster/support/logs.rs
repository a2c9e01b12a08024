//! Checks of the servers' logs, which run for every test whether or not the test inspects the logs
//! itself.

use holdfast_devtools::local_cluster::LocalCluster;
use serde_json::Value;

use crate::support::harness::{Harness, new_escrow, new_key, write_file};

/// The message that a server logs before it exits because of a panic.
const PANIC: &str = "panic; the process ends at once";
/// The message of a panic that occurs before the server has set up logging.
const EARLY_PANIC: &str = "panicked at";

impl Drop for Harness {
    /// Fails the test if any server has panicked, including servers that the test did not inspect.
    /// On any failure, prints the servers' last log lines, which explain it better than the test
    /// can.
    fn drop(&mut self) {
        let panics = panics(&self.cluster);
        // A second panic during unwinding would abort all tests.
        let failed = std::thread::panicking();
        if failed || !panics.is_empty() {
            self.dump_logs();
        }
        assert!(failed || panics.is_empty(), "a server panicked:\n{}", panics.join("\n"));
    }
}

impl Harness {
    fn dump_logs(&self) {
        for node in self.cluster.nodes() {
            let log = std::fs::read_to_string(node.log_path()).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            let last = &lines[lines.len().saturating_sub(40)..];
            println!("--- node {}:\n{}", node.id(), last.join("\n"));
        }
        if let Some(kept) = std::env::var_os("HOLDFAST_TEST_KEEP") {
            let copied = std::process::Command::new("cp")
                .arg("-a")
                .arg(self.cluster.dir())
                .arg(kept)
                .status();
            println!("copied: {copied:?}");
        }
    }
}

/// Returns every log line about a panic, prefixed with its node id.
fn panics(cluster: &LocalCluster) -> Vec<String> {
    let mut panics = Vec::new();
    for node in cluster.nodes() {
        // A node that was never started has no log.
        let log = std::fs::read(node.log_path()).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines = log.lines().filter(|line| line.contains(PANIC) || line.contains(EARLY_PANIC));
        panics.extend(lines.map(|line| format!("node {}: {line}", node.id())));
    }
    panics
}

#[tokio::test]
#[should_panic(expected = "a server panicked:\nnode 2: ")]
async fn panic_in_an_uninspected_server_fails_the_test() {
    let server = include_str!("../../../src/server/process.rs");
    assert!(server.contains(&format!("\"{PANIC}\"")), "servers say something else now");
    let harness = Harness::not_started();
    let line = format!("ERROR holdfast_server::process: {PANIC} place=\"src/lib.rs:1:1\"\n");
    write_file(&harness.cluster.node(2).unwrap().log_path(), line.as_bytes());
}

#[tokio::test(flavor = "multi_thread")]
async fn every_json_log_line_is_an_object_with_time_level_and_message() {
    let json = toml::toml! {
        [log]
        format = "json"
    };
    let mut harness = Harness::start_with(json).await;
    let agent = harness.client(&harness.agent);
    agent.escrow(&new_escrow(harness.device), &new_key(), None).await.unwrap();
    // Warnings and errors must use the same format.
    let leader = harness.cluster.leader().await.unwrap();
    harness.cluster.kill_node(leader % 3 + 1).await.unwrap();
    harness.wait_for_log(leader, "a member does not answer").await;
    harness.cluster.stop().await.unwrap();
    for node in 1..=3 {
        let log = harness.log(node);
        assert!(log.lines().count() > 3, "node {node} said something:\n{log}");
        for line in log.lines() {
            let event: Value = serde_json::from_str(line)
                .unwrap_or_else(|error| panic!("node {node}: {error}: {line}"));
            let text =
                |name: &str| event[name].as_str().unwrap_or_else(|| panic!("{name}: {line}"));
            text("timestamp").parse::<jiff::Timestamp>().unwrap();
            assert!(["ERROR", "WARN", "INFO"].contains(&text("level")), "{line}");
            assert!(!text("message").is_empty(), "{line}");
        }
    }
}
