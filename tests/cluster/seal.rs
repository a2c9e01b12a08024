//! The root key in shares, and the seal, from outside: over restarts, on all servers, and with one that was away.

use std::path::PathBuf;
use std::process::Command;

use holdfast_client::ErrorKind;
use holdfast_core::crypto::{RootKey, Share, system_rng};
use holdfast_core::domain::{ClusterId, ProtectorId, Role};
use holdfast_devtools::local_cluster::wait_for;
use holdfast_proto::v1;
use serde_json::Value;

use crate::harness::{Harness, LIMIT, Ran, new_escrow, new_key, operator, write_file};
use crate::require::tool;

/// A cluster of three that `operator init` made, with three of five shares in files.
pub(crate) async fn made_with_shares() -> (Harness, Vec<String>) {
    made_with_shares_and(|_| {}).await
}

/// The same, with more settings.
pub(crate) async fn made_with_shares_and(
    more: impl Fn(&mut toml::Table),
) -> (Harness, Vec<String>) {
    made_with(more, ["5", "3"], &[]).await
}

/// The same, with as many shares as there shall be, of which so many open it; each encrypted, if there are holders.
async fn made_with(
    more: impl Fn(&mut toml::Table),
    [shares, threshold]: [&str; 2],
    holders: &[Holder],
) -> (Harness, Vec<String>) {
    let mut harness = Harness::not_started();
    harness.reconfigure(|config| {
        config.remove("auto_unseal_key_file").unwrap();
        more(config);
    });
    harness.cluster.start_nodes().await.unwrap();
    let dir = harness.cluster.dir().join("shares");
    let (dir, pki) = (dir.display().to_string(), harness.cluster.dir().join("pki"));
    let mut args: Vec<String> =
        ["operator", "init", "--admin", "admin", "-o", "json"].map(str::to_owned).into();
    args.extend(["--pki".to_owned(), pki.display().to_string()]);
    let split = ["--key-shares", shares, "--key-threshold", threshold, "--share-dir", &dir];
    args.extend(split.map(str::to_owned));
    args.extend(holders.iter().flat_map(Holder::args));
    for node in harness.cluster.nodes() {
        let (id, ports) = (node.id(), node.ports());
        args.push("--node".to_owned());
        args.push(format!("{id}={},{}", ports.client_address(), ports.peer_address()));
    }
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let made = harness.run(&harness.administrator, &args).await.ends_with(0).json();
    assert_eq!(made["threshold"].to_string(), threshold);
    let files = made["share_files"].as_array().unwrap().iter();
    let files: Vec<_> = files.map(|file| file.as_str().unwrap().to_owned()).collect();
    assert_eq!(files.len().to_string(), shares);
    let cluster = &harness.cluster;
    cluster.grant(&operator("helen"), &[Role::HelpDesk]).await.unwrap();
    cluster.grant(&operator("arthur"), &[Role::Auditor]).await.unwrap();
    (harness, files)
}

pub(crate) async fn status(harness: &Harness) -> Value {
    harness.run(&harness.administrator, &["operator", "status", "-o", "json"]).await.json()
}

/// Waits until so many servers can open keys.
pub(crate) async fn unsealed(harness: &Harness, wanted: usize) {
    wait_for(&format!("{wanted} servers are unsealed"), LIMIT, || async {
        let status = status(harness).await;
        let nodes = status["nodes"].as_array().unwrap();
        let found = nodes.iter().filter(|node| node["unsealed"] == true).count();
        if found == wanted { Ok(()) } else { Err(status.to_string()) }
    })
    .await
    .unwrap();
}

pub(crate) async fn give(harness: &Harness, file: &str) -> Ran {
    // A share is anybody's who has one and a role.
    let args = ["operator", "unseal", "--share-file", file, "-o", "json"];
    harness.run(&harness.auditor, &args).await
}

/// A share of another cluster's root key.
fn foreign_share() -> String {
    let (root, cluster) = (RootKey::generate(&mut system_rng()), ClusterId::from_bytes([9; 16]));
    let shares = Share::split(&root, cluster, (5, 3), &mut system_rng()).unwrap();
    shares[0].expose_text().to_string()
}

pub(crate) async fn escrowed(harness: &Harness) -> ProtectorId {
    let escrow = new_escrow(harness.device);
    let agent = harness.client(&harness.agent);
    agent.escrow(&escrow, &new_key(), None).await.unwrap();
    escrow.protector
}

pub(crate) async fn disclose(harness: &Harness, protector: ProtectorId) -> Ran {
    let protector = protector.to_string();
    let args = ["key", "disclose", &protector, "--reason", "LOST_PIN", "--user", "CORP\\alice"];
    harness.run(&harness.help_desk, &args).await
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_without_the_root_key_take_keys_and_disclose_them_once_three_of_five_shares_are_given()
 {
    let (mut harness, files) = made_with_shares().await;
    unsealed(&harness, 1).await;
    harness.cluster.stop().await.unwrap();
    harness.cluster.start_nodes().await.unwrap();
    let protector = escrowed(&harness).await;
    unsealed(&harness, 0).await;
    // Reports are taken, and read again.
    let agent = harness.client(&harness.agent);
    let report = v1::ReportComplianceRequest {
        device_id: harness.device.to_string(),
        host_name: "reported-while-sealed".to_owned(),
        ..Default::default()
    };
    agent.report_compliance(report).await.unwrap();
    let device = harness.device.to_string();
    let shown =
        harness.run(&harness.administrator, &["device", "show", &device, "-o", "json"]).await;
    assert_eq!(shown.ends_with(0).json()["device"]["host_name"], "reported-while-sealed");
    let refused = disclose(&harness, protector).await.ends_with(3);
    let said = refused.stderr();
    assert!(said.contains("SEALED") && said.contains("operator unseal"), "{said}");
    assert!(!said.contains("that a majority of the servers runs"), "{said}");

    // An order is not what it takes, and tells nobody that there was a seal.
    let order = ["operator", "unseal", "--auto"];
    let order = harness.run(&harness.administrator, &order).await.ends_with(2);
    assert!(order.stderr().contains("SHARES_NEEDED"), "{}", order.stderr());

    let first = give(&harness, &files[1]).await.ends_with(0).json();
    for node in first["nodes"].as_array().unwrap() {
        assert_eq!((&node["shares_given"], &node["unsealed"]), (&1.into(), &false.into()));
    }
    let repeated = give(&harness, &files[1]).await.ends_with(2);
    assert!(repeated.stderr().contains("share 2 was given already"), "{}", repeated.stderr());
    let text = std::fs::read_to_string(&files[2]).unwrap();
    let digit = if text.ends_with("0\n") { "1\n" } else { "0\n" };
    let typed = format!("{}{digit}", &text[..text.len() - 2]);
    let input = ["operator", "unseal", "--share-file", "-"];
    let mistyped = harness.run_with_input(&harness.auditor, &input, &typed).await.ends_with(2);
    assert!(mistyped.stderr().contains("checksum"), "{}", mistyped.stderr());

    give(&harness, &files[4]).await.ends_with(0);
    let sealed = status(&harness).await;
    assert_eq!(sealed["nodes"][2]["shares_given"], 2, "{sealed}");
    let last = give(&harness, &files[0]).await.ends_with(0).json();
    assert!(last["nodes"].as_array().unwrap().iter().all(|node| node["unsealed"] == true));
    unsealed(&harness, 3).await;
    disclose(&harness, protector).await.ends_with(0);
    // Servers that need no share look at it all the same.
    let needless = give(&harness, &files[3]).await.ends_with(0).json();
    assert!(needless["nodes"].as_array().unwrap().iter().all(|node| node["was_unsealed"] == true));
    let input = ["operator", "unseal", "--share-file", "-"];
    let foreign = harness.run_with_input(&harness.auditor, &input, &foreign_share()).await;
    assert!(foreign.ends_with(2).stderr().contains("SHARE_OF_OTHER_CLUSTER"));

    let records = ["audit", "list", "--action", "unseal", "-o", "json"];
    let records = harness.run(&harness.auditor, &records).await.ends_with(0);
    assert_eq!(records.stdout().matches("by shares 1, 2, 5").count(), 3, "{}", records.stdout());
    for node in 1..=3 {
        let log = harness.log(node);
        for file in &files {
            let share = std::fs::read_to_string(file).unwrap();
            let value = share[18..].split('-').nth(8).unwrap();
            assert!(!log.contains(value), "a share is in the log of node {node}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seal_holds_on_a_server_that_was_away_and_until_an_operator_ends_it() {
    let mut harness = Harness::start().await;
    let protector = escrowed(&harness).await;
    disclose(&harness, protector).await.ends_with(0);
    let away = harness.cluster.leader().await.unwrap();
    harness.cluster.kill_node(away).await.unwrap();
    wait_for("a new leader seals the cluster", LIMIT, || async {
        let args = ["operator", "seal", "--reason", "incident 7"];
        let ran = harness.run(&harness.administrator, &args).await;
        if ran.code() == 0 { Ok(()) } else { Err(ran.stderr()) }
    })
    .await
    .unwrap();
    let refused = disclose(&harness, protector).await.ends_with(6);
    assert!(refused.stderr().contains("CLUSTER_SEALED"), "{}", refused.stderr());
    harness.cluster.start_node(away).await.unwrap();
    harness.cluster.wait_same_digest(LIMIT).await.unwrap();
    // It has the root key file, and had it at the start.
    harness.says(away, "an operator sealed the cluster").await;
    unsealed(&harness, 0).await;
    let alone = harness.client_of_node(away, &harness.help_desk);
    let refused = alone.disclose(&crate::harness::disclosure(protector)).await.unwrap_err();
    assert_eq!(
        (refused.kind(), refused.reason()),
        (ErrorKind::Conflict, "CLUSTER_SEALED"),
        "{refused}"
    );
    let second = escrowed(&harness).await;

    harness.cluster.stop().await.unwrap();
    harness.cluster.start_nodes().await.unwrap();
    let sealed = wait_for("the cluster answers again", LIMIT, || async {
        let sealed = status(&harness).await;
        let known = sealed["nodes"]
            .as_array()
            .is_some_and(|nodes| nodes.iter().all(|node| node["unsealed"] == false));
        if known { Ok(sealed) } else { Err(sealed.to_string()) }
    });
    let sealed = sealed.await.unwrap();
    assert_eq!(
        (&sealed["cluster_sealed"], &sealed["reason"]),
        (&true.into(), &"incident 7".into())
    );
    assert_eq!(sealed["sealed_by"], "operator/admin");
    let refused =
        harness.run(&harness.help_desk, &["operator", "unseal", "--auto"]).await.ends_with(5);
    assert!(refused.stderr().contains("ROLE_MISSING"), "{}", refused.stderr());
    // No share is asked for where there is none.
    harness.run(&harness.administrator, &["operator", "unseal"]).await.ends_with(0);
    unsealed(&harness, 3).await;
    disclose(&harness, second).await.ends_with(0);
    // Who tried meanwhile is on record.
    let listed = ["audit", "list", "--action", "disclose", "-o", "json"];
    let listed = harness.run(&harness.auditor, &listed).await.ends_with(0).stdout();
    assert_eq!(listed.matches("CLUSTER_SEALED").count(), 2, "{listed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_missed_the_seal_opens_no_key_before_it_hears_of_it_from_the_others() {
    let mut harness = Harness::start().await;
    unsealed(&harness, 3).await;
    harness.cluster.kill_node(3).await.unwrap();
    wait_for("the other two seal the cluster", LIMIT, || async {
        let args = ["operator", "seal", "--reason", "incident 8"];
        let ran = harness.run(&harness.administrator, &args).await;
        if ran.code() == 0 { Ok(()) } else { Err(ran.stderr()) }
    })
    .await
    .unwrap();
    for node in [1, 2] {
        harness.cluster.kill_node(node).await.unwrap();
    }
    let before = harness.log(3).len();
    harness.cluster.start_node(3).await.unwrap();
    harness.says(3, "before a majority of the servers confirms").await;
    harness.cluster.start_node(1).await.unwrap();
    harness.says(3, "an operator sealed the cluster").await;
    let since = harness.log(3).split_off(before);
    assert!(!since.contains("the keyring is unlocked"), "{since}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_server_is_a_row_of_the_seal_status_and_holds_up_neither_that_nor_a_share() {
    let (mut harness, files) = made_with_shares().await;
    harness.cluster.kill_node(3).await.unwrap();
    // The error says how long it was asked: two seconds at most, where other calls are tried for fifteen.
    let is_soon = |why: &Value| {
        let why = why.as_str().unwrap();
        ["within 1.", "within 2."].iter().any(|within| why.contains(within))
            && !why.contains("that a majority")
    };
    let seen = status(&harness).await;
    assert_eq!(seen["nodes"][2]["unsealed"], Value::Null, "{seen}");
    assert!(is_soon(&seen["nodes"][2]["why"]), "{seen}");
    let given = give(&harness, &files[0]).await.ends_with(7).json();
    assert!(is_soon(&given["nodes"][2]["error"]), "{given}");
    assert_eq!(given["nodes"][0]["error"], "", "{given}");
}

#[tokio::test(flavor = "multi_thread")]
async fn shares_are_encrypted_to_their_holders_who_unseal_with_what_they_decrypt() {
    if !tool("age") {
        return;
    }
    let keys = tempfile::tempdir().unwrap();
    let holders = ["one", "two"].map(|name| Holder::new(keys.path().join(name)));
    let (mut harness, first) = made_with(|_| {}, ["2", "2"], &holders).await;
    let dir = harness.cluster.dir().join("holders");
    std::fs::create_dir(&dir).unwrap();
    let path = |name: &str| dir.join(name).display().to_string();
    let mut args = ["operator", "rekey", "--key-shares", "2", "--key-threshold", "2", "-o", "json"]
        .map(str::to_owned)
        .to_vec();
    args.extend(["--share-dir".to_owned(), path("shares")]);
    for (holder, file) in holders.iter().zip(&first) {
        let opened = path(&format!("{}.txt", holder.recipient));
        write_file(opened.as_ref(), holder.decrypt(file).as_bytes());
        args.extend(["--current-share-file".to_owned(), opened]);
    }
    args.extend(holders.iter().flat_map(Holder::args));
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let wrong = harness.run(&harness.administrator, &args[..args.len() - 2]).await.ends_with(2);
    assert!(wrong.stderr().contains("there are 2 shares, not 1"), "{}", wrong.stderr());
    harness.run(&harness.administrator, &args).await.ends_with(0);

    harness.cluster.stop().await.unwrap();
    harness.cluster.start_nodes().await.unwrap();
    let protector = escrowed(&harness).await;
    for (holder, file) in holders.iter().zip(["share-1-of-2.age", "share-2-of-2.age"]) {
        let share = holder.decrypt(&path(&format!("shares/{file}")));
        let args = ["operator", "unseal", "--share-file", "-"];
        harness.run_with_input(&harness.auditor, &args, &share).await.ends_with(0);
    }
    unsealed(&harness, 3).await;
    disclose(&harness, protector).await.ends_with(0);
}

/// Who holds a share, with a key for the program age.
struct Holder {
    key: PathBuf,
    recipient: String,
}

impl Holder {
    fn new(key: PathBuf) -> Self {
        let made = Command::new("age-keygen").arg("-o").arg(&key).output().unwrap();
        let said = String::from_utf8(made.stderr).unwrap();
        let recipient = said.trim().strip_prefix("Public key: ").unwrap().to_owned();
        Self { key, recipient }
    }

    fn args(&self) -> [String; 2] {
        ["--share-recipient".to_owned(), self.recipient.clone()]
    }

    fn decrypt(&self, file: &str) -> String {
        assert!(!std::fs::read_to_string(file).is_ok_and(|text| text.contains("holdfast-share")));
        let opened = Command::new("age").arg("-d").arg("-i").arg(&self.key).arg(file).output();
        String::from_utf8(opened.unwrap().stdout).unwrap()
    }
}
