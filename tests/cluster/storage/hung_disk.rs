//! Tests of a leader whose file system is frozen, as for a snapshot of its virtual machine.

use holdfast_client::{Client, ClientOptions};

use crate::support::disk::Mount;
use crate::support::harness::{Harness, WAIT_TIMEOUT, new_escrow, new_key, stable_leader_settings};
use crate::support::require;

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_hung_disk_transfers_leadership_and_redirects_callers() {
    require::root();
    require::tool("mkfs.ext4");
    require::tool("fsfreeze");
    let disks = |cluster: &_| Mount::ext4_each(cluster, 96);
    let mut harness = Harness::start_mounted(stable_leader_settings(), disks).await;
    let leader = harness.cluster.leader().await.unwrap();
    // The client calls the leader first, and its timeout per attempt equals its overall deadline.
    let address = |node: u64| harness.cluster.node(node).unwrap().ports().client_address();
    let addresses = format!("{},{}", address(leader), address(leader % 3 + 1));
    let options = ClientOptions::new(&addresses, harness.cluster.client_ca()).unwrap();
    let options = options.with_identity(&harness.agent.certificate, &harness.agent.private_key);
    let agent =
        Client::open(ClientOptions { attempt: WAIT_TIMEOUT, deadline: WAIT_TIMEOUT, ..options })
            .unwrap();
    agent.escrow_key().await.unwrap();

    let frozen = harness.mounts[usize::try_from(leader).unwrap() - 1].freeze();
    let receipt = agent.escrow(&new_escrow(harness.device), &new_key(), None).await;
    harness.wait_for_log(leader, "the log's disk does not answer").await;
    let alone = harness.short_deadline_client(
        &address(leader),
        &harness.cluster.client_ca(),
        &harness.agent,
    );
    let refused = alone.escrow(&new_escrow(harness.device), &new_key(), None).await;
    let log = harness.log(leader);
    drop(frozen);
    receipt.unwrap();
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("[NO_LEADER]") || refused.contains("[NO_QUORUM"), "{refused}");
    let (_, since) = log.split_once("the log's disk does not answer").unwrap();
    assert!(!since.contains("does not answer"), "nobody else is blamed: {log}");

    harness.wait_for_log(leader, "the log's disk answers again").await;
    let back = harness.client_of_node(leader, &harness.agent);
    back.escrow(&new_escrow(harness.device), &new_key(), None).await.unwrap();
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    harness.cluster.stop().await.unwrap();
}
