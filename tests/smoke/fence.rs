//! Tests that a restored cluster reports and stops the servers that it has superseded.

use holdfast_devtools::local_cluster::wait_for;
use serde_json::Value;

use crate::exit;
use crate::support::backups::{confirm_and_unseal, escrow, restore, text, try_disclose_key};
use crate::support::harness::{CommandOutput, Harness, WAIT_TIMEOUT, temporary_dir};

/// The only server of the restored cluster.
const RESTORED: u64 = 9;

async fn on_restored(harness: &Harness, args: &[&str]) -> CommandOutput {
    let address = harness.cluster.node(RESTORED).unwrap().ports().client_address();
    harness.run(&harness.administrator, &[args, &["--addr", &address, "-ojson"]].concat()).await
}

async fn fence(harness: &Harness, args: &[&str]) -> CommandOutput {
    let key = harness.cluster.dir().join("root.key");
    on_restored(harness, &[&["cluster", "fence", "--key-file", text(&key)], args].concat()).await
}

async fn on_host(harness: &Harness, node: u64, command: &str) -> Value {
    let config = harness.cluster.node(node).unwrap().config_path();
    let args = ["server", command, "--config", text(&config), "-ojson"];
    // The root key may have been removed from a fenced host.
    let args = [&args[..], &["--auto-unseal-key-file", "/nonexistent/root.key"]].concat();
    harness.run(&harness.administrator, &args).await.assert_code(exit::OK).json()
}

/// Waits until the former servers have these states, and the status has a fault exactly if one runs.
async fn wait_for_states(harness: &Harness, expected: &[&str]) -> Value {
    let check = || async {
        let listed = on_restored(harness, &["cluster", "fence"]).await.json()["servers"].take();
        let states: Vec<_> =
            listed.as_array().unwrap().iter().map(|one| one["state"].clone()).collect();
        if states != expected {
            return Err(listed.to_string());
        }
        let status = on_restored(harness, &["cluster", "status"]).await.stdout();
        let is_right = status.contains("former_member_serving") == expected.contains(&"running");
        if is_right { Ok(listed) } else { Err(status) }
    };
    wait_for("the former servers' states", WAIT_TIMEOUT, check).await.unwrap()
}

async fn assert_exits_fenced(harness: &mut Harness, node: u64) {
    let (code, why) = harness.wait_for_exit(node).await;
    assert!(code == Some(exit::FATAL) && why.contains("server.fenced"), "{code:?}: {why}");
}

#[tokio::test(flavor = "multi_thread")]
async fn superseded_servers_are_reported_fenced_and_unfenced() {
    let mut harness = Harness::start().await;
    let dir = temporary_dir();
    let backup = dir.path().join("a.backup");
    let administrator = harness.administrator.clone();
    let older = escrow(&harness).await;
    harness
        .run(&administrator, &["backup", "create", "--to", text(&backup)])
        .await
        .assert_code(exit::OK);
    harness.run(&administrator, &["cluster", "fence"]).await.assert_code(exit::NOT_FOUND);
    // The backup does not know node 4.
    let ports = harness.cluster.add_node(4).unwrap().ports();
    let joiner = format!("4={},{}", ports.client_address(), ports.peer_address());
    harness.cluster.start_node(4).await.unwrap();
    harness.run(&administrator, &["cluster", "add-node", &joiner]).await.assert_code(exit::OK);
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    harness.cluster.kill_node(3).await.unwrap();
    let newer = escrow(&harness).await;

    // Neither a restore nor its confirmation stops a server.
    harness.cluster.add_node(RESTORED).unwrap();
    restore(&harness, RESTORED, &administrator, &[text(&backup)]).await.assert_code(exit::OK);
    harness.cluster.start_node(RESTORED).await.unwrap();
    confirm_and_unseal(&harness, RESTORED).await;
    wait_for_states(&harness, &["running", "running", "unreachable", "running"]).await;
    fence(&harness, &["1", "9"]).await.assert_code(exit::NOT_FOUND);
    // No order is stored without a confirmation, even for a server that does not respond.
    for (node, effect) in [("1", "is RUNNING"), ("3", "as soon as it responds")] {
        let refusal = fence(&harness, &[node]).await.assert_code(exit::CONFLICT).stderr();
        assert!(refusal.contains(effect) && refusal.contains("--yes"), "{refusal}");
    }
    wait_for_states(&harness, &["running", "running", "unreachable", "running"]).await;
    try_disclose_key(&harness, 1, &newer).await.unwrap();

    fence(&harness, &["1", "2", "3", "--yes"]).await.assert_code(exit::PARTIAL);
    wait_for_states(&harness, &["fenced", "fenced", "ordered", "running"]).await;
    harness.cluster.kill_node(4).await.unwrap();
    for node in [1, 2] {
        assert_exits_fenced(&mut harness, node).await;
    }
    // Node 3 returns without a quorum, and node 1 remembers its fence.
    for node in [3, 1] {
        harness.cluster.spawn_node(node).unwrap();
        assert_exits_fenced(&mut harness, node).await;
    }
    assert_eq!(harness.log(1).matches("fence.order_accepted").count(), 1);
    wait_for_states(&harness, &["fenced", "fenced", "fenced", "unreachable"]).await;
    let listed = on_host(&harness, 1, "fence-status").await["fence"]["newer_keys"].take();
    assert_eq!(listed.as_array().unwrap().len(), 1, "{listed}");
    assert_eq!(listed[0]["key_id"], newer.0.to_string());
    // A client with all addresses continues with the restored server.
    for key in [older, escrow(&harness).await] {
        try_disclose_key(&harness, RESTORED, &key).await.unwrap();
    }

    for node in [1, 2] {
        assert_eq!(on_host(&harness, node, "unfence").await["changed"], true);
        harness.cluster.start_node(node).await.unwrap();
    }
    let listed = wait_for_states(&harness, &["running", "running", "fenced", "unreachable"]).await;
    assert!(listed[0]["detail"].as_str().unwrap().contains("was undone"), "{listed}");
    try_disclose_key(&harness, 1, &newer).await.unwrap();
    fence(&harness, &["1", "2", "--yes"]).await.assert_code(exit::OK);
    assert_exits_fenced(&mut harness, 1).await;
}
