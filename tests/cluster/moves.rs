//! Servers that get other addresses.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use holdfast_devtools::local_cluster::wait_for;
use secrecy::ExposeSecret as _;
use tokio::process::Command;

use crate::data_dir::copy_dir;
use crate::harness::{Harness, LIMIT, binary, disclosure, new_escrow, new_key, write_file};

/// A server's peer port on another address of this machine.
fn moved_to(harness: &Harness, node: u64, host: u64) -> String {
    format!("127.0.0.{host}:{}", harness.cluster.node(node).unwrap().ports().peer)
}

/// The peer addresses in the membership, by node.
async fn recorded(harness: &Harness) -> Vec<(u64, String)> {
    let status = harness.client(&harness.administrator).status(true).await.unwrap();
    let nodes = status.members.into_iter().filter_map(|member| member.node);
    let mut all: Vec<_> = nodes.map(|node| (node.node_id, node.peer_address)).collect();
    all.sort();
    all
}

async fn until_recorded(harness: &Harness, node: u64, address: &str) {
    wait_for(&format!("node {node} is at {address}"), LIMIT, || async {
        let all = recorded(harness).await;
        if all.contains(&(node, address.to_owned())) { Ok(()) } else { Err(format!("{all:?}")) }
    })
    .await
    .unwrap();
}

/// The configuration of a server that has a copy of a data directory, on a host of its own.
fn copied(harness: &Harness, node: u64, data_dir: &Path, more: &[(&str, &str)]) -> PathBuf {
    let config = std::fs::read_to_string(harness.cluster.node(node).unwrap().config_path());
    let mut config: toml::Table =
        config.unwrap().replace("127.0.0.1", "127.0.0.66").parse().unwrap();
    config.insert("data_dir".to_owned(), data_dir.to_str().unwrap().into());
    config.extend(more.iter().map(|(key, value)| ((*key).to_owned(), (*value).into())));
    let path = data_dir.with_extension("toml");
    write_file(&path, config.to_string().as_bytes());
    path
}

/// Starts a server that must end by itself; its last line.
async fn gives_up(config: &Path) -> String {
    let mut server = Command::new(binary());
    server.arg("server").arg("--config").arg(config).stdin(Stdio::null()).kill_on_drop(true);
    let ended = tokio::time::timeout(LIMIT, server.output()).await.unwrap().unwrap();
    let log = String::from_utf8(ended.stderr).unwrap();
    assert_eq!(ended.status.code(), Some(70), "{log}");
    log.lines().last().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_that_move_are_found_again_and_a_copy_takes_no_ones_place() {
    let mut harness = Harness::start().await;
    let agent = harness.client(&harness.agent);
    let node = harness.cluster.leader().await.unwrap() % 3 + 1;
    let home = harness.cluster.node(node).unwrap().ports().peer_address();
    harness.cluster.stop_node(node).await.unwrap();
    let copy = harness.cluster.dir().join("copy");
    copy_dir(&harness.cluster.node(node).unwrap().data_dir(), &copy);
    harness.cluster.start_node(node).await.unwrap();
    let (escrow, key) = (new_escrow(harness.device), new_key());
    agent.escrow(&escrow, &key, None).await.unwrap();
    harness.cluster.wait_caught_up(node, LIMIT).await.unwrap();

    // An older copy, while the member lives (its address may be a name that leads there), and while it is away for a moment.
    let same = [("peer_address", home.as_str())];
    for addresses in [&same[..], &[]] {
        let said = gives_up(&copied(&harness, node, &copy, addresses)).await;
        let words = format!("another server answers as node {node} at {home}");
        assert!(said.contains(&words), "{said}");
    }
    harness.cluster.stop_node(node).await.unwrap();
    let said = gives_up(&copied(&harness, node, &copy, &[])).await;
    assert!(said.contains("is an older copy"), "{said}");
    assert!(recorded(&harness).await.contains(&(node, home.clone())), "it is where it was");

    // The member itself.
    let new = moved_to(&harness, node, 2);
    harness.set(node, "peer_listen", &new);
    let path = harness.cluster.node(node).unwrap().config_path().display().to_string();
    let checked = harness.run(&harness.agent, &["config", "check", "--config", &path]).await;
    let checked = checked.ends_with(0).stdout();
    assert!(checked.contains(&format!("know it at {home}")), "{checked}");
    harness.cluster.start_node(node).await.unwrap();
    until_recorded(&harness, node, &new).await;
    harness.cluster.wait_healthy(LIMIT).await.unwrap();

    // All at once: there is no leader who could record it.
    let places: Vec<_> = (1..=3).map(|id| (id, moved_to(&harness, id, 10 + id))).collect();
    let written: Vec<_> = places.iter().map(|(id, place)| format!("{id}={place}")).collect();
    let written: Vec<_> = written.iter().map(String::as_str).collect();
    for (id, place) in &places {
        harness.set(*id, "peer_listen", place);
    }
    let told = set_address(&harness, node, &written).await.ends_with(1).stderr();
    assert!(told.contains("is in use by another process"), "{told}");
    harness.cluster.stop().await.unwrap();
    for id in 1..=3 {
        set_address(&harness, id, &written).await.ends_with(0);
    }
    harness.cluster.start_nodes().await.unwrap();
    harness.cluster.wait_healthy(LIMIT).await.unwrap();
    let helen = harness.client(&harness.help_desk);
    let disclosed = helen.disclose(&disclosure(escrow.protector)).await.unwrap();
    assert_eq!(disclosed.recovery_key.expose_secret(), key.expose_secret());
    for (id, place) in &places {
        until_recorded(&harness, *id, place).await;
    }
}

async fn set_address(harness: &Harness, node: u64, places: &[&str]) -> crate::harness::Ran {
    let path = harness.cluster.node(node).unwrap().config_path().display().to_string();
    let args = [&["server", "set-address", "--config", &path][..], places].concat();
    harness.run(&harness.administrator, &args).await
}
