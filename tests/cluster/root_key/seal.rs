//! End-to-end tests of root key shares and of sealing: across restarts, on all servers, and with a
//! server that was down.

use std::path::PathBuf;
use std::process::Command;

use holdfast_client::ErrorKind;
use holdfast_core::crypto::{RootKey, Share, system_rng};
use holdfast_core::domain::{ClusterId, NodeId, ProtectorId, Role};
use holdfast_devtools::local_cluster::wait_for;
use holdfast_proto::v1;
use serde_json::Value;

use crate::exit;
use crate::support::harness::{
    CommandOutput, Harness, WAIT_TIMEOUT, new_escrow, new_key, operator, write_file,
};
use crate::support::require::tool;

/// Initialises a three-node cluster with `root-key init` and a threshold of three out of five
/// shares. Also returns the paths of the share files.
pub(crate) async fn init_with_shares() -> (Harness, Vec<String>) {
    init_with_shares_and(|_| {}).await
}

/// Initialises a cluster like [`init_with_shares`], with `more` applied to each server's
/// configuration.
pub(crate) async fn init_with_shares_and(
    more: impl Fn(&mut toml::Table),
) -> (Harness, Vec<String>) {
    init_with(more, ["5", "3"], &[]).await
}

/// Initialises a cluster with the given number of shares and threshold. If `holders` is not empty,
/// each share is encrypted to its holder.
async fn init_with(
    more: impl Fn(&mut toml::Table),
    [shares, threshold]: [&str; 2],
    holders: &[ShareHolder],
) -> (Harness, Vec<String>) {
    let mut harness = Harness::not_started();
    harness.reconfigure(|config| {
        config.remove("auto_unseal_key_file").unwrap();
        more(config);
    });
    harness.cluster.start_nodes().await.unwrap();
    let pki = harness.cluster.dir().join("pki").display().to_string();
    let mut options = vec!["--pki", &pki];
    options.extend(holders.iter().flat_map(ShareHolder::args));
    let files = generate(&harness, "shares", [shares, threshold], &options).await;
    let files = if holders.is_empty() { files } else { decrypt_all(holders, &files) };
    let mut args: Vec<String> =
        ["root-key", "init", "--admin", "admin", "-o", "json"].map(str::to_owned).into();
    args.extend(["--pki".to_owned(), pki]);
    for node in harness.cluster.nodes() {
        let id = node.id();
        let ports = node.ports();
        args.push("--node".to_owned());
        args.push(format!("{id}={},{}", ports.client_address(), ports.peer_address()));
    }
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let enough = repeated("--share-file", &files[..threshold.parse().unwrap()]);
    let too_few = [&args, &enough[2..]].concat();
    let refused = harness.run(&harness.administrator, &too_few).await.assert_code(exit::USAGE);
    assert!(refused.stderr().contains("the new root key needs"), "{}", refused.stderr());
    let args = [args, enough].concat();
    let created = harness.run(&harness.administrator, &args).await.assert_code(exit::OK).json();
    assert_eq!(created["threshold"].to_string(), threshold);
    let cluster = &harness.cluster;
    cluster.grant(&operator("helen"), &[Role::HelpDesk]).await.unwrap();
    cluster.grant(&operator("arthur"), &[Role::Auditor]).await.unwrap();
    (harness, files)
}

/// Generates key shares in the directory `name`, and returns the paths of their files.
pub(crate) async fn generate(
    harness: &Harness,
    name: &str,
    [shares, threshold]: [&str; 2],
    options: &[&str],
) -> Vec<String> {
    let dir = harness.cluster.dir().join(name).display().to_string();
    let split = ["--key-shares", shares, "--key-threshold", threshold, "--share-dir", &dir];
    let args = [&["root-key", "generate", "-o", "json"], &split[..], options].concat();
    let created = harness.run(&harness.administrator, &args).await.assert_code(exit::OK).json();
    let files: Vec<String> = serde_json::from_value(created["share_files"].clone()).unwrap();
    assert_eq!(files.len().to_string(), shares);
    files
}

/// Returns the arguments that give `option` once for each file.
pub(crate) fn repeated<'a>(option: &'a str, files: &'a [String]) -> Vec<&'a str> {
    files.iter().flat_map(|file| [option, file]).collect()
}

/// Runs `root-key rekey` with the `new` shares, and the arguments that give the current root key.
pub(crate) async fn rekey(harness: &Harness, new: &[String], current: &[&str]) -> CommandOutput {
    let new = repeated("--share-file", new);
    let args = [&["root-key", "rekey", "-o", "json"], &new[..], current].concat();
    harness.run(&harness.administrator, &args).await
}

pub(crate) async fn status(harness: &Harness) -> Value {
    harness.run(&harness.administrator, &["root-key", "status", "-o", "json"]).await.json()
}

/// Waits until exactly `expected` servers are unsealed.
pub(crate) async fn wait_for_unsealed(harness: &Harness, expected: usize) {
    wait_for(&format!("{expected} servers are unsealed"), WAIT_TIMEOUT, || async {
        let status = status(harness).await;
        let nodes = status["nodes"].as_array().unwrap();
        let found = nodes.iter().filter(|node| node["unsealed"] == true).count();
        if found == expected { Ok(()) } else { Err(status.to_string()) }
    })
    .await
    .unwrap();
}

pub(crate) async fn submit_share(harness: &Harness, file: &str) -> CommandOutput {
    // Any user with a role may submit a share.
    let args = ["root-key", "unseal", "--share-file", file, "-o", "json"];
    harness.run(&harness.auditor, &args).await
}

/// Returns a share of another cluster's root key.
fn foreign_share() -> String {
    let root = RootKey::generate(&mut system_rng());
    let cluster = ClusterId::from_bytes([9; 16]);
    let shares = Share::split(&root, cluster, 5, 3, &mut system_rng()).unwrap();
    shares[0].expose_text().to_string()
}

pub(crate) async fn escrowed(harness: &Harness) -> ProtectorId {
    let escrow = new_escrow(harness.device);
    let agent = harness.client(&harness.agent);
    agent.escrow(&escrow, &new_key(), None).await.unwrap();
    escrow.protector
}

pub(crate) async fn disclose(harness: &Harness, protector: ProtectorId) -> CommandOutput {
    let protector = protector.to_string();
    let args = ["key", "disclose", &protector, "--reason", "LOST_PIN", "--user", "CORP\\alice"];
    harness.run(&harness.help_desk, &args).await
}

#[tokio::test(flavor = "multi_thread")]
async fn sealed_servers_accept_escrows_and_disclose_after_three_of_five_shares() {
    let (mut harness, files) = init_with_shares().await;
    wait_for_unsealed(&harness, 1).await;
    harness.cluster.stop().await.unwrap();
    harness.cluster.start_nodes().await.unwrap();
    let protector = escrowed(&harness).await;
    wait_for_unsealed(&harness, 0).await;
    // Reports are accepted and can be read back.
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
    assert_eq!(shown.assert_code(exit::OK).json()["device"]["host_name"], "reported-while-sealed");
    let refused = disclose(&harness, protector).await.assert_code(exit::UNAVAILABLE);
    let stderr = refused.stderr();
    assert!(stderr.contains("SEALED") && stderr.contains("root-key unseal"), "{stderr}");
    assert!(!stderr.contains("that a majority of the servers is running"), "{stderr}");

    // `--auto` cannot replace the shares, and must not suggest that an operator had sealed the
    // cluster.
    let order = ["root-key", "unseal", "--auto"];
    let order = harness.run(&harness.administrator, &order).await.assert_code(exit::USAGE);
    assert!(order.stderr().contains("SHARES_NEEDED"), "{}", order.stderr());

    let first = submit_share(&harness, &files[1]).await.assert_code(exit::OK).json();
    for node in first["nodes"].as_array().unwrap() {
        assert_eq!((&node["shares_given"], &node["unsealed"]), (&1.into(), &false.into()));
    }
    let repeated = submit_share(&harness, &files[1]).await.assert_code(exit::USAGE);
    assert!(repeated.stderr().contains("share 2 was given already"), "{}", repeated.stderr());
    let text = std::fs::read_to_string(&files[2]).unwrap();
    let digit = if text.ends_with("0\n") { "1\n" } else { "0\n" };
    let typed = format!("{}{digit}", &text[..text.len() - 2]);
    let input = ["root-key", "unseal", "--share-file", "-"];
    let mistyped =
        harness.run_with_input(&harness.auditor, &input, &typed).await.assert_code(exit::USAGE);
    assert!(mistyped.stderr().contains("checksum"), "{}", mistyped.stderr());

    submit_share(&harness, &files[4]).await.assert_code(exit::OK);
    let sealed = status(&harness).await;
    assert_eq!(sealed["nodes"][2]["shares_given"], 2, "{sealed}");
    let last = submit_share(&harness, &files[0]).await.assert_code(exit::OK).json();
    assert!(last["nodes"].as_array().unwrap().iter().all(|node| node["unsealed"] == true));
    wait_for_unsealed(&harness, 3).await;
    disclose(&harness, protector).await.assert_code(exit::OK);
    // Servers that are already unsealed still validate a share.
    let needless = submit_share(&harness, &files[3]).await.assert_code(exit::OK).json();
    assert!(needless["nodes"].as_array().unwrap().iter().all(|node| node["was_unsealed"] == true));
    let input = ["root-key", "unseal", "--share-file", "-"];
    let foreign = harness.run_with_input(&harness.auditor, &input, &foreign_share()).await;
    assert!(foreign.assert_code(exit::USAGE).stderr().contains("SHARE_OF_OTHER_CLUSTER"));

    let records = ["audit", "list", "--action", "unseal", "-o", "json"];
    let records = harness.run(&harness.auditor, &records).await.assert_code(exit::OK);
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
async fn seal_applies_to_a_server_that_was_down_and_lasts_until_unsealed() {
    let mut harness = Harness::start().await;
    let protector = escrowed(&harness).await;
    disclose(&harness, protector).await.assert_code(exit::OK);
    let away = harness.cluster.leader().await.unwrap();
    harness.cluster.kill_node(away).await.unwrap();
    wait_for("a new leader seals the cluster", WAIT_TIMEOUT, || async {
        let args = ["root-key", "seal", "--reason", "incident 7"];
        let ran = harness.run(&harness.administrator, &args).await;
        if ran.code() == exit::OK { Ok(()) } else { Err(ran.stderr()) }
    })
    .await
    .unwrap();
    let refused = disclose(&harness, protector).await.assert_code(exit::CONFLICT);
    assert!(refused.stderr().contains("CLUSTER_SEALED"), "{}", refused.stderr());
    harness.cluster.start_node(away).await.unwrap();
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    // The server is sealed although it has the root key file, and had it at startup.
    harness.wait_for_log(away, "an operator sealed the cluster").await;
    wait_for_unsealed(&harness, 0).await;
    let alone = harness.client_of_node(away, &harness.help_desk);
    let refused =
        alone.disclose(&crate::support::harness::disclosure(protector)).await.unwrap_err();
    assert_eq!(
        (refused.kind(), refused.reason()),
        (ErrorKind::Conflict, "CLUSTER_SEALED"),
        "{refused}"
    );
    let second = escrowed(&harness).await;

    harness.cluster.stop().await.unwrap();
    harness.cluster.start_nodes().await.unwrap();
    let sealed = wait_for("the cluster answers again", WAIT_TIMEOUT, || async {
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
    let refused = harness
        .run(&harness.help_desk, &["root-key", "unseal", "--auto"])
        .await
        .assert_code(exit::DENIED);
    assert!(refused.stderr().contains("ROLE_MISSING"), "{}", refused.stderr());
    // The command does not prompt for a share if the cluster has no shares.
    harness.run(&harness.administrator, &["root-key", "unseal"]).await.assert_code(exit::OK);
    wait_for_unsealed(&harness, 3).await;
    disclose(&harness, second).await.assert_code(exit::OK);
    // The disclosure attempts during the seal are in the audit log.
    let listed = ["audit", "list", "--action", "disclose", "-o", "json"];
    let listed = harness.run(&harness.auditor, &listed).await.assert_code(exit::OK).stdout();
    assert_eq!(listed.matches("CLUSTER_SEALED").count(), 2, "{listed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn server_that_missed_the_seal_stays_locked_until_a_quorum_answers() {
    let mut harness = Harness::start().await;
    wait_for_unsealed(&harness, 3).await;
    harness.cluster.kill_node(3).await.unwrap();
    wait_for("the other two seal the cluster", WAIT_TIMEOUT, || async {
        let args = ["root-key", "seal", "--reason", "incident 8"];
        let ran = harness.run(&harness.administrator, &args).await;
        if ran.code() == exit::OK { Ok(()) } else { Err(ran.stderr()) }
    })
    .await
    .unwrap();
    for node in [1, 2] {
        harness.cluster.kill_node(node).await.unwrap();
    }
    let before = harness.log(3).len();
    harness.cluster.start_node(3).await.unwrap();
    harness.wait_for_log(3, "before a majority of the servers confirms").await;
    harness.cluster.start_node(1).await.unwrap();
    harness.wait_for_log(3, "an operator sealed the cluster").await;
    let since = harness.log(3).split_off(before);
    assert!(!since.contains("the keyring is unlocked"), "{since}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_unsealed_server_is_not_removed_until_another_one_is_unsealed() {
    let (harness, files) = init_with_shares().await;
    let seen = status(&harness).await;
    let only = seen["nodes"].as_array().unwrap().iter().find(|node| node["unsealed"] == true);
    let only = NodeId::new(only.unwrap()["node_id"].as_u64().unwrap());
    for asked in 1..=3 {
        let client = harness.client_of_node(asked, &harness.administrator);
        let refused = client.remove_node(only).await.unwrap_err().to_string();
        assert!(refused.contains("unseal another one first"), "{refused}");
    }
    for file in &files[..3] {
        submit_share(&harness, file).await.assert_code(exit::OK);
    }
    harness.client(&harness.administrator).remove_node(only).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_server_is_listed_and_delays_neither_seal_status_nor_unseal() {
    let (mut harness, files) = init_with_shares().await;
    harness.cluster.kill_node(3).await.unwrap();
    // The error reports how long the server was tried: about two seconds, whereas other calls are
    // retried for fifteen.
    let is_soon = |why: &Value| {
        let why = why.as_str().unwrap();
        ["within 1.", "within 2."].iter().any(|within| why.contains(within))
            && !why.contains("that a majority")
    };
    let seen = status(&harness).await;
    assert_eq!(seen["nodes"][2]["unsealed"], Value::Null, "{seen}");
    assert!(is_soon(&seen["nodes"][2]["why"]), "{seen}");
    let given = submit_share(&harness, &files[0]).await.assert_code(exit::PARTIAL).json();
    assert!(is_soon(&given["nodes"][2]["error"]), "{given}");
    assert_eq!(given["nodes"][0]["error"], "", "{given}");
}

#[tokio::test(flavor = "multi_thread")]
async fn shares_are_encrypted_to_their_holders_who_unseal_with_what_they_decrypt() {
    tool("age");
    let keys = tempfile::tempdir().unwrap();
    let holders = ["one", "two"].map(|name| ShareHolder::new(keys.path().join(name)));
    let (mut harness, first) = init_with(|_| {}, ["2", "2"], &holders).await;
    let recipients: Vec<_> = holders.iter().flat_map(ShareHolder::args).collect();
    let split = ["root-key", "generate", "--key-shares", "3", "--key-threshold", "2"];
    let args = [&split[..], &["--share-dir", keys.path().to_str().unwrap()], &recipients].concat();
    let wrong = harness.run(&harness.administrator, &args).await.assert_code(exit::USAGE);
    assert!(wrong.stderr().contains("there are 3 shares, not 2"), "{}", wrong.stderr());
    let files = generate(&harness, "next", ["2", "2"], &recipients).await;
    let current = repeated("--current-share-file", &first);
    // Shares that no holder has decrypted cannot take effect.
    rekey(&harness, &files, &current).await.assert_code(exit::USAGE);
    rekey(&harness, &decrypt_all(&holders, &files), &current).await.assert_code(exit::OK);

    harness.cluster.stop().await.unwrap();
    harness.cluster.start_nodes().await.unwrap();
    let protector = escrowed(&harness).await;
    for (holder, file) in holders.iter().zip(&files) {
        let share = holder.decrypt(file);
        let args = ["root-key", "unseal", "--share-file", "-"];
        harness.run_with_input(&harness.auditor, &args, &share).await.assert_code(exit::OK);
    }
    wait_for_unsealed(&harness, 3).await;
    disclose(&harness, protector).await.assert_code(exit::OK);
}

/// Has each holder decrypt a share into a file, and returns the paths of those files.
fn decrypt_all(holders: &[ShareHolder], files: &[String]) -> Vec<String> {
    let decrypt = |(holder, file): (&ShareHolder, &String)| {
        let opened = format!("{file}.txt");
        write_file(opened.as_ref(), holder.decrypt(file).as_bytes());
        opened
    };
    holders.iter().zip(files).map(decrypt).collect()
}

/// The holder of a key share, with a key pair for `age`.
struct ShareHolder {
    key: PathBuf,
    recipient: String,
}

impl ShareHolder {
    fn new(key: PathBuf) -> Self {
        let created = Command::new("age-keygen").arg("-o").arg(&key).output().unwrap();
        let stderr = String::from_utf8(created.stderr).unwrap();
        let recipient = stderr.trim().strip_prefix("Public key: ").unwrap().to_owned();
        Self { key, recipient }
    }

    fn args(&self) -> [&str; 2] {
        ["--share-recipient", &self.recipient]
    }

    fn decrypt(&self, file: &str) -> String {
        assert!(!std::fs::read_to_string(file).is_ok_and(|text| text.contains("holdfast-share")));
        let opened = Command::new("age").arg("-d").arg("-i").arg(&self.key).arg(file).output();
        String::from_utf8(opened.unwrap().stdout).unwrap()
    }
}
