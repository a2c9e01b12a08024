//! Tests that `cluster status` distinguishes a healthy cluster from one that lacks members or a
//! leader, in its output and its exit code.

use holdfast_devtools::local_cluster::wait_for;

use crate::exit;
use crate::support::backups::escrow;
use crate::support::harness::{Harness, WAIT_TIMEOUT, disclosure, temporary_dir};
use crate::support::load::Load;

#[tokio::test(flavor = "multi_thread")]
async fn status_exit_code_distinguishes_healthy_degraded_and_no_quorum() {
    let mut harness = Harness::start().await;
    let status = ["cluster", "status", "-o", "json"];
    let healthy = harness.run(&harness.administrator, &status).await.assert_code(exit::OK).json();
    let members = healthy["members"].as_array().unwrap();
    assert_eq!(members.len(), 3);
    assert!(members.iter().all(|member| member["reachable"] == true), "{healthy}");

    harness.cluster.kill_node(3).await.unwrap();
    harness.cluster.leader().await.unwrap();
    let partial = wait_for("a leader among the two that are left", WAIT_TIMEOUT, || async {
        let ran = harness.run(&harness.administrator, &status).await;
        let json = ran.json();
        if json["leader_id"] == 3 || json["leader_id"] == 0 { Err(ran.stdout()) } else { Ok(ran) }
    })
    .await
    .unwrap()
    .assert_code(exit::PARTIAL);
    assert!(partial.stderr().contains("Server 3 (127.0.0.1)"), "{}", partial.stderr());
    let members = partial.json();
    let dead = members["members"].as_array().unwrap().iter().find(|m| m["node_id"] == 3).unwrap();
    assert_eq!(dead["reachable"], false);
    assert!(!dead["error"].as_str().unwrap().is_empty());
    assert!(dead["term"].is_null() && dead["unsealed"].is_null(), "nothing is known of it: {dead}");

    harness.cluster.kill_node(2).await.unwrap();
    let lost = wait_for("there is no majority", WAIT_TIMEOUT, || async {
        let ran = harness.run(&harness.administrator, &status).await;
        if ran.json()["quorum"] == false { Ok(ran) } else { Err(ran.stdout()) }
    })
    .await
    .unwrap()
    .assert_code(exit::UNAVAILABLE);
    assert_eq!(lost.json()["members"].as_array().unwrap().len(), 3, "all are listed all the same");
    let isolated = "Server 1 (127.0.0.1) cannot reach a majority";
    assert!(lost.stderr().contains(isolated), "{}", lost.stderr());
    // Without a quorum, nothing is written or disclosed. The exit code shows that the caller is not
    // at fault.
    harness
        .run(&harness.help_desk, &["key", "find", "00000000", "--timeout", "2"])
        .await
        .assert_code(exit::UNAVAILABLE);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_voters_need_attention_and_no_server_may_be_stopped() {
    let harness = Harness::start().await;
    let admin = &harness.administrator;
    let safe_to_stop = ["cluster", "status", "--safe-to-stop"];
    harness.run(admin, &safe_to_stop).await.assert_code(exit::OK);
    let leader = harness.cluster.leader().await.unwrap();
    let removed = (leader % 3 + 1).to_string();
    harness.run(admin, &["cluster", "remove-node", &removed]).await.assert_code(exit::OK);
    harness.wait_for_metric(leader, "holdfast_raft_voters", 2.0).await;
    let address = harness.cluster.node(leader).unwrap().ports().client_address();
    for command in [&safe_to_stop[..2], &safe_to_stop] {
        let ran = harness.run(admin, &[command, &["--addr", &address]].concat()).await;
        let error = ran.assert_code(exit::PARTIAL).stderr();
        assert!(error.contains("2 of the 3 voters"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_server_is_ready_only_when_it_can_disclose() {
    let mut harness = Harness::start().await;
    let (key, _) = escrow(&harness).await;
    let node = harness.cluster.leader().await.unwrap() % 3 + 1;
    let load = Load::start(&harness.client(&harness.agent), harness.device, 8);
    load.wait_for_writes(500).await;
    load.stop();
    harness.cluster.kill_node(node).await.unwrap();
    std::fs::remove_dir_all(harness.cluster.node(node).unwrap().data_dir().join("state")).unwrap();
    harness.cluster.start_node(node).await.unwrap();
    let page = wait_for("the server is ready", WAIT_TIMEOUT, || async {
        let (code, page) = harness.page(node, "/readyz").await;
        if code == 200 { Ok(page) } else { Err(page) }
    });
    assert_eq!(page.await.unwrap(), "ready\n");
    let help_desk = harness.client_of_node(node, &harness.help_desk);
    help_desk.disclose(&disclosure(key)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_unanswered_write_is_reported_as_possibly_applied() {
    let harness = Harness::start().await;
    let address = harness.cluster.node(1).unwrap().ports().client_address();
    let ca = harness.cluster.client_ca();
    let client = harness.short_deadline_client(&address, &ca, &harness.administrator);
    client.status().await.unwrap();
    harness.signal(1, rustix::process::Signal::STOP);
    let (read, write) = tokio::join!(client.status(), client.seal_cluster("a test"));
    harness.signal(1, rustix::process::Signal::CONT);
    let is_unknown =
        |error: holdfast_client::ClientError| error.to_string().contains("carried out anyway");
    assert_eq!([read.unwrap_err(), write.unwrap_err()].map(is_unknown), [false, true]);
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_fail_immediately_on_an_uninitialised_cluster() {
    let harness = Harness::not_initialised().await;
    for args in [&["cluster", "status"][..], &["user", "list"]] {
        let started = std::time::Instant::now();
        let ran = harness.run(&harness.administrator, &[args, &["--timeout", "60"]].concat()).await;
        let ran = ran.assert_code(exit::CONFLICT);
        assert!(ran.stderr().contains("holdfast cluster init"), "{}", ran.stderr());
        assert!(started.elapsed() < WAIT_TIMEOUT / 2, "it waited {:?}", started.elapsed());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn init_for_another_administrator_warns_the_caller() {
    let harness = Harness::not_initialised().await;
    let pki = harness.cluster.dir().join("pki").display().to_string();
    let mut args = vec!["cluster", "init", "--pki", &pki, "--admin", "zoe"];
    let nodes: Vec<_> = (1..=3).map(|id| harness.cluster.spec(id).unwrap()).collect();
    let node_arg = |node: &holdfast_proto::v1::NodeSpec| {
        format!("{}={},{}", node.node_id, node.client_address, node.peer_address)
    };
    let nodes: Vec<String> = nodes.iter().map(node_arg).collect();
    args.extend(nodes.iter().flat_map(|node| ["--node", node.as_str()]));
    let ran = harness.run(&harness.administrator, &args).await.assert_code(exit::OK);
    let stderr = ran.stderr();
    assert!(stderr.contains("zoe is the administrator") && stderr.contains("admin,"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_export_every_metric_that_the_alerts_and_dashboard_use() {
    // Metrics of features that this cluster does not use: an OIDC provider, a syslog server, a
    // checkpoint file and a continuous import.
    let unused = [
        "holdfast_sync_",
        "holdfast_oidc_",
        "holdfast_audit_syslog_",
        "holdfast_audit_checkpoint_",
    ];
    let rules = [
        include_str!("../../../deploy/prometheus/holdfast.rules.yml"),
        include_str!("../../../deploy/grafana/holdfast.json"),
    ]
    .concat();
    let names = rules.split(|letter: char| !letter.is_ascii_lowercase() && letter != '_');
    let names: std::collections::BTreeSet<_> =
        names.filter(|name| name.starts_with("holdfast_")).collect();
    assert!(names.len() > 15, "{names:?}");
    let dir = temporary_dir();
    let mut harness = Harness::not_started();
    let backup = format!(
        "[backup]\nto = {:?}\nat = [\"02:00\"]\n[audit]\nrecords_file = {:?}",
        dir.path(),
        dir.path().join("records.jsonl")
    );
    harness.begin().await;
    harness.set_settings(&backup).await;
    let (_, page) = harness.page(1, "/metrics").await;
    for name in names.iter().filter(|name| !unused.iter().any(|of| name.starts_with(of))) {
        let is_there = page
            .lines()
            .any(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with([' ', '{'])));
        assert!(is_there, "{name} is not in\n{page}");
    }
}
