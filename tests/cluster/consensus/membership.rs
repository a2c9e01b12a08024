//! Tests of membership changes.

use holdfast_core::domain::NodeId;
use holdfast_devtools::local_cluster::wait_for;
use rustix::process::Signal;
use secrecy::ExposeSecret as _;
use serde_json::Value;
use tokio::process::Command;

use crate::exit;
use crate::support::harness::{Harness, WAIT_TIMEOUT, binary, disclosure, new_escrow, new_key};
use crate::support::load::Load;

#[tokio::test(flavor = "multi_thread")]
async fn dead_server_is_replaced_under_a_new_id_and_leadership_is_transferred() {
    let mut harness = Harness::start().await;
    let escrow = new_escrow(harness.device);
    let key = new_key();
    harness.client(&harness.agent).escrow(&escrow, &key, None).await.unwrap();
    harness.cluster.kill_node(3).await.unwrap();
    harness.cluster.leader().await.unwrap();
    harness.cluster.add_node(4).unwrap();
    harness.cluster.start_node(4).await.unwrap();
    let spec = harness.cluster.spec(4).unwrap();
    let node = format!("4={},{}", spec.client_address, spec.peer_address);
    // A mistyped id is refused before anything is changed.
    let mistyped = harness.run(&harness.administrator, &["cluster", "replace", "7", &node]).await;
    let reported = mistyped.assert_code(exit::NOT_FOUND).stderr();
    assert!(
        reported.contains("node 7 is not a member") && reported.contains("nothing was changed"),
        "{reported}"
    );
    let unknown =
        harness.run(&harness.administrator, &["cluster", "replace", "keys7", &node]).await;
    let reported = unknown.assert_code(exit::NOT_FOUND).stderr();
    assert!(reported.contains("the members are 1 ("), "{reported}");
    let status = harness.client(&harness.administrator).status_of_all_members().await.unwrap();
    assert_eq!(status.members.len(), 3, "node 4 was not added");
    let replace = ["cluster", "replace", "3", &node];
    let by_name = ["cluster", "replace", &harness.cluster.spec(3).unwrap().client_address, &node];
    let replaced = harness.run(&harness.administrator, &by_name).await.assert_code(exit::OK);
    assert!(replaced.stdout().contains("has replaced node"), "{}", replaced.stdout());
    // The command is repeated, as by an operator who does not know that it has completed.
    let again = harness.run(&harness.administrator, &replace).await.assert_code(exit::OK);
    assert!(again.stdout().contains("nothing to do"), "{}", again.stdout());
    assert_eq!(again.stderr(), "");

    let status = harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
    let mut voters: Vec<_> = status.members.iter().filter(|member| member.voter).collect();
    voters.sort_by_key(|member| member.node.as_ref().map(|node| node.node_id));
    let ids: Vec<_> = voters.iter().filter_map(|m| m.node.as_ref()).map(|n| n.node_id).collect();
    assert_eq!(ids, [1, 2, 4]);
    harness.cluster.wait_caught_up(4, WAIT_TIMEOUT).await.unwrap();
    assert_removed_id_is_not_reused(&mut harness).await;

    let administrator = harness.client(&harness.administrator);
    let to = if status.leader_id == 4 { 1 } else { 4 };
    let leader = administrator.transfer_leadership(Some(NodeId::new(to))).await.unwrap();
    assert_eq!(leader.get(), to);
    // The new server has all of the data, and can decrypt keys.
    let helen = harness.client_of_node(4, &harness.help_desk);
    let disclosed = helen.disclose(&disclosure(escrow.protector)).await.unwrap();
    assert_eq!(disclosed.recovery_key.expose_secret(), key.expose_secret());
}

/// Runs a command as the administrator and returns its JSON output.
async fn run_json(harness: &Harness, args: &[&str]) -> Value {
    let args = [args, &["-o", "json"]].concat();
    harness.run(&harness.administrator, &args).await.assert_code(exit::OK).json()
}

/// Formats the given servers as command-line arguments.
fn node_args(harness: &Harness, ids: impl IntoIterator<Item = u64>) -> Vec<String> {
    let specs = ids.into_iter().map(|id| harness.cluster.spec(id).unwrap());
    specs.map(|s| format!("{}={},{}", s.node_id, s.client_address, s.peer_address)).collect()
}

/// Waits until `cluster status` succeeds and shows exactly the members in `expected`, given as
/// (node id, is voter). Returns the leader's id.
async fn until_members(harness: &Harness, expected: &[(u64, bool)]) -> u64 {
    wait_for("the members are those", WAIT_TIMEOUT, || async {
        let ran = harness.run(&harness.administrator, &["cluster", "status", "-o", "json"]).await;
        if ran.code() != exit::OK {
            return Err(ran.stderr());
        }
        let status = ran.json();
        let members = status["members"].as_array().unwrap().iter();
        let mut members: Vec<_> =
            members.map(|m| (m["node_id"].as_u64().unwrap(), m["voter"] == true)).collect();
        members.sort_unstable();
        if members == expected {
            Ok(status["leader_id"].as_u64().unwrap())
        } else {
            Err(ran.stdout())
        }
    })
    .await
    .unwrap()
}

/// Runs a membership command twice. Asserts that both outputs contain `words`, and that only the
/// first run changes anything.
async fn assert_idempotent_change(harness: &Harness, args: &[&str], words: &str) {
    for changed in [true, false] {
        let output = run_json(harness, args).await;
        assert!(output["what"].as_str().unwrap().contains(words), "{output}");
        assert_eq!(output["changed"], changed, "{output}");
    }
}

/// A server that is starting accepts TCP connections but completes no handshake, as does a
/// suspended one.
#[tokio::test(flavor = "multi_thread")]
async fn init_waits_for_a_server_that_does_not_respond_yet() {
    let harness = Harness::not_initialised().await;
    let pki = harness.cluster.pki().directory().display().to_string();
    let nodes = node_args(&harness, 1..=3);
    let mut args = vec!["cluster", "init", "--pki", &pki, "--admin", "admin"];
    args.extend(nodes.iter().flat_map(|node| ["--node", node.as_str()]));
    let stderr = tempfile::NamedTempFile::new().unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", r#"exec "$0" "$@" 2> "$STDERR""#]).arg(binary());
    command.env("STDERR", stderr.path());
    let printed = || std::fs::read_to_string(stderr.path()).unwrap();

    harness.signal(3, Signal::STOP);
    let resume_after_first_failure = async {
        let failed = wait_for("the command names the server", WAIT_TIMEOUT, || async {
            if printed().contains("node 3") { Ok(()) } else { Err(printed()) }
        });
        failed.await.unwrap();
        harness.signal(3, Signal::CONT);
    };
    let init = harness.run_as(&mut command, &harness.administrator, &args, "");
    let (output, ()) = tokio::join!(init, resume_after_first_failure);
    assert_eq!(output.code(), exit::OK, "{}", printed());
    assert!(printed().starts_with("waiting up to 60 s for the servers: node 3"), "{}", printed());
    until_members(&harness, &[(1, true), (2, true), (3, true)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_initialise_a_cluster_change_members_and_print_json() {
    let mut harness = Harness::not_initialised().await;
    let pki = harness.cluster.pki().directory().display().to_string();
    let nodes = node_args(&harness, 1..=3);
    let mut init = vec!["cluster", "init", "--pki", &pki, "--admin", "admin"];
    init.extend(nodes.iter().flat_map(|node| ["--node", node.as_str()]));
    let output = run_json(&harness, &init).await;
    assert_eq!(output["cluster_id"], harness.cluster.pki().cluster().to_string());
    assert_eq!((&output["epoch"], &output["first_administrator"]), (&1.into(), &"admin".into()));
    let leader = until_members(&harness, &[(1, true), (2, true), (3, true)]).await;

    harness.cluster.add_node(4).unwrap();
    harness.cluster.start_node(4).await.unwrap();
    let node = node_args(&harness, [4]).remove(0);
    assert_idempotent_change(&harness, &["cluster", "add-node", &node], "node 4 is a learner")
        .await;
    until_members(&harness, &[(1, true), (2, true), (3, true), (4, false)]).await;
    assert_idempotent_change(&harness, &["cluster", "promote", "4"], "node 4 is a voter").await;
    assert_idempotent_change(&harness, &["cluster", "transfer", "4"], "node 4 is the leader").await;
    let remove = ["cluster", "remove-node", &leader.to_string()];
    assert_idempotent_change(&harness, &remove, "never use its id again").await;
    let left: Vec<_> = (1..=4).filter(|id| *id != leader).map(|id| (id, true)).collect();
    assert_eq!(until_members(&harness, &left).await, 4);
}

/// Waits until a server's readiness check fails with the reason `why`.
async fn until_not_ready(harness: &Harness, node: u64, why: &str) {
    wait_for(&format!("node {node} says {why:?}"), WAIT_TIMEOUT, || async {
        let (status, body) = harness.page(node, "/readyz").await;
        if status == 503 && body.contains(why) { Ok(()) } else { Err(body) }
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_lost_its_data_reports_that_it_must_be_replaced() {
    let mut harness = Harness::start().await;
    let emptied = harness.cluster.leader().await.unwrap() % 3 + 1;
    harness.cluster.kill_node(emptied).await.unwrap();
    std::fs::remove_dir_all(harness.cluster.node(emptied).unwrap().data_dir()).unwrap();
    harness.cluster.start_node(emptied).await.unwrap();
    // It must not report that it is uninitialised, because an operator might then initialise a new
    // cluster on it.
    until_not_ready(&harness, emptied, "must be replaced under a new id").await;
    // The other nodes call it many times per second.
    let load = Load::start(&harness.client(&harness.agent), harness.device, 2);
    load.wait_for_writes(20).await;
    let log = harness.log(emptied);
    let reported = log.lines().filter(|line| line.contains("a call on the peer port is refused"));
    assert!((1..=2).contains(&reported.count()), "once for each caller:\n{log}");
}

/// Asserts that the id of the removed node 3 cannot be reused, even if the node returns with an
/// empty data directory, as after a lost disk.
async fn assert_removed_id_is_not_reused(harness: &mut Harness) {
    let spec = harness.cluster.spec(3).unwrap();
    harness.cluster.start_node(3).await.unwrap();
    until_not_ready(harness, 3, "node 3 was removed from the cluster").await;
    // The removed node's knowledge of the cluster is stale, so it refuses and a client moves on to
    // a current member.
    let ca = harness.cluster.client_ca();
    let client = harness.short_deadline_client(&spec.client_address, &ca, &harness.administrator);
    wait_for("node 3 tells no status", WAIT_TIMEOUT, || async {
        match client.status_of_all_members().await {
            Err(error) if error.to_string().contains("node 3 was removed from the cluster") => {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    })
    .await
    .unwrap();
    harness.cluster.kill_node(3).await.unwrap();
    let data = harness.cluster.node(3).unwrap().data_dir();
    std::fs::remove_dir_all(&data).unwrap();
    harness.cluster.start_node(3).await.unwrap();
    let node = format!("3={},{}", spec.client_address, spec.peer_address);
    for args in [&["cluster", "add-node", &node][..], &["cluster", "replace", "2", &node]] {
        let refused = harness.run(&harness.administrator, args).await.assert_code(exit::CONFLICT);
        assert!(refused.stderr().contains("node id 3"), "{}", refused.stderr());
        assert!(refused.stderr().contains("never used"), "{}", refused.stderr());
    }
    harness.cluster.kill_node(3).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_can_be_removed_and_every_membership_change_is_idempotent() {
    let mut harness = Harness::start().await;
    harness.cluster.add_node(4).unwrap();
    harness.cluster.start_node(4).await.unwrap();
    let spec = harness.cluster.spec(4).unwrap();
    let administrator = harness.client(&harness.administrator);
    // Each call is repeated as after a lost response, by a caller that does not know the outcome.
    for _ in 0..2 {
        administrator.add_learner(spec.clone()).await.unwrap();
    }
    for _ in 0..2 {
        administrator.promote(NodeId::new(4)).await.unwrap();
    }
    let leader = harness.cluster.leader().await.unwrap();
    let leads = administrator.transfer_leadership(Some(NodeId::new(leader))).await.unwrap();
    assert_eq!(leads.get(), leader, "it leads already");
    for _ in 0..2 {
        administrator.remove_node(NodeId::new(leader)).await.unwrap();
    }
    let refused = administrator.remove_node(NodeId::new(9)).await.unwrap_err();
    assert!(refused.to_string().contains("not a member"), "{refused}");
    harness
        .client(&harness.agent)
        .escrow(&new_escrow(harness.device), &new_key(), None)
        .await
        .unwrap();
    harness.cluster.kill_node(leader).await.unwrap();
    let status = harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
    assert_ne!(status.leader_id, leader);
    let mut voters: Vec<_> =
        status.members.iter().filter_map(|m| m.node.as_ref()).map(|node| node.node_id).collect();
    voters.sort_unstable();
    assert_eq!(voters, (1..=4).filter(|id| *id != leader).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn change_that_would_lose_quorum_is_refused_and_writes_continue() {
    let mut harness = Harness::start().await;
    let administrator = harness.client(&harness.administrator);
    let agent = harness.client(&harness.agent);
    let leader = harness.cluster.leader().await.unwrap();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let dead = others[0];
    let alive = others[1];
    harness.cluster.kill_node(dead).await.unwrap();
    // The server's failure is detected within half a second.
    let refused = wait_for("it is noticed", WAIT_TIMEOUT, || async {
        let error = administrator.transfer_leadership(Some(NodeId::new(dead))).await.unwrap_err();
        if error.to_string().contains("does not answer") {
            Ok(error)
        } else {
            Err(error.to_string())
        }
    })
    .await;
    refused.unwrap();
    let refused = administrator.remove_node(NodeId::new(alive)).await.unwrap_err();
    assert!(refused.to_string().contains("no majority"), "{refused}");
    agent.escrow(&new_escrow(harness.device), &new_key(), None).await.unwrap();
    administrator.remove_node(NodeId::new(dead)).await.unwrap();
    agent.escrow(&new_escrow(harness.device), &new_key(), None).await.unwrap();
}
