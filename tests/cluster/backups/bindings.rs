//! A test of network unlock after a restore. See docs/operate/after-restore.md.

use holdfast_client::{Client, NewEscrow};
use holdfast_core::crypto::tang::{CONTENT_TYPE, ExchangeRequest};
use holdfast_core::domain::BindingStatus;
use holdfast_devtools::local_cluster::wait_for;
use holdfast_proto::v1;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::exit;
use crate::support::backups::{confirm_and_unseal, restore, text};
use crate::support::harness::{
    Harness, WAIT_TIMEOUT, disclosure, new_escrow, new_key, temporary_dir,
};

/// Reports the volumes with verified keys until `count` servers have published their addresses.
async fn addresses(agent: &Client, volumes: &[NewEscrow], count: usize) -> Vec<String> {
    let verified = |new: &NewEscrow| v1::VolumeCompliance {
        volume_id: new.volume.to_string(),
        volume_kind: v1::VolumeKind::FixedData.into(),
        encryption_state: v1::EncryptionState::Encrypted.into(),
        protection_on: true,
        recovery_key_ids: vec![new.protector.to_string()],
        verified_key: Some(v1::VerifiedKey {
            protector_id: new.protector.to_string(),
            version: 1,
            verified_at_ms: 1_700_000_000_000,
        }),
        ..Default::default()
    };
    let report = v1::ReportComplianceRequest {
        device_id: volumes[0].device.to_string(),
        host_name: volumes[0].host_name.to_string(),
        volumes: volumes.iter().map(verified).collect(),
        ..Default::default()
    };
    let published = || async {
        let response =
            agent.report_compliance(report.clone()).await.map_err(|error| error.to_string())?;
        let all = response.network_unlock.unwrap_or_default().server_addresses;
        if all.len() == count { Ok(all) } else { Err(format!("{all:?}")) }
    };
    wait_for("the addresses are published", WAIT_TIMEOUT, published).await.unwrap()
}

/// Creates a tested binding, and returns a request for it.
async fn bind(agent: &Client, new: &NewEscrow) -> ExchangeRequest {
    let point = agent.create_binding(new.device, new.volume).await.unwrap();
    let device = new.device;
    let binding = point.thumbprint();
    agent.report_binding(device, binding, BindingStatus::Ready, "").await.unwrap();
    ExchangeRequest { device, binding, point }
}

/// Returns the status and the body of the response.
async fn post(address: String, request: ExchangeRequest) -> (u16, String) {
    let path = request.path();
    let body = request.point.to_jwk();
    let headers = format!("Content-Type: {CONTENT_TYPE}\r\nContent-Length: {}", body.len());
    let message = format!("POST {path} HTTP/1.1\r\nHost: {address}\r\n{headers}\r\n\r\n{body}");
    let mut stream = TcpStream::connect(address).await.unwrap();
    let mut response = String::new();
    stream.write_all(message.as_bytes()).await.unwrap();
    tokio::time::timeout(WAIT_TIMEOUT, stream.read_to_string(&mut response))
        .await
        .unwrap()
        .unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

async fn run(harness: &Harness, line: &str) {
    let args: Vec<_> = line.split(' ').skip(1).collect();
    harness.run(&harness.administrator, &args).await.assert_code(exit::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_answers_only_unrevoked_bindings_and_only_after_the_confirmation() {
    let mut harness = Harness::start().await;
    let dir = temporary_dir();
    let [backup, export] = ["backup", "export"].map(|name| dir.path().join(name));
    let device = harness.device;
    let agent = harness.client(&harness.agent);
    let volumes = [(); 3].map(|()| new_escrow(device));
    for new in &volumes {
        agent.escrow(new, &new_key(), None).await.unwrap();
    }
    run(&harness, "holdfast device group create lab").await;
    run(&harness, &format!("holdfast device group add lab {device}")).await;
    harness.set_settings("[network_unlock]\ngroups = ['lab']\nnetworks = ['127.0.0.0/8']").await;
    let address = addresses(&agent, &volumes, 3).await.remove(0);
    let kept = bind(&agent, &volumes[0]).await;
    let replaced = bind(&agent, &volumes[1]).await;
    let disclosed = bind(&agent, &volumes[2]).await;
    run(&harness, &format!("holdfast backup create --to {}", text(&backup))).await;

    let answer = post(address, kept).await;
    assert_eq!(answer.0, 200);
    let later = bind(&agent, &volumes[1]).await;
    harness.client(&harness.help_desk).disclose(&disclosure(volumes[2].protector)).await.unwrap();
    run(&harness, "holdfast settings set network_unlock.networks 127.0.0.0/16").await;
    harness
        .run(&harness.auditor, &["audit", "export", "--out", text(&export)])
        .await
        .assert_code(exit::OK);
    harness.cluster.stop().await.unwrap();
    harness.cluster.add_node(4).unwrap();
    let args = [text(&backup), "--audit-file", text(&export), "-o", "json"];
    let restored =
        restore(&harness, 4, &harness.administrator, &args).await.assert_code(exit::OK).json();
    let changes = &restored["missing"]["changes"];
    let attended = &changes["attended_boots"][0];
    assert_eq!(attended["device_id"], device.to_string());
    assert!(attended["bindings"].to_string().contains(&later.binding.to_string()), "{changes}");

    harness.cluster.start_node(4).await.unwrap();
    let agent = harness.client_of_node(4, &harness.agent);
    let address = harness.cluster.node(4).unwrap().ports().unlock_address();
    let is_open =
        || async { TcpStream::connect(&address).await.map_err(|error| error.to_string()) };
    wait_for("the port is open", WAIT_TIMEOUT, is_open).await.unwrap();
    // An agent gets no orders before the confirmation, so that it keeps its later bindings.
    addresses(&agent, &volumes, 0).await;
    let [held, revoked] = [kept, replaced].map(|one| tokio::spawn(post(address.clone(), one)));
    for change in changes["to_repeat"].as_array().unwrap() {
        run(&harness, change["command"].as_str().unwrap()).await;
    }
    assert!(!held.is_finished());
    confirm_and_unseal(&harness, 4).await;
    assert_eq!(addresses(&agent, &volumes, 1).await, [address.as_str()]);
    assert_eq!(held.await.unwrap(), answer);
    assert_eq!(revoked.await.unwrap().0, 403);
    assert_eq!(post(address.clone(), disclosed).await.0, 403);
    assert_eq!(post(address, later).await.0, 404);
}
