//! Tests that compliance reports survive the loss of a server.

use holdfast_devtools::local_cluster::wait_for;
use uuid::Uuid;

use crate::exit;
use crate::support::harness::{Harness, WAIT_TIMEOUT};

#[tokio::test(flavor = "multi_thread")]
async fn each_surviving_server_reports_a_device_after_the_leader_is_killed() {
    let mut harness = Harness::start().await;
    let device = harness.device.to_string();
    let volume = Uuid::new_v4().to_string();
    let report =
        ["device", "report", "--device", &device, "--host-name", "laptop-7", "--volume", &volume];
    harness.run(&harness.agent, &report).await.assert_code(exit::OK);
    let leader = harness.cluster.leader().await.unwrap();
    harness.cluster.kill_node(leader).await.unwrap();
    for node in (1..=3).filter(|node| *node != leader) {
        let address = harness.cluster.node(node).unwrap().ports().client_address();
        let args = ["report", "computer-compliance", "--addr", &address];
        let output = wait_for("the report", WAIT_TIMEOUT, || async {
            let output = harness.run(&harness.reader, &args).await;
            if output.code() == exit::OK { Ok(output.stdout()) } else { Err(output.stderr()) }
        });
        let output = output.await.unwrap();
        assert!(output.contains("laptop-7"), "node {node}: {output}");
    }
}
