//! End-to-end tests of passing the root key from an unsealed server to a restarted one: which
//! servers get the key, and that it is never written to disk.

use std::time::{Duration, Instant};

use holdfast_cli::pki::IssuedPaths;
use holdfast_core::crypto::{
    PrivateKey, RootKey, RootKeyTransfer, SealedRootKey, Share, system_rng,
};
use holdfast_core::domain::NodeId;
use holdfast_devtools::local_cluster::wait_for;
use holdfast_proto::peer::v1 as pb;
use holdfast_proto::peer::v1::unseal_service_client::UnsealServiceClient;
use tonic::{Code, Status};
use uuid::Uuid;

use crate::certificates::ports::{Claims, connect};
use crate::disclosure::key_leaks::{Search, base64_forms};
use crate::exit;
use crate::root_key::seal::{
    disclose, escrowed, init_with_shares_and, status, submit_share, wait_for_unsealed,
};
use crate::support::harness::{
    Harness, WAIT_TIMEOUT, disclosure, stable_leader_settings, write_file,
};

/// Period within which a sealed server asks its peers for the root key several times.
const UNSEAL_RETRY_WINDOW: Duration = Duration::from_secs(4);

fn with_peer_unseal(config: &mut toml::Table) {
    config.insert("peer_unseal".to_owned(), true.into());
}

/// Asserts that no server becomes unsealed.
async fn assert_stays_sealed(harness: &Harness) {
    let until = Instant::now() + UNSEAL_RETRY_WINDOW;
    while Instant::now() < until {
        wait_for_unsealed(harness, 0).await;
    }
}

/// Returns a search for every encoding in which a root key could be stored.
fn forms(root: &RootKey) -> Search {
    let raw = root.expose_secret();
    let digits = hex::encode(raw);
    let listed = raw.iter().map(u8::to_string).collect::<Vec<_>>().join(", ");
    let mut needles = vec![
        ("raw".to_owned(), raw.to_vec()),
        ("in hexadecimal".to_owned(), digits.clone().into_bytes()),
        ("in capital hexadecimal".to_owned(), digits.to_uppercase().into_bytes()),
        ("as a list of bytes".to_owned(), listed.into_bytes()),
    ];
    needles.extend(base64_forms("raw", raw));
    Search::new(needles)
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_server_unseals_from_a_peer_but_a_cold_cluster_stays_sealed() {
    let (mut harness, shares) = init_with_shares_and(|config| {
        with_peer_unseal(config);
        config["log"]["level"] = "trace,openraft=trace".into();
        // A heartbeat that is traced frame by frame outlasts the harness's timeout of 60 ms when
        // other tests use the CPUs, and the servers then lose contact with the quorum.
        config.extend(stable_leader_settings());
        let raft = config["raft"].as_table_mut().unwrap();
        raft.insert("heartbeat_ms".to_owned(), 500.into());
    })
    .await;
    // One server initialised the cluster, and the others obtained the root key from it.
    wait_for_unsealed(&harness, 3).await;
    let protector = escrowed(&harness).await;
    for node in [2, 3] {
        harness.cluster.kill_node(node).await.unwrap();
        harness.cluster.start_node(node).await.unwrap();
        wait_for_unsealed(&harness, 3).await;
        let helen = harness.client_of_node(node, &harness.help_desk);
        helen.disclose(&disclosure(protector)).await.unwrap();
    }
    let records = ["audit", "list", "--action", "unseal", "-o", "json"];
    let records = harness.run(&harness.auditor, &records).await.assert_code(exit::OK).stdout();
    for node in [2, 3] {
        let given = format!("server {node} with the root key from server ");
        assert!(records.matches(&given).count() >= 1, "{records}");
        assert!(records.contains(&format!("\"node/{node}\"")), "{records}");
    }

    harness.cluster.stop().await.unwrap();
    harness.cluster.start_nodes().await.unwrap();
    escrowed(&harness).await;
    assert_stays_sealed(&harness).await;
    wait_for("a server says that it asks the others", WAIT_TIMEOUT, || async {
        let status_json = status(&harness).await.to_string();
        if status_json.contains("peer_unseal") { Ok(()) } else { Err(status_json) }
    })
    .await
    .unwrap();
    for share in &shares[..2] {
        submit_share(&harness, share).await.assert_code(exit::OK);
    }
    let args = ["root-key", "unseal", "--node", "1", "--share-file", &shares[2]];
    harness.run(&harness.auditor, &args).await.assert_code(exit::OK);
    wait_for_unsealed(&harness, 3).await;

    // After an operator has sealed the cluster, no server obtains the root key from any peer.
    let seal = ["root-key", "seal", "--reason", "incident 7"];
    harness.run(&harness.administrator, &seal).await.assert_code(exit::OK);
    harness.cluster.stop_node(2).await.unwrap();
    harness.cluster.start_node(2).await.unwrap();
    assert_stays_sealed(&harness).await;
    disclose(&harness, protector).await.assert_code(exit::CONFLICT);

    let texts = shares.iter().map(|file| std::fs::read(file).unwrap());
    let parsed: Vec<_> = texts.map(|text| Share::parse(text.trim_ascii_end()).unwrap()).collect();
    let root = Share::combine(&[&parsed[0], &parsed[1], &parsed[2]]).unwrap();
    let search = forms(&root);
    harness.cluster.stop().await.unwrap();
    let nodes = harness.cluster.dir().join("nodes");
    assert_eq!(search.in_files(&nodes), Vec::<String>::new());
    assert!(harness.log(1).contains("TRACE"), "everything was logged");
    // As a control, the search finds a key that is present.
    let canary = [b"before".as_slice(), root.expose_secret(), b"after"].concat();
    crate::support::harness::write_file(&nodes.join("canary"), &canary);
    assert_eq!(search.in_files(&nodes).len(), 1);
}

/// Requests the root key from a server, as any holder of a node certificate can.
async fn request_root_key(
    harness: &Harness,
    claims: &Claims,
    who: &IssuedPaths,
) -> Result<(PrivateKey, pb::GetRootKeyResponse), Status> {
    let address = harness.cluster.node(claims.to).unwrap().ports().peer_address();
    let channel = connect(harness, &address, who).await.unwrap();
    let key = PrivateKey::generate(RootKeyTransfer::SUITE, &mut system_rng());
    let public_key = key.public_key().bytes().clone();
    let request = claims.call(pb::GetRootKeyRequest { public_key });
    let answer = UnsealServiceClient::new(channel).get_root_key(request).await?;
    Ok((key, answer.into_inner()))
}

#[track_caller]
fn assert_refused(answer: Result<(PrivateKey, pb::GetRootKeyResponse), Status>, why: &str) {
    let status = answer.map(|_| ()).unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
    assert!(status.message().contains(why), "{why}: {status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn root_key_goes_only_to_undenied_members_and_only_if_configured() {
    let mut harness = Harness::start().await;
    let thief = harness.node_identity(2);
    let claims = Claims::of_member(&harness, 2, 1).await;
    assert_refused(
        request_root_key(&harness, &claims, &thief).await,
        "does not send the root key to peers",
    );

    // A server writes its refusals to the audit log when it shuts down, provided that a quorum can
    // commit them.
    harness.cluster.stop_node(1).await.unwrap();
    harness.cluster.stop().await.unwrap();
    harness.reconfigure(with_peer_unseal);
    harness.cluster.start_nodes().await.unwrap();
    harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
    // This is the cost of the setting: a stolen disk contains this certificate and the incarnation
    // id of its data directory.
    let (key, given) = request_root_key(&harness, &claims, &thief).await.unwrap();
    let handover = RootKeyTransfer {
        cluster: harness.cluster.pki().cluster(),
        from: NodeId::new(1),
        to: NodeId::new(2),
        seals: given.seals,
    };
    let sealed =
        SealedRootKey { encapsulated_key: given.encapsulated_key, ciphertext: given.ciphertext };
    let root = handover.open(&key, &sealed).unwrap();
    let file = RootKey::load_without_data_dir(&harness.cluster.dir().join("root.key")).unwrap();
    assert_eq!(root.expose_secret(), file.expose_secret());
    harness.wait_for_metric(1, "holdfast_root_keys_given_total", 1.0).await;

    let other = Claims { from_incarnation: Uuid::new_v4().to_string(), ..claims.clone() };
    assert_refused(request_root_key(&harness, &other, &thief).await, "another incarnation");
    let deny = ["cert", "deny", "node/2", "--reason", "disk stolen"];
    harness.run(&harness.administrator, &deny).await.assert_code(exit::OK);
    assert_refused(request_root_key(&harness, &claims, &thief).await, "denied by an administrator");
    harness.run(&harness.administrator, &["cert", "allow", "node/2"]).await.assert_code(exit::OK);
    let third = Claims::of_member(&harness, 3, 1).await;
    harness
        .run(&harness.administrator, &["cluster", "remove-node", "3"])
        .await
        .assert_code(exit::OK);
    assert_refused(request_root_key(&harness, &third, &harness.node_identity(3)).await, "removed");
    assert_eq!(harness.metric(1, "holdfast_root_keys_given_total").await, 1.0);

    harness.cluster.stop_node(1).await.unwrap();
    harness.cluster.start_node(1).await.unwrap();
    let mut reasons = Vec::new();
    for node in ["node/2", "node/3"] {
        let args = ["audit", "list", "--actor", node, "-o", "json"];
        reasons.push(harness.run(&harness.auditor, &args).await.assert_code(exit::OK).stdout());
    }
    for reason in ["PEER_UNSEAL_OFF", "OTHER_INCARNATION", "CERTIFICATE_DENIED"] {
        assert!(reasons[0].contains(reason), "{reason} in {}", reasons[0]);
    }
    assert!(reasons[1].contains("NODE_REMOVED"), "{}", reasons[1]);
    assert!(reasons[0].contains("get root key on server 1"), "{}", reasons[0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_root_key_file_is_reported_even_after_peer_unseal() {
    let mut harness = Harness::not_started();
    harness.reconfigure(with_peer_unseal);
    harness.begin().await;
    wait_for_unsealed(&harness, 3).await;
    harness.cluster.kill_node(3).await.unwrap();
    let other = harness.cluster.dir().join("another-cluster.key");
    holdfast_cli::pki::write_root_key(&other).unwrap();
    let path = harness.cluster.node(3).unwrap().config_path();
    let mut config: toml::Table = std::fs::read_to_string(&path).unwrap().parse().unwrap();
    config.insert("auto_unseal_key_file".to_owned(), other.display().to_string().into());
    write_file(&path, config.to_string().as_bytes());
    harness.cluster.start_node(3).await.unwrap();
    wait_for_unsealed(&harness, 3).await;
    // A separate task reads the file, because a file that hangs must not delay the unsealing.
    let reported = wait_for("the unusable file is reported", WAIT_TIMEOUT, || async {
        let status_json = status(&harness).await.to_string();
        if status_json.contains("another-cluster.key") { Ok(()) } else { Err(status_json) }
    });
    reported.await.unwrap();
}
