//! Tests of a rolling upgrade to a binary that supports the next state version.
//!
//! That binary is this test binary itself: [`a_server_that_knows_the_next_version`] runs the server
//! from the same source, configured to support one more version.

use std::process::ExitCode;

use holdfast_devtools::local_cluster::wait_for;
use holdfast_proto::v1;
use holdfast_server::config::ConfigSources;
use holdfast_server::{ServerArgs, run};
use holdfast_state::StateVersion;
use serde_json::Value;

use crate::support::harness::{Harness, WAIT_TIMEOUT, write_file};
use crate::support::load::Load;

/// Environment variable with the configuration path of the server that this test binary should run.
const CONFIG: &str = "NEXT_VERSION_CONFIG";

#[test]
#[ignore = "a server, which the other test starts"]
fn a_server_that_knows_the_next_version() -> ExitCode {
    let Some(config) = std::env::var_os(CONFIG) else { return ExitCode::SUCCESS };
    let sources = ConfigSources { config: Some(config.into()), ..ConfigSources::default() };
    run(ServerArgs { sources, exit_with_stdin: true }, StateVersion::NEWEST.next())
}

/// Prepares three servers, each of which starts as the next version if its directory contains a
/// file named `next`.
fn prepared() -> Harness {
    let own = std::env::current_exe().unwrap();
    let test = "consensus::upgrade::a_server_that_knows_the_next_version";
    let next = format!("exec '{}' --ignored --exact {test} --nocapture", own.display());
    Harness::not_started_with(&format!("export {CONFIG}=\"$3\"\n[ ! -e \"$own/next\" ] || {next}"))
}

/// Installs the next version (or the previous one, if `next` is false) on a server, and restarts
/// the server.
async fn install(harness: &mut Harness, node: u64, next: bool) {
    harness.cluster.stop_node(node).await.unwrap();
    select_version(harness, node, next);
    harness.cluster.start_node(node).await.unwrap();
    harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
}

fn select_version(harness: &Harness, node: u64, next: bool) {
    let mark = harness.cluster.node(node).unwrap().config_path().with_file_name("next");
    if next { write_file(&mark, b"") } else { std::fs::remove_file(mark).unwrap() }
}

async fn status(harness: &Harness) -> Value {
    let args = ["cluster", "status", "-o", "json"];
    harness.run(&harness.administrator, &args).await.assert_code(0).json()
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_upgrade_under_load_is_reversible_until_the_last_server() {
    let mut harness = prepared();
    harness.begin().await;
    let load = Load::start(&harness.client(&harness.agent), harness.device, 2);
    for (node, next) in [(1, true), (2, true), (1, false), (3, true)] {
        install(&mut harness, node, next).await;
        load.wait_for_writes(20).await;
    }
    let mixed = status(&harness).await;
    let (old, next) = (StateVersion::NEWEST.get(), StateVersion::NEWEST.next().get());
    assert_eq!(mixed["state_version"], old);
    let known = mixed["members"].as_array().unwrap().iter().map(|m| &m["newest_state_version"]);
    assert_eq!(known.collect::<Vec<_>>(), [old, next, next]);

    install(&mut harness, 1, true).await;
    wait_for("the state has the next version", WAIT_TIMEOUT, || async {
        let status = status(&harness).await;
        if status["state_version"] == next { Ok(()) } else { Err(status.to_string()) }
    })
    .await
    .unwrap();
    load.wait_for_writes(20).await;

    // A downgrade is no longer possible. The older binary reports the version that it needs, and
    // damages nothing.
    harness.cluster.stop_node(2).await.unwrap();
    select_version(&harness, 2, false);
    harness.cluster.spawn_node(2).unwrap();
    let (code, why) = harness.wait_for_exit(2).await;
    assert_eq!(code, Some(1), "{why}");
    let newer = format!("state has version {next}");
    assert!(why.contains(&newer) && why.contains("install a newer one"), "{why}");
    select_version(&harness, 2, true);
    harness.cluster.start_node(2).await.unwrap();
    harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
    harness.cluster.add_node(4).unwrap();
    harness.cluster.start_node(4).await.unwrap();
    let v1::NodeSpec { client_address, peer_address, .. } = harness.cluster.spec(4).unwrap();
    let node = format!("4={client_address},{peer_address}");
    let refused = harness.run(&harness.administrator, &["cluster", "add-node", &node]).await;
    let why = refused.assert_code(6).stderr();
    assert!(why.contains(&format!("node 4: the cluster's {newer}")), "{why}");
    load.stop().assert_all_stored(&harness.client(&harness.agent)).await;
    status(&harness).await;
}
