//! Tests that callers and servers with an invalid certificate, or one of the wrong kind, are
//! rejected.

use holdfast_cli::pki::{CaKind, Pki, Subject};
use holdfast_client::{ErrorKind, KeyQuery};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{DeviceId, KeyIdPrefix, NodeId, Timestamp};
use holdfast_devtools::local_cluster::wait_for;
use secrecy::ExposeSecret as _;
use tokio::process::Command;
use uuid::Uuid;

use crate::exit;
use crate::support::harness::{
    Harness, WAIT_TIMEOUT, binary, disclosure, new_escrow, new_key, operator, write_file,
};

const ANY: KeyQuery = KeyQuery::Prefix(KeyIdPrefix::from_bytes([0; 4]));

#[tokio::test(flavor = "multi_thread")]
async fn certificates_of_the_wrong_kind_authority_or_time_are_refused() {
    let harness = Harness::start().await;
    let ca = harness.cluster.client_ca();
    let endpoints = harness.cluster.endpoints();
    let peer_port = harness.cluster.node(1).unwrap().ports().peer_address();
    let out = harness.cluster.dir().join("others");
    let now = SystemClock.now();

    // An agent or an operator at the peer port, and a node at the client port.
    for who in [&harness.agent, &harness.administrator] {
        let refused =
            harness.short_deadline_client(&peer_port, &ca, who).find_keys(ANY).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Denied, "{refused}");
    }
    let node = harness.node_identity(2);
    let refused =
        harness.short_deadline_client(&endpoints, &ca, &node).find_keys(ANY).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Denied, "{refused}");
    // A server's certificate reads the status from that server, and from no other.
    let client_port = |id| harness.cluster.node(id).unwrap().ports().client_address();
    let own = harness.short_deadline_client(&client_port(2), &ca, &node);
    assert_eq!(own.status_of_all_members().await.unwrap().members.len(), 3);
    assert_eq!(own.grants().await.unwrap_err().reason(), "NOT_AN_OPERATOR");
    let other = harness.short_deadline_client(&client_port(1), &ca, &node);
    assert_eq!(other.status_of_all_members().await.unwrap_err().kind(), ErrorKind::Denied);
    // A node certificate is accepted at the peer port, but that port does not offer this service.
    let answered =
        harness.short_deadline_client(&peer_port, &ca, &node).find_keys(ANY).await.unwrap_err();
    assert_eq!(answered.kind(), ErrorKind::Internal, "{answered}");

    // If a server rejects the certificate or is untrusted, the client still tries the next server.
    let second = harness.cluster.node(2).unwrap().ports().client_address();
    let helped =
        harness.short_deadline_client(&format!("{peer_port},{second}"), &ca, &harness.help_desk);
    helped.find_keys(ANY).await.unwrap();

    // A foreign CA that claims the same cluster id and the same name.
    let cluster = harness.cluster.pki().cluster();
    let foreign = Pki::init(&harness.cluster.dir().join("foreign"), cluster, now).unwrap();
    let helen = Subject::Operator(operator("helen"));
    let forged = foreign.issue(&helen, 1, &out.join("forged"), now).unwrap();
    let refused =
        harness.short_deadline_client(&endpoints, &ca, &forged).find_keys(ANY).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Denied, "{refused}");
    // The client also rejects servers whose certificates were not issued by its pinned CA.
    let pinned = foreign.ca_path(CaKind::Node);
    let untrusted = harness.short_deadline_client(&endpoints, &pinned, &harness.help_desk);
    let untrusted = untrusted.find_keys(ANY).await.unwrap_err();
    assert_eq!(untrusted.kind(), ErrorKind::Integrity, "{untrusted}");

    // An expired certificate from the correct CA.
    let past = Timestamp::from_millis(now.as_millis() - 3 * 86_400_000);
    let old = harness.cluster.pki().issue(&helen, 1, &out.join("old"), past).unwrap();
    let refused =
        harness.short_deadline_client(&endpoints, &ca, &old).find_keys(ANY).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Denied, "{refused}");

    // A valid operator certificate without a grant, and an agent that searches for keys.
    let ungranted = harness.cluster.operator(&operator("nobody")).unwrap();
    for who in [&ungranted, &harness.agent] {
        let denied = harness.client(who).find_keys(ANY).await.unwrap_err();
        assert_eq!(denied.kind(), ErrorKind::Denied, "{denied}");
        assert!(!denied.reason().is_empty());
    }
    // A device can write only its own keys.
    let stranger = harness.cluster.agent(DeviceId::new(Uuid::new_v4())).unwrap();
    let escrow = new_escrow(harness.device);
    let denied = harness.client(&stranger).escrow(&escrow, &new_key(), None).await.unwrap_err();
    assert_eq!(denied.kind(), ErrorKind::Denied, "{denied}");
}

#[tokio::test(flavor = "multi_thread")]
async fn server_with_wrong_root_key_or_foreign_certificate_decrypts_nothing() {
    let mut harness = Harness::start().await;
    let escrow = new_escrow(harness.device);
    let key = new_key();
    harness.client(&harness.agent).escrow(&escrow, &key, None).await.unwrap();
    harness.cluster.stop_node(3).await.unwrap();
    let config = harness.cluster.node(3).unwrap().config_path();
    let right = std::fs::read_to_string(&config).unwrap();

    // With another node's certificate, the server does not start, and reports the reason.
    let run = Command::new(binary())
        .args(["server", "--config"])
        .arg(&config)
        .arg("--tls-cert")
        .arg(harness.node_identity(2).certificate)
        .arg("--tls-key")
        .arg(harness.node_identity(2).private_key)
        .kill_on_drop(true)
        .output();
    let ran = tokio::time::timeout(WAIT_TIMEOUT, run).await.unwrap().unwrap();
    let stderr = String::from_utf8(ran.stderr).unwrap();
    assert_eq!(ran.status.code(), Some(exit::USAGE), "{stderr}");
    assert!(stderr.contains("node/2") && stderr.contains("node/3"), "{stderr}");

    // With the correct name but a CA unknown to the other nodes, the server does not start, and its
    // configuration is not reported as valid.
    let pki = harness.cluster.dir().join("other-pki");
    let pki = Pki::init(&pki, harness.cluster.pki().cluster(), SystemClock.now()).unwrap();
    let subject = Subject::Node { id: NodeId::new(3), hosts: vec!["127.0.0.1".to_owned()] };
    let issued = pki.issue(&subject, 30, &pki.directory().join("node"), SystemClock.now()).unwrap();
    let checked = Command::new(binary())
        .args(["server", "check-config", "--config"])
        .arg(&config)
        .env("HOLDFAST_TLS_CERT", &issued.certificate)
        .env("HOLDFAST_TLS_KEY", &issued.private_key)
        .output();
    let checked = checked.await.unwrap();
    let stderr = String::from_utf8(checked.stderr).unwrap();
    assert_eq!(checked.status.code(), Some(exit::USAGE), "{stderr}");
    assert!(stderr.contains("not issued by the node CA"), "{stderr}");

    // With the wrong root key, the server takes part in the cluster, but decrypts nothing and
    // reports that it is sealed.
    let other = harness.cluster.dir().join("other.key");
    holdfast_cli::pki::write_root_key(&other).unwrap();
    let root_key = harness.cluster.dir().join("root.key");
    let wrong = right.replace(&root_key.display().to_string(), &other.display().to_string());
    assert_ne!(wrong, right);
    write_file(&config, wrong.as_bytes());
    harness.cluster.start_node(3).await.unwrap();
    let helen = harness.short_deadline_client(
        &harness.cluster.node(3).unwrap().ports().client_address(),
        &harness.cluster.client_ca(),
        &harness.help_desk,
    );
    let refused = helen.disclose(&disclosure(escrow.protector)).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Unavailable, "{refused}");
    let sealed = wait_for("all answer, one of them sealed", WAIT_TIMEOUT, || async {
        let ran = harness.run(&harness.administrator, &["cluster", "status"]).await;
        if ran.stderr().contains("does not answer") { Err(ran.stderr()) } else { Ok(ran) }
    });
    let sealed = sealed.await.unwrap().assert_code(exit::PARTIAL);
    assert!(sealed.stderr().contains("Server 3 (127.0.0.1) is sealed"), "{}", sealed.stderr());
    assert!(!sealed.stderr().contains("node 1"), "{}", sealed.stderr());
    let disclosed =
        harness.client(&harness.help_desk).disclose(&disclosure(escrow.protector)).await;
    assert_eq!(disclosed.unwrap().recovery_key.expose_secret(), key.expose_secret());

    // With the correct root key again, the server works normally.
    harness.cluster.stop_node(3).await.unwrap();
    write_file(&config, right.as_bytes());
    harness.cluster.start_node(3).await.unwrap();
    harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
    let helen = harness.client_of_node(3, &harness.help_desk);
    helen.disclose(&disclosure(escrow.protector)).await.unwrap();
    assert_eq!(harness.cluster.node(3).unwrap().id(), NodeId::new(3).get());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_in_use_or_of_another_node_is_refused() {
    let mut harness = Harness::start().await;
    let start = async |config: &std::path::Path, data: &std::path::Path| {
        let run = Command::new(binary())
            .args(["server", "--config"])
            .arg(config)
            .arg("--data-dir")
            .arg(data)
            .args(["--client-listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0"])
            .args(["--http-listen", "127.0.0.1:0", "--client-address", "127.0.0.1:1"])
            .args(["--peer-address", "127.0.0.1:2"])
            .kill_on_drop(true)
            .output();
        let ran = tokio::time::timeout(WAIT_TIMEOUT, run).await.unwrap().unwrap();
        (ran.status.code(), String::from_utf8(ran.stderr).unwrap())
    };
    let config = |id: u64| harness.cluster.node(id).unwrap().config_path();
    let data = |id: u64| harness.cluster.node(id).unwrap().data_dir();
    let (code, stderr) = start(&config(1), &data(1)).await;
    assert_eq!(code, Some(exit::START_FAILED), "in use: {stderr}");
    let two = data(2);
    let three = config(3);
    harness.cluster.stop_node(2).await.unwrap();
    let (code, stderr) = start(&three, &two).await;
    assert_eq!(code, Some(exit::START_FAILED), "another node's: {stderr}");
    harness.cluster.start_node(2).await.unwrap();
    harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
}
