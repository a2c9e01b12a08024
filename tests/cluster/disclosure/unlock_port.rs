//! Tests the port for network unlock on three servers, with plain HTTP requests.

use futures::future::join_all;
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::tang::{ExchangeRequest, Point};
use holdfast_core::crypto::testing::TANG_GENERATOR;
use holdfast_devtools::local_cluster::wait_for;
use holdfast_proto::v1;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::exit;
use crate::root_key::seal::{disclose, escrowed, generate, rekey, submit_share};
use crate::support::backups::text;
use crate::support::harness::{Harness, WAIT_TIMEOUT, new_escrow, new_key};

async fn admin(harness: &Harness, args: &str) {
    harness
        .run(&harness.administrator, &args.split(' ').collect::<Vec<_>>())
        .await
        .assert_code(exit::OK);
}

/// Switches network unlock on, binds a volume, and returns the binding's public key.
async fn bind(harness: &Harness) -> Point {
    let agent = harness.client(&harness.agent);
    let escrow = new_escrow(harness.device);
    agent.escrow(&escrow, &new_key(), None).await.unwrap();
    admin(harness, "device group create servers").await;
    admin(harness, &format!("device group add servers {}", harness.device)).await;
    harness
        .set_settings("[network_unlock]\ngroups = ['servers']\nnetworks = ['127.0.0.0/8']")
        .await;
    let volume = v1::VolumeCompliance {
        volume_id: escrow.volume.to_string(),
        volume_kind: v1::VolumeKind::OperatingSystem.into(),
        encryption_state: v1::EncryptionState::Encrypted.into(),
        recovery_key_ids: vec![escrow.protector.to_string()],
        verified_key: Some(v1::VerifiedKey {
            protector_id: escrow.protector.to_string(),
            version: 1,
            verified_at_ms: SystemClock.now().as_millis(),
        }),
        ..Default::default()
    };
    let report = v1::ReportComplianceRequest {
        device_id: harness.device.to_string(),
        host_name: escrow.host_name.to_string(),
        volumes: vec![volume],
        ..Default::default()
    };
    let orders = agent.report_compliance(report).await.unwrap().network_unlock.unwrap();
    assert_eq!(
        orders.server_addresses.len(),
        3,
        "the setting is applied once the address is published"
    );
    agent.create_binding(harness.device, escrow.volume).await.unwrap()
}

/// Posts the generator, and returns the whole response.
async fn post(address: String, path: String) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let mut response = String::new();
    let head = format!("POST {path} HTTP/1.1\r\nContent-Length: {}\r\n\r\n", TANG_GENERATOR.len());
    stream.write_all((head + TANG_GENERATOR).as_bytes()).await?;
    tokio::time::timeout(WAIT_TIMEOUT, stream.read_to_string(&mut response)).await??;
    Ok(response)
}

#[tokio::test(flavor = "multi_thread")]
async fn binding_is_answered_during_a_flood_and_after_new_keys_and_a_power_cut() {
    let mut harness = Harness::start().await;
    let key = bind(&harness).await;
    let request = ExchangeRequest { device: harness.device, binding: key.thumbprint(), point: key };
    let servers = [1, 2, 3].map(|id| harness.cluster.node(id).unwrap().ports().unlock_address());
    let unlock = |server: &String| {
        let response = post(server.clone(), request.path());
        async move {
            let response = response.await.unwrap();
            assert!(response.ends_with(&key.to_jwk()), "{response}");
        }
    };
    join_all(servers.iter().map(unlock)).await;
    let list = ["audit", "list", "--action", "network-unlock", "-o", "json"];
    let listed = harness.run(&harness.auditor, &list).await.assert_code(exit::OK).json();
    assert_eq!(listed["records"].as_array().unwrap().len(), 1, "{listed}");

    // Each caller repeats at once, so every port works at its rate limits or as fast as it can.
    let mut flood = JoinSet::new();
    let unknown = format!("/{}/rec/{}", harness.device, "A".repeat(43));
    for server in &servers {
        for path in [request.path(), unknown.clone()].iter().cycle().take(48) {
            let server = server.clone();
            let path = path.clone();
            flood.spawn(async move { while post(server.clone(), path.clone()).await.is_ok() {} });
        }
    }
    let flooded = wait_for("the flood has used up the burst", WAIT_TIMEOUT, || async {
        let count =
            harness.metric(1, "holdfast_network_unlock_requests_total{result=\"unknown\"}").await;
        if count > 100.0 { Ok(()) } else { Err(count.to_string()) }
    });
    flooded.await.unwrap();
    disclose(&harness, escrowed(&harness).await).await.assert_code(exit::OK);
    join_all(servers.iter().map(unlock)).await;
    assert!(flood.try_join_next().is_none(), "the flood has lasted");
    flood.shutdown().await;

    admin(&harness, "escrow-key rotate").await;
    admin(&harness, "escrow-key reseal").await;
    let shares = generate(&harness, "shares", ["2", "2"], &[]).await;
    let root = harness.cluster.dir().join("root.key");
    rekey(&harness, &shares, &["--current-key-file", text(&root)]).await.assert_code(exit::OK);
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    for node in 1..=3 {
        harness.cluster.kill_node(node).await.unwrap();
    }

    // The first server to return has neither a quorum nor the new root key.
    harness.cluster.start_node(1).await.unwrap();
    let held = tokio::spawn(unlock(&servers[0]));
    harness.wait_for_metric(1, "holdfast_network_unlock_held", 1.0).await;
    for node in 2..=3 {
        harness.cluster.start_node(node).await.unwrap();
    }
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    for share in &shares {
        submit_share(&harness, share).await.assert_code(exit::OK);
    }
    held.await.unwrap();
    join_all(servers.iter().map(unlock)).await;
}
