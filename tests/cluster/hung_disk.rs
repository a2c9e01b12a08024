//! The leader's file system is frozen, as for a snapshot of its virtual machine.

use holdfast_client::{Client, ClientOptions};

use crate::disk::Mount;
use crate::harness::{Harness, LIMIT, new_escrow, new_key, one_leader};
use crate::require;

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_disk_hangs_hands_over_and_sends_its_callers_on() {
    if !(require::root() && require::tool("mkfs.ext4") && require::tool("fsfreeze")) {
        return;
    }
    let disks = |cluster: &_| Mount::ext4_each(cluster, 96);
    let mut harness = Harness::start_mounted(one_leader(), disks).await;
    let leader = harness.cluster.leader().await.unwrap();
    // It calls the leader first, and would wait for it for as long as for all.
    let address = |node: u64| harness.cluster.node(node).unwrap().ports().client_address();
    let addresses = format!("{},{}", address(leader), address(leader % 3 + 1));
    let options = ClientOptions::new(&addresses, harness.cluster.client_ca()).unwrap();
    let options = options.with_identity(&harness.agent.certificate, &harness.agent.private_key);
    let agent = Client::open(ClientOptions { attempt: LIMIT, deadline: LIMIT, ..options }).unwrap();
    agent.escrow_key().await.unwrap();

    let frozen = harness.mounts[usize::try_from(leader).unwrap() - 1].freeze();
    let receipt = agent.escrow(&new_escrow(harness.device), &new_key(), None).await;
    harness.says(leader, "the log's disk does not answer").await;
    let alone = harness.hasty(&address(leader), &harness.cluster.client_ca(), &harness.agent);
    let refused = alone.escrow(&new_escrow(harness.device), &new_key(), None).await;
    let log = harness.log(leader);
    drop(frozen);
    receipt.unwrap();
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("[NO_LEADER]") || refused.contains("[NO_QUORUM"), "{refused}");
    let (_, since) = log.split_once("the log's disk does not answer").unwrap();
    assert!(!since.contains("does not answer"), "nobody else is blamed: {log}");

    harness.says(leader, "the log's disk answers again").await;
    let back = harness.client_of_node(leader, &harness.agent);
    back.escrow(&new_escrow(harness.device), &new_key(), None).await.unwrap();
    harness.cluster.wait_same_digest(LIMIT).await.unwrap();
    harness.cluster.stop().await.unwrap();
}
