//! Tests of servers whose addresses change.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use holdfast_devtools::local_cluster::wait_for;
use secrecy::ExposeSecret as _;
use tokio::process::Command;

use crate::exit;
use crate::support::backups::copy_dir;
use crate::support::harness::{
    Harness, WAIT_TIMEOUT, binary, disclosure, new_escrow, new_key, write_file,
};

/// Returns a server's peer port on another loopback address.
fn moved_to(harness: &Harness, node: u64, host: u64) -> String {
    format!("127.0.0.{host}:{}", harness.cluster.node(node).unwrap().ports().peer)
}

/// Returns the peer addresses in the membership, sorted by node id.
async fn recorded(harness: &Harness) -> Vec<(u64, String)> {
    let status = harness.client(&harness.administrator).status_of_all_members().await.unwrap();
    let nodes = status.members.into_iter().filter_map(|member| member.node);
    let mut all: Vec<_> = nodes.map(|node| (node.node_id, node.peer_address)).collect();
    all.sort();
    all
}

async fn until_recorded(harness: &Harness, node: u64, address: &str) {
    wait_for(&format!("node {node} is at {address}"), WAIT_TIMEOUT, || async {
        let all = recorded(harness).await;
        if all.contains(&(node, address.to_owned())) { Ok(()) } else { Err(format!("{all:?}")) }
    })
    .await
    .unwrap();
}

/// Writes the configuration of a server that runs on a copy of a data directory, on a different
/// host address, and returns its path.
fn config_for_copy(
    harness: &Harness,
    node: u64,
    data_dir: &Path,
    more: &[(&str, &str)],
) -> PathBuf {
    let config = std::fs::read_to_string(harness.cluster.node(node).unwrap().config_path());
    let mut config: toml::Table =
        config.unwrap().replace("127.0.0.1", "127.0.0.66").parse().unwrap();
    config.insert("data_dir".to_owned(), data_dir.to_str().unwrap().into());
    config.extend(more.iter().map(|(key, value)| ((*key).to_owned(), (*value).into())));
    let path = data_dir.with_extension("toml");
    write_file(&path, config.to_string().as_bytes());
    path
}

/// Runs a server that must exit with a fatal error, and returns its last log line.
async fn run_until_fatal_error(config: &Path) -> String {
    let mut server = Command::new(binary());
    server.arg("server").arg("--config").arg(config).stdin(Stdio::null()).kill_on_drop(true);
    let ended = tokio::time::timeout(WAIT_TIMEOUT, server.output()).await.unwrap().unwrap();
    let log = String::from_utf8(ended.stderr).unwrap();
    assert_eq!(ended.status.code(), Some(exit::FATAL), "{log}");
    log.lines().last().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_servers_are_found_again_and_a_copy_cannot_replace_a_member() {
    let mut harness = Harness::start().await;
    let agent = harness.client(&harness.agent);
    let node = harness.cluster.leader().await.unwrap() % 3 + 1;
    let original_address = harness.cluster.node(node).unwrap().ports().peer_address();
    harness.cluster.stop_node(node).await.unwrap();
    let copy = harness.cluster.dir().join("copy");
    copy_dir(&harness.cluster.node(node).unwrap().data_dir(), &copy);
    harness.cluster.start_node(node).await.unwrap();
    let escrow = new_escrow(harness.device);
    let key = new_key();
    agent.escrow(&escrow, &key, None).await.unwrap();
    harness.cluster.wait_caught_up(node, WAIT_TIMEOUT).await.unwrap();

    // An older copy is started, first while the member is running (its address may be a name that
    // resolves to the copy), then while the member is briefly down.
    let same = [("peer_address", original_address.as_str())];
    for addresses in [&same[..], &[]] {
        let last_line =
            run_until_fatal_error(&config_for_copy(&harness, node, &copy, addresses)).await;
        let words = format!("another server answers as node {node} at {original_address}");
        assert!(last_line.contains(&words), "{last_line}");
    }
    harness.cluster.stop_node(node).await.unwrap();
    let last_line = run_until_fatal_error(&config_for_copy(&harness, node, &copy, &[])).await;
    assert!(last_line.contains("is an older copy"), "{last_line}");
    assert!(
        recorded(&harness).await.contains(&(node, original_address.clone())),
        "it is where it was"
    );

    // The real member moves.
    let new = moved_to(&harness, node, 2);
    harness.set(node, "peer_listen", &new);
    let path = harness.cluster.node(node).unwrap().config_path().display().to_string();
    let checked = harness.run(&harness.agent, &["server", "check-config", "--config", &path]).await;
    let checked = checked.assert_code(exit::OK).stdout();
    assert!(checked.contains(&format!("know it at {original_address}")), "{checked}");
    harness.cluster.start_node(node).await.unwrap();
    until_recorded(&harness, node, &new).await;
    harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();

    // All servers move at once, so there is no leader that could record the new addresses.
    let new_addresses: Vec<_> = (1..=3).map(|id| (id, moved_to(&harness, id, 10 + id))).collect();
    let written: Vec<_> =
        new_addresses.iter().map(|(id, address)| format!("{id}={address}")).collect();
    let written: Vec<_> = written.iter().map(String::as_str).collect();
    for (id, address) in &new_addresses {
        harness.set(*id, "peer_listen", address);
    }
    let stderr = set_address(&harness, node, &written).await.assert_code(exit::FAILED).stderr();
    assert!(stderr.contains("is in use by another process"), "{stderr}");
    harness.cluster.stop().await.unwrap();
    for id in 1..=3 {
        set_address(&harness, id, &written).await.assert_code(exit::OK);
    }
    harness.cluster.start_nodes().await.unwrap();
    harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
    let helen = harness.client(&harness.help_desk);
    let disclosed = helen.disclose(&disclosure(escrow.protector)).await.unwrap();
    assert_eq!(disclosed.recovery_key.expose_secret(), key.expose_secret());
    for (id, address) in &new_addresses {
        until_recorded(&harness, *id, address).await;
    }
}

async fn set_address(
    harness: &Harness,
    node: u64,
    new_addresses: &[&str],
) -> crate::support::harness::CommandOutput {
    let path = harness.cluster.node(node).unwrap().config_path().display().to_string();
    let args = [&["server", "set-address", "--config", &path][..], new_addresses].concat();
    harness.run(&harness.administrator, &args).await
}
