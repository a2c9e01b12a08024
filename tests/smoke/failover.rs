//! Tests that no acknowledged write is lost when servers are killed.

use crate::support::harness::{Harness, WAIT_TIMEOUT};
use crate::support::load::Load;

#[tokio::test(flavor = "multi_thread")]
async fn writes_continue_after_leader_kill_and_the_old_leader_catches_up() {
    let mut harness = Harness::start().await;
    let agent = harness.client(&harness.agent);
    let load = Load::start(&agent, harness.device, 3);
    load.wait_for_writes(10).await;
    let leader = harness.cluster.leader().await.unwrap();
    harness.cluster.kill_node(leader).await.unwrap();
    load.wait_for_writes(10).await;
    assert_ne!(harness.cluster.leader().await.unwrap(), leader);

    harness.cluster.start_node(leader).await.unwrap();
    harness.cluster.wait_caught_up(leader, WAIT_TIMEOUT).await.unwrap();
    load.stop().assert_all_stored(&harness.client_of_node(leader, &harness.agent)).await;
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    harness.cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_a_kill_of_all_three_servers_at_once() {
    let mut harness = Harness::start().await;
    let agent = harness.client(&harness.agent);
    let load = Load::start(&agent, harness.device, 3);
    load.wait_for_writes(20).await;
    for node in [1, 2, 3] {
        harness.cluster.kill_node(node).await.unwrap();
    }
    let written = load.stop();
    harness.cluster.start().await.unwrap();
    written.assert_all_stored(&agent).await;
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    harness.cluster.stop().await.unwrap();
}
