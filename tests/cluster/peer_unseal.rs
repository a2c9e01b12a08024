//! The root key from an unsealed server to a restarted one, from outside: who gets it, who doesn't, and that it is on no disk.

use std::time::{Duration, Instant};

use holdfast_cli::pki::IssuedPaths;
use holdfast_core::crypto::{Handover, PrivateKey, RootKey, SealedRootKey, Share, system_rng};
use holdfast_core::domain::NodeId;
use holdfast_devtools::local_cluster::wait_for;
use holdfast_proto::peer::v1 as pb;
use holdfast_proto::peer::v1::unseal_service_client::UnsealServiceClient;
use tonic::{Code, Status};
use uuid::Uuid;

use crate::harness::{Harness, LIMIT, disclosure, write_file};
use crate::planted::{Search, base64_forms};
use crate::ports::{Claims, connect};
use crate::seal::{disclose, escrowed, give, made_with_shares_and, status, unsealed};

/// In this time a sealed server asks the others several times.
const SEVERAL_TRIES: Duration = Duration::from_secs(4);

fn with_peer_unseal(config: &mut toml::Table) {
    config.insert("peer_unseal".to_owned(), true.into());
}

/// Sees that no server comes to open keys.
async fn stays_sealed(harness: &Harness) {
    let until = Instant::now() + SEVERAL_TRIES;
    while Instant::now() < until {
        unsealed(harness, 0).await;
    }
}

/// The forms that a root key could stand somewhere in.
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
async fn a_restarted_server_gets_the_root_key_from_another_one_and_three_cold_ones_from_nobody() {
    let (mut harness, shares) = made_with_shares_and(|config| {
        with_peer_unseal(config);
        config["log"]["level"] = "trace,openraft=trace".into();
    })
    .await;
    // One server made the cluster; the others have the root key from there.
    unsealed(&harness, 3).await;
    let protector = escrowed(&harness).await;
    for node in [2, 3] {
        harness.cluster.kill_node(node).await.unwrap();
        harness.cluster.start_node(node).await.unwrap();
        unsealed(&harness, 3).await;
        let helen = harness.client_of_node(node, &harness.help_desk);
        helen.disclose(&disclosure(protector)).await.unwrap();
    }
    let records = ["audit", "list", "--action", "unseal", "-o", "json"];
    let records = harness.run(&harness.auditor, &records).await.ends_with(0).stdout();
    for node in [2, 3] {
        let given = format!("node {node} by the root key that node ");
        assert!(records.matches(&given).count() >= 1, "{records}");
        assert!(records.contains(&format!("\"node/{node}\"")), "{records}");
    }

    harness.cluster.stop().await.unwrap();
    harness.cluster.start_nodes().await.unwrap();
    escrowed(&harness).await;
    stays_sealed(&harness).await;
    wait_for("a server says that it asks the others", LIMIT, || async {
        let said = status(&harness).await.to_string();
        if said.contains("peer_unseal") { Ok(()) } else { Err(said) }
    })
    .await
    .unwrap();
    for share in &shares[..2] {
        give(&harness, share).await.ends_with(0);
    }
    let args = ["operator", "unseal", "--node", "1", "--share-file", &shares[2]];
    harness.run(&harness.auditor, &args).await.ends_with(0);
    unsealed(&harness, 3).await;

    // Sealed by an operator, no server gets it, whoever has it.
    let seal = ["operator", "seal", "--reason", "incident 7"];
    harness.run(&harness.administrator, &seal).await.ends_with(0);
    harness.cluster.stop_node(2).await.unwrap();
    harness.cluster.start_node(2).await.unwrap();
    stays_sealed(&harness).await;
    disclose(&harness, protector).await.ends_with(6);

    let texts = shares.iter().map(|file| std::fs::read(file).unwrap());
    let parsed: Vec<_> = texts.map(|text| Share::parse(text.trim_ascii_end()).unwrap()).collect();
    let root = Share::combine(&[&parsed[0], &parsed[1], &parsed[2]]).unwrap();
    let search = forms(&root);
    harness.cluster.stop().await.unwrap();
    let nodes = harness.cluster.dir().join("nodes");
    assert_eq!(search.in_files(&nodes), Vec::<String>::new());
    assert!(harness.log(1).contains("TRACE"), "everything was logged");
    // The search finds what is there.
    let planted = [b"before".as_slice(), root.expose_secret(), b"after"].concat();
    crate::harness::write_file(&nodes.join("planted"), &planted);
    assert_eq!(search.in_files(&nodes).len(), 1);
}

/// Asks a server for the root key as whoever has a node's certificate can.
async fn ask(
    harness: &Harness,
    claims: &Claims,
    who: &IssuedPaths,
) -> Result<(PrivateKey, pb::GetRootKeyResponse), Status> {
    let address = harness.cluster.node(claims.to).unwrap().ports().peer_address();
    let channel = connect(harness, &address, who).await.unwrap();
    let key = PrivateKey::generate(&mut system_rng());
    let public_key = key.public_key().to_vec().into();
    let request = claims.call(pb::GetRootKeyRequest { public_key });
    let answer = UnsealServiceClient::new(channel).get_root_key(request).await?;
    Ok((key, answer.into_inner()))
}

#[track_caller]
fn is_refused(answer: Result<(PrivateKey, pb::GetRootKeyResponse), Status>, why: &str) {
    let status = answer.map(|_| ()).unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
    assert!(status.message().contains(why), "{why}: {status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_member_that_is_not_denied_gets_the_root_key_and_only_where_that_is_configured() {
    let mut harness = Harness::start().await;
    let thief = harness.node_identity(2);
    let claims = Claims::of_member(&harness, 2, 1).await;
    is_refused(ask(&harness, &claims, &thief).await, "gives the root key to nobody");

    // A server that stops records what it has refused, if a majority is there to take it.
    harness.cluster.stop_node(1).await.unwrap();
    harness.cluster.stop().await.unwrap();
    harness.reconfigure(with_peer_unseal);
    harness.cluster.start_nodes().await.unwrap();
    harness.cluster.wait_healthy(LIMIT).await.unwrap();
    // What is given up by it: a stolen disk has this certificate, and the life of its data directory.
    let (key, given) = ask(&harness, &claims, &thief).await.unwrap();
    let handover = Handover {
        cluster: harness.cluster.pki().cluster(),
        from: NodeId::new(1),
        to: NodeId::new(2),
        seals: given.seals,
    };
    let sealed = SealedRootKey {
        encapsulated_key: given.encapsulated_key.as_ref().try_into().unwrap(),
        ciphertext: given.ciphertext,
    };
    let root = handover.open(&key, &sealed).unwrap();
    let file = RootKey::load_elsewhere(&harness.cluster.dir().join("root.key")).unwrap();
    assert_eq!(root.expose_secret(), file.expose_secret());
    harness.metric_is(1, "holdfast_root_keys_given_total", 1.0).await;

    let other = Claims { from_incarnation: Uuid::new_v4().to_string(), ..claims.clone() };
    is_refused(ask(&harness, &other, &thief).await, "another incarnation");
    let deny = ["cert", "deny", "node/2", "--reason", "disk stolen"];
    harness.run(&harness.administrator, &deny).await.ends_with(0);
    is_refused(ask(&harness, &claims, &thief).await, "denied by an administrator");
    harness.run(&harness.administrator, &["cert", "allow", "node/2"]).await.ends_with(0);
    let third = Claims::of_member(&harness, 3, 1).await;
    harness.run(&harness.administrator, &["cluster", "remove-node", "3"]).await.ends_with(0);
    is_refused(ask(&harness, &third, &harness.node_identity(3)).await, "removed");
    assert_eq!(harness.metric(1, "holdfast_root_keys_given_total").await, 1.0);

    harness.cluster.stop_node(1).await.unwrap();
    harness.cluster.start_node(1).await.unwrap();
    let mut reasons = Vec::new();
    for node in ["node/2", "node/3"] {
        let args = ["audit", "list", "--actor", node, "-o", "json"];
        reasons.push(harness.run(&harness.auditor, &args).await.ends_with(0).stdout());
    }
    for reason in ["PEER_UNSEAL_OFF", "OTHER_INCARNATION", "CERTIFICATE_DENIED"] {
        assert!(reasons[0].contains(reason), "{reason} in {}", reasons[0]);
    }
    assert!(reasons[1].contains("NODE_REMOVED"), "{}", reasons[1]);
    assert!(reasons[0].contains("GetRootKey at node/1"), "{}", reasons[0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_root_key_file_that_is_of_no_use_is_named_although_another_server_gave_the_key() {
    let mut harness = Harness::not_started();
    harness.reconfigure(with_peer_unseal);
    harness.begin().await;
    unsealed(&harness, 3).await;
    harness.cluster.kill_node(3).await.unwrap();
    let other = harness.cluster.dir().join("another-cluster.key");
    holdfast_cli::pki::write_root_key(&other).unwrap();
    let path = harness.cluster.node(3).unwrap().config_path();
    let mut config: toml::Table = std::fs::read_to_string(&path).unwrap().parse().unwrap();
    config.insert("auto_unseal_key_file".to_owned(), other.display().to_string().into());
    write_file(&path, config.to_string().as_bytes());
    harness.cluster.start_node(3).await.unwrap();
    unsealed(&harness, 3).await;
    let said = status(&harness).await.to_string();
    assert!(said.contains("another-cluster.key"), "{said}");
}
