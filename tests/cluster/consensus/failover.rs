//! Tests that no acknowledged write is lost when servers fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use holdfast_client::{Client, KeyQuery};
use holdfast_core::domain::DeviceId;
use holdfast_devtools::local_cluster::wait_for;
use holdfast_proto::v1;
use rustix::process::Signal;
use secrecy::ExposeSecret as _;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;

use crate::certificates::denial::connect;
use crate::support::harness::{
    Harness, WAIT_TIMEOUT, advance_escrow, disclosure, new_escrow, new_key,
};

/// Spawns a task that escrows one key after another for a single volume, and panics if an escrow is
/// not acknowledged.
fn strict_writer(client: Client, device: DeviceId, count: Arc<AtomicUsize>) -> JoinHandle<()> {
    tokio::spawn(async move {
        let mut next = new_escrow(device);
        loop {
            let sealed = client.seal(&next, &new_key(), None).await.unwrap();
            let receipt = client.send(&sealed).await.unwrap();
            advance_escrow(&mut next, &receipt);
            count.fetch_add(1, Ordering::Relaxed);
        }
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_fails_during_a_graceful_rolling_restart() {
    let mut harness = Harness::start().await;
    let agent = harness.client(&harness.agent);
    let count = Arc::new(AtomicUsize::new(0));
    let writers: Vec<_> =
        (0..4).map(|_| strict_writer(agent.clone(), harness.device, Arc::clone(&count))).collect();
    wait_for_more_writes(&count).await;
    for _ in 0..2 {
        let leader = harness.cluster.leader().await.unwrap();
        // The server must exit promptly, with exit code 0.
        harness.cluster.stop_node(leader).await.unwrap();
        wait_for_more_writes(&count).await;
        harness.cluster.start_node(leader).await.unwrap();
        harness.cluster.wait_caught_up(leader, WAIT_TIMEOUT).await.unwrap();
    }
    assert!(writers.iter().all(|writer| !writer.is_finished()), "a write failed");
    writers.iter().for_each(JoinHandle::abort);
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    harness.cluster.stop().await.unwrap();
}

async fn wait_for_more_writes(count: &AtomicUsize) {
    let goal = count.load(Ordering::Relaxed) + 10;
    wait_for("ten more writes are acknowledged", WAIT_TIMEOUT, || async {
        let now = count.load(Ordering::Relaxed);
        if now >= goal { Ok(()) } else { Err(format!("{now} of {goal}")) }
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_transfers_leadership_before_a_graceful_shutdown() {
    let long_drain = toml::toml! {
        [limits]
        drain_ms = 600000
    };
    let mut harness = Harness::start_with(long_drain).await;
    let leader = harness.cluster.leader().await.unwrap();
    // An open call keeps the server draining, so an election caused by its exit cannot be mistaken
    // for a leadership transfer.
    let mut calls = ServerReflectionClient::new(connect(&harness, leader, &harness.reader).await);
    let (questions, asked) = tokio::sync::mpsc::unbounded_channel();
    let call = calls.server_reflection_info(UnboundedReceiverStream::new(asked)).await.unwrap();
    harness.signal(leader, Signal::TERM);
    let other = harness.client_of_node(leader % 3 + 1, &harness.administrator);
    wait_for("another server leads", WAIT_TIMEOUT, || async {
        let leads = other.status().await.map_err(|error| error.to_string())?.leader_id;
        if [0, leader].contains(&leads) { Err(format!("node {leads} leads")) } else { Ok(()) }
    })
    .await
    .unwrap();
    harness.cluster.check_running().expect("it waits for the call");
    let (status, body) = harness.page(leader, "/readyz").await;
    assert!(status == 503 && body.starts_with("stopping"), "{status}: {body}");
    drop((questions, call));
    // The server must exit promptly, with exit code 0.
    harness.cluster.stop_node(leader).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn state_store_deleted_while_the_server_is_stopped_is_rebuilt() {
    let mut harness = Harness::start().await;
    let agent = harness.client(&harness.agent);
    let escrow = new_escrow(harness.device);
    let key = new_key();
    agent.escrow(&escrow, &key, None).await.unwrap();
    for node in [1, 2, 3] {
        harness.cluster.stop_node(node).await.unwrap();
        let state_store_dir = harness.cluster.node(node).unwrap().data_dir().join("state");
        assert!(state_store_dir.is_dir());
        std::fs::remove_dir_all(state_store_dir).unwrap();
        // The other two servers stay available.
        let wait_for_more_writes = new_escrow(harness.device);
        agent.escrow(&wait_for_more_writes, &new_key(), None).await.unwrap();
        harness.cluster.start_node(node).await.unwrap();
        harness.cluster.wait_caught_up(node, WAIT_TIMEOUT).await.unwrap();
    }
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    let helen = harness.client_of_node(3, &harness.help_desk);
    let disclosed = helen.disclose(&disclosure(escrow.protector)).await.unwrap();
    assert_eq!(disclosed.recovery_key.expose_secret(), key.expose_secret());
}

#[tokio::test(flavor = "multi_thread")]
async fn every_server_accepts_every_kind_of_request_regardless_of_the_leader() {
    let harness = Harness::start().await;
    for node in [1, 2, 3] {
        let agent = harness.client_of_node(node, &harness.agent);
        let mut escrow = new_escrow(harness.device);
        let key = new_key();
        let receipt = agent.escrow(&escrow, &key, None).await.unwrap();
        assert_eq!(receipt.node.get(), node, "whoever answers signs");
        let helen = harness.client_of_node(node, &harness.help_desk);
        let found = helen.find_keys(KeyQuery::Prefix(escrow.protector.prefix())).await.unwrap();
        assert_eq!(found.keys.len(), 1);
        let disclosed = helen.disclose(&disclosure(escrow.protector)).await.unwrap();
        assert_eq!(disclosed.recovery_key.expose_secret(), key.expose_secret());
        // A key that was just escrowed through another server is visible here, because reads are
        // linearizable.
        let other = harness.client_of_node(node % 3 + 1, &harness.agent);
        advance_escrow(&mut escrow, &receipt);
        other.escrow(&escrow, &new_key(), None).await.unwrap();
        let rita = harness.client_of_node(node, &harness.reader);
        let device = rita.device(harness.device, false).await.unwrap().device.unwrap();
        let volume = escrow.volume.to_string();
        let volume = device.volumes.iter().find(|found| found.volume_id == volume).unwrap();
        assert_eq!(volume.key_version, 2);
        assert_eq!(volume.protector_id, escrow.protector.to_string());
    }
}

/// A killed leader may lack the last entries that it sent to its followers. If it resumed leading
/// in its old term, it would reuse their log ids for different entries.
#[tokio::test(flavor = "multi_thread")]
async fn killed_leader_never_resumes_leading_in_its_old_term() {
    let mut harness = Harness::start().await;
    let old = term_of_the_leader(&harness).await;
    for node in [1, 2, 3] {
        harness.cluster.kill_node(node).await.unwrap();
    }
    harness.cluster.start().await.unwrap();
    let new = term_of_the_leader(&harness).await;
    assert!(new > old, "term {old} went on after a restart of all servers");
    harness.cluster.stop().await.unwrap();
}

async fn term_of_the_leader(harness: &Harness) -> u64 {
    let client = harness.client(&harness.administrator);
    let leads = |member: &&v1::MemberStatus| member.role == v1::MemberRole::Leader as i32;
    wait_for("a member says that it leads", WAIT_TIMEOUT, || async {
        let status = client.status_of_all_members().await.map_err(|error| error.to_string())?;
        let term = status.members.iter().find(leads).map(|member| member.term);
        term.ok_or_else(|| "nobody does".to_owned())
    })
    .await
    .unwrap()
}
