//! Tests of the format of the servers' logs, and of the check for panics in them.

use serde_json::Value;

use crate::support::harness::{Harness, new_escrow, new_key, write_file};
use crate::support::logs::PANIC;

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
