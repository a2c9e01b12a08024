//! Tests of a simultaneous power failure on all three hosts.

use holdfast_devtools::local_cluster::wait_for;

use crate::support::disk::Mount;
use crate::support::harness::{Harness, WAIT_TIMEOUT};
use crate::support::load::Load;
use crate::support::require;

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_a_power_loss_of_all_three_hosts_at_once() {
    require::root();
    require::tools(&["mkfs.ext4", "perl"]);
    let disks = |cluster: &_| Mount::ext4_each(cluster, 96);
    let mut harness = Harness::start_mounted(toml::Table::new(), disks).await;
    let agent = harness.client(&harness.agent);
    for _ in 0..2 {
        let load = Load::start(&agent, harness.device, 4);
        load.wait_for_writes(40).await;
        harness.mounts.iter().for_each(Mount::power_off);
        for node in [1, 2, 3] {
            harness.cluster.kill_node(node).await.unwrap();
        }
        let written = load.stop();
        harness.mounts.iter().for_each(Mount::power_on);
        harness.cluster.start().await.unwrap();
        written.assert_all_stored(&agent).await;
        harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    }
    harness.cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn flushed_state_store_survives_a_power_loss() {
    require::root();
    require::tools(&["mkfs.ext4", "perl"]);
    let settings = toml::toml! {
        [storage]
        overlay_age_ms = 200
    };
    let disks = |cluster: &_| Mount::ext4_each(cluster, 96);
    let mut harness = Harness::start_mounted(settings, disks).await;
    let load = Load::start(&harness.client(&harness.agent), harness.device, 4);
    load.wait_for_writes(40).await;
    drop(load.stop());
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    harness.wait_for_metric(1, "holdfast_state_store_overlay_bytes", 0.0).await;
    let applied = harness.metric(1, "holdfast_raft_applied_index").await;
    let before = harness.log(1);
    harness.mounts[0].power_off();
    // Started alone, the node has only its own disk. Its WAL records the last commit only with the
    // next entry.
    for node in [1, 2, 3] {
        harness.cluster.kill_node(node).await.unwrap();
    }
    harness.mounts[0].power_on();
    harness.cluster.spawn_node(1).unwrap();
    harness.wait_for_log(1, "checking all its records").await;
    let serves = || async {
        let starts = |log: &str| log.matches("serve: serving").count();
        if starts(&harness.log(1)) > starts(&before) { Ok(()) } else { Err(String::new()) }
    };
    wait_for("node 1 serves again", WAIT_TIMEOUT, serves).await.unwrap();
    assert!(!harness.log(1).contains("discarded and rebuilt"), "{}", harness.log(1));
    assert!(harness.metric(1, "holdfast_raft_applied_index").await >= applied);
    harness.cluster.kill_node(1).await.unwrap();
}
