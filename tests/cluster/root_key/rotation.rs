//! End-to-end tests of rotating to a new epoch and re-encrypting keys to it, while devices keep
//! escrowing and one server is down.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_client::Client;
use holdfast_core::domain::{DeviceId, ProtectorId, RecoveryKey};
use holdfast_devtools::local_cluster::wait_for;
use secrecy::ExposeSecret as _;

use crate::exit;
use crate::support::harness::{Harness, WAIT_TIMEOUT, disclosure, new_escrow, new_key};

/// Escrows a key for a new volume.
async fn escrow(agent: &Client, device: DeviceId) -> (ProtectorId, RecoveryKey) {
    let escrow = new_escrow(device);
    let key = new_key();
    agent.escrow(&escrow, &key, None).await.unwrap();
    (escrow.protector, key)
}

async fn epoch(harness: &Harness) -> u64 {
    let status = harness.run(&harness.administrator, &["root-key", "status", "-o", "json"]).await;
    status.json()["epoch"].as_u64().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_key_decrypts_after_rotate_and_reseal_under_load_with_a_node_down() {
    let mut harness = Harness::start().await;
    let agent = harness.client(&harness.agent);
    let device = harness.device;
    let mut keys = Vec::new();
    for _ in 0..20 {
        keys.push(escrow(&agent, device).await);
    }
    assert_eq!(epoch(&harness).await, 1);
    let away = harness.cluster.leader().await.unwrap();
    harness.cluster.kill_node(away).await.unwrap();
    wait_for("a new leader makes an epoch", WAIT_TIMEOUT, || async {
        let ran = harness.run(&harness.administrator, &["escrow-key", "rotate"]).await;
        if ran.code() == exit::OK { Ok(()) } else { Err(ran.stderr()) }
    })
    .await
    .unwrap();

    let stop = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn({
        let agent = agent.clone();
        let stop = Arc::clone(&stop);
        async move {
            let mut written = Vec::new();
            while !stop.load(Ordering::SeqCst) && written.len() < 40 {
                written.push(escrow(&agent, device).await);
            }
            written
        }
    });
    let reseal = ["escrow-key", "reseal", "-o", "json"];
    let ran = harness.run(&harness.administrator, &reseal).await.assert_code(exit::OK).json();
    assert!(ran["resealed"].as_u64().unwrap() >= 20, "{ran}");
    assert_eq!((&ran["failed"], &ran["epoch"]), (&0.into(), &2.into()));
    stop.store(true, Ordering::SeqCst);
    keys.extend(writer.await.unwrap());
    let rest = harness.run(&harness.administrator, &reseal).await.assert_code(exit::OK).json();
    let none = harness.run(&harness.administrator, &reseal).await.assert_code(exit::OK).json();
    assert_eq!(none["resealed"], 0, "{rest} {none}");

    harness.cluster.start_node(away).await.unwrap();
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    // The server that was down decrypts keys of an epoch that was created in its absence.
    harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
    let alone = harness.client_of_node(away, &harness.help_desk);
    for (protector, key) in &keys {
        let opened = alone.disclose(&disclosure(*protector)).await.unwrap();
        assert_eq!(opened.recovery_key.expose_secret(), key.expose_secret());
    }
}
