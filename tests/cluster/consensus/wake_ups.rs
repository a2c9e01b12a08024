//! Tests of how many thread wake-ups a write costs.

use std::time::Instant;

use crate::support::harness::{
    Harness, advance_escrow, new_escrow, new_key, stable_leader_settings,
};

const ESCROWS: u32 = 100;

/// Returns the total number of voluntary context switches of a server's threads with the given
/// name.
fn voluntary_context_switches(harness: &Harness, node: u64, name: &str) -> f64 {
    let pid = harness.cluster.node(node).unwrap().pid().unwrap();
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let states =
        threads.filter_map(|one| std::fs::read_to_string(one.ok()?.path().join("status")).ok());
    let count = |status: String| {
        let field =
            |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        field("Name:").filter(|its| *its == name)?;
        field("voluntary_ctxt_switches:")?.parse::<f64>().ok()
    };
    states
        .filter_map(count)
        .reduce(|all, one| all + one)
        .unwrap_or_else(|| panic!("no thread {name}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_escrow_wakes_few_threads() {
    let mut harness = Harness::start_with(stable_leader_settings()).await;
    let leader = harness.cluster.leader().await.unwrap();
    let agent = harness.client_of_node(leader, &harness.agent);
    let follower = leader % 3 + 1;
    agent.escrow_key().await.unwrap();
    // The allowed wake-ups per escrow, and per second (for heartbeats and periodic polls).
    let allowed = [
        (leader, "callers", 3.0, 60.0),
        (leader, "consensus", 7.0, 250.0),
        (follower, "callers", 0.0, 60.0),
        (follower, "consensus", 4.0, 250.0),
    ];
    let begun = Instant::now();
    let before = allowed.map(|(node, name, ..)| voluntary_context_switches(&harness, node, name));
    let mut escrow = new_escrow(harness.device);
    for _ in 0..ESCROWS {
        let receipt = agent.escrow(&escrow, &new_key(), None).await.unwrap();
        advance_escrow(&mut escrow, &receipt);
    }
    for ((node, name, each, a_second), before) in allowed.into_iter().zip(before) {
        let woken = voluntary_context_switches(&harness, node, name) - before;
        let most = each * f64::from(ESCROWS) + a_second * begun.elapsed().as_secs_f64();
        assert!(woken <= most, "{name} of node {node} was woken {woken} times, not at most {most}");
    }
    harness.cluster.stop().await.unwrap();
}
