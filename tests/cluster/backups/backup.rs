//! Tests of backups and of clusters restored from them. See docs/operate/backup.md.

use std::path::Path;
use std::process::Stdio;

use holdfast_cli::pki::IssuedPaths;
use holdfast_client::ClientError;
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{ProtectorId, RecoveryKey};
use holdfast_devtools::local_cluster::{choose_one, wait_for};
use secrecy::ExposeSecret as _;
use tokio::process::Command;

use crate::storage::data_dir::copy_dir;
use crate::support::harness::{
    CommandOutput, Harness, WAIT_TIMEOUT, binary, disclosure, new_escrow, new_key, temporary_dir,
    write_file,
};
use crate::support::require::python_with;

pub(crate) fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

pub(crate) async fn escrow(harness: &Harness) -> (ProtectorId, RecoveryKey) {
    let (new, key) = (new_escrow(harness.device), new_key());
    harness.client(&harness.agent).escrow(&new, &key, None).await.unwrap();
    (new.protector, key)
}

/// Runs a `holdfast backup` subcommand with the cluster's root key and JSON output.
pub(crate) async fn with_root_key(harness: &Harness, args: &[&str]) -> CommandOutput {
    let root_key = harness.cluster.dir().join("root.key");
    let args = [&["backup"], args, &["--key-file", text(&root_key), "-o", "json"]].concat();
    harness.run(&harness.administrator, &args).await
}

/// Waits until every server has stored its backup key, with which it writes backups while sealed.
pub(crate) async fn wait_for_backup_keys(harness: &Harness) {
    for node in 1..=3 {
        let file = harness.cluster.node(node).unwrap().data_dir().join("BACKUP_KEY");
        let read = || async { file.metadata().map_err(|error| error.to_string()) };
        let stored = wait_for("the backup key", WAIT_TIMEOUT, read).await.unwrap();
        assert_eq!(holdfast_core::fs::exposed_mode(&stored), None);
    }
}

/// Restores a backup on a node that has not been started yet.
pub(crate) async fn restore(
    harness: &Harness,
    node: u64,
    who: &IssuedPaths,
    args: &[&str],
) -> CommandOutput {
    let config = harness.cluster.node(node).unwrap().config_path().to_owned();
    harness
        .run(
            who,
            &[&["backup", "restore", "--keep-node-id", "--config", text(&config)], args].concat(),
        )
        .await
}

/// Starts the only server of a restored cluster, confirms the restore and unseals the server.
/// Returns the newest epoch.
pub(crate) async fn start_restored_node(harness: &mut Harness, node: u64, key: ProtectorId) -> u64 {
    harness.cluster.start_node(node).await.unwrap();
    let help_desk = harness.client_of_node(node, &harness.help_desk);
    let refused = help_desk.disclose(&disclosure(key)).await.unwrap_err();
    assert!(refused.to_string().contains("sealed"), "{refused}");
    let address = harness.cluster.node(node).unwrap().ports().client_address();
    let unseal = ["root-key", "unseal", "--auto", "--addr", &address];
    let early = harness.run(&harness.administrator, &unseal).await;
    assert!(early.stderr().contains("repeat the denials"), "{}", early.stderr());
    let confirm = ["cluster", "confirm-restore", "--addr", &address];
    harness.run(&harness.administrator, &confirm).await.assert_code(0);
    harness.run(&harness.administrator, &unseal).await.assert_code(0);
    let status = ["root-key", "status", "-o", "json", "--addr", &address];
    harness.run(&harness.administrator, &status).await.json()["epoch"].as_u64().unwrap()
}

/// Confirms the restore on the only server of a restored cluster, and unseals it.
pub(crate) async fn confirm_and_unseal(harness: &Harness, node: u64) {
    let address = harness.cluster.node(node).unwrap().ports().client_address();
    for command in [["cluster", "confirm-restore"].as_slice(), &["root-key", "unseal", "--auto"]] {
        let args = [command, &["--addr", &address]].concat();
        harness.run(&harness.administrator, &args).await.assert_code(0);
    }
}

pub(crate) async fn try_disclose_key(
    harness: &Harness,
    node: u64,
    (id, key): &(ProtectorId, RecoveryKey),
) -> Result<(), ClientError> {
    let help_desk = harness.client_of_node(node, &harness.help_desk);
    let disclosed = help_desk.disclose(&disclosure(*id)).await?;
    assert!(disclosed.recovery_key.expose_secret() == key.expose_secret());
    Ok(())
}

/// Size of the WAL segment header, which precedes the first entry, in bytes.
const SEGMENT_HEADER: usize = 512;

/// Corrupts one byte of the WAL, several entries before its end.
fn corrupt_wal_before_end(wal: &Path) {
    let segments = names(wal).into_iter().map(|name| wal.join(name));
    let mut used = segments.filter_map(|path| {
        let bytes = std::fs::read(&path).unwrap();
        let end = bytes.iter().rposition(|byte| *byte != 0)?;
        (end > SEGMENT_HEADER).then_some((path, bytes, end))
    });
    let (path, mut bytes, end) = used.next_back().expect("a segment with entries");
    bytes[SEGMENT_HEADER + (end - SEGMENT_HEADER) * 2 / 3] ^= 1;
    write_file(&path, &bytes);
}

/// Asserts that a backup created from a corrupt WAL, with which no server starts, contains the
/// entries before the corruption.
async fn assert_recovers_entries_before_corruption(
    harness: &Harness,
    disk: &Path,
    evidence: &[&str],
) {
    let dir = temporary_dir();
    let (damaged, less) = (dir.path().join("disk"), dir.path().join("less.backup"));
    copy_dir(disk, &damaged);
    corrupt_wal_before_end(&damaged.join("wal"));
    let recover = ["from-data-dir", text(&damaged), "--to", text(&less)];
    let recovered = with_root_key(harness, &recover).await.assert_code(0);
    assert!(recovered.stderr().contains("the log is damaged"), "{}", recovered.stderr());
    let verify = [&["verify", text(&less)], evidence].concat();
    let verified = with_root_key(harness, &verify).await.assert_code(0).json();
    assert!(verified["missing"]["audit_records"].as_u64().unwrap() > 0, "{verified}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_cluster_is_restored_from_a_backup_or_from_one_disk() {
    let mut harness = Harness::start().await;
    let dir = temporary_dir();
    let (backup, one_disk) = (dir.path().join("a.backup"), dir.path().join("b.backup"));
    let first = escrow(&harness).await;
    let create = ["backup", "create", "--to", text(&backup)];
    harness.run(&harness.help_desk, &create).await.assert_code(5);
    // A backup of a sealed cluster can be restored too.
    let admin = harness.client(&harness.administrator);
    wait_for_backup_keys(&harness).await;
    admin.seal_cluster("incident 7").await.unwrap();
    harness.run(&harness.administrator, &create).await.assert_code(0);
    admin.unseal_cluster().await.unwrap();
    let second = (new_escrow(harness.device), new_key());
    let receipt = harness.client(&harness.agent).escrow(&second.0, &second.1, None).await.unwrap();
    let second = (second.0.protector, second.1);
    let (receipts, checkpoints) = (dir.path().join("receipt"), dir.path().join("checkpoints"));
    write_file(&receipts, receipt.to_file().unwrap().as_bytes());
    let checkpoint = ["audit", "checkpoint", "--out", text(&checkpoints)];
    harness.run(&harness.auditor, &checkpoint).await.assert_code(0);
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    for node in 1..=3 {
        harness.cluster.kill_node(node).await.unwrap();
    }
    // Checkpoints and receipts kept outside the cluster show what a backup lacks.
    let evidence = ["--checkpoints", text(&checkpoints), "--receipt", text(&receipts)];
    let lacks = async |backup: &Path| {
        let verify = [&["verify", text(backup)][..], &evidence].concat();
        let missing = with_root_key(&harness, &verify).await.assert_code(0).json();
        let records = missing["missing"]["audit_records"].as_u64().unwrap();
        (records > 0, missing["missing"]["keys"].as_array().unwrap().len())
    };
    assert_eq!(lacks(&backup).await, (true, 1));
    let verified = with_root_key(&harness, &["verify", text(&backup)]).await.assert_code(0).json();
    assert_eq!(verified["keys_opened"], 1);

    // The disk of a surviving server contains all of the data.
    let disk = harness.cluster.node(2).unwrap().data_dir();
    let recover = ["from-data-dir", text(&disk), "--to", text(&one_disk)];
    with_root_key(&harness, &recover).await.assert_code(0);
    assert_eq!(lacks(&one_disk).await, (false, 0));
    assert_recovers_entries_before_corruption(&harness, &disk, &evidence).await;
    let administrator = harness.administrator.clone();
    for node in [4, 5] {
        harness.cluster.add_node(node).unwrap();
    }
    let args = [text(&one_disk)];
    restore(&harness, 4, &harness.help_desk.clone(), &args).await.assert_code(1);
    let printed = restore(&harness, 4, &administrator, &args).await.assert_code(0).stdout();
    assert!(printed.contains("may have acknowledged more"), "{printed}");
    let epoch = start_restored_node(&mut harness, 4, first.0).await;
    try_disclose_key(&harness, 4, &first).await.unwrap();
    try_disclose_key(&harness, 4, &second).await.unwrap();

    // The older backup produces a separate cluster, without the second key. The id of a former
    // server is rejected, and so is a corrupt file.
    assert_rejects_used_node_id(&harness, &backup).await;
    assert_each_restore_draws_a_node_id(&harness, &backup).await;
    assert_rejects_corrupt_backup(&mut harness, &backup).await;
    // A restore derives its epoch from the time in seconds. Real restores are never less than a
    // second apart.
    wait_for("the next second", WAIT_TIMEOUT, || async {
        let seconds = SystemClock.now().as_millis() / 1000;
        if seconds > epoch { Ok(()) } else { Err(format!("it is still {seconds}")) }
    })
    .await
    .unwrap();
    restore(&harness, 5, &administrator, &[text(&backup)]).await.assert_code(0);
    let later = start_restored_node(&mut harness, 5, first.0).await;
    assert!(later > epoch, "agents that have seen {epoch} refuse {later}");
    try_disclose_key(&harness, 5, &first).await.unwrap();
    try_disclose_key(&harness, 5, &second).await.unwrap_err();
    assert_status_counts_newer_keys(&harness).await;
}

/// Asserts that a former server's data and id are refused, and that each refusal suggests another
/// id.
async fn assert_rejects_used_node_id(harness: &Harness, backup: &Path) {
    let refusal = async || {
        restore(harness, 1, &harness.administrator, &[text(backup)]).await.assert_code(1).stderr()
    };
    let used = refusal().await;
    assert!(used.contains("a restore never overwrites it"), "{used}");
    std::fs::remove_dir_all(harness.cluster.node(1).unwrap().data_dir()).unwrap();
    let ids = [refusal().await, refusal().await]
        .map(|used| used.split_once("node_id = ").expect(&used).1.trim().parse::<u64>().unwrap());
    assert!(ids[0] != ids[1] && ids.iter().all(|id| *id > 1000), "{ids:?}");
}

/// Asserts that two restores with one configuration get different node ids, and that a failed
/// restore can be repeated.
async fn assert_each_restore_draws_a_node_id(harness: &Harness, backup: &Path) {
    let (dir, mut ids) = (temporary_dir(), Vec::new());
    let config = harness.cluster.node(5).unwrap().config_path();
    for name in ["first", "second"] {
        let data = dir.path().join(name);
        let args = ["backup", "restore", text(backup), "--config", text(&config), "-ojson"];
        let args = [&args[..], &["--data-dir", text(&data)]].concat();
        harness.run(&harness.help_desk, &args).await.assert_code(1);
        let restored = harness.run(&harness.administrator, &args).await.assert_code(0).json();
        assert_eq!(restored["needs_certificate"], true);
        ids.push(restored["node_id"].as_u64().unwrap());
    }
    assert!(ids[0] != ids[1] && ids.iter().all(|id| *id > 1000), "{ids:?}");
}

/// Asserts that a corrupt backup is rejected, and that no server starts from the partly restored
/// data directory.
async fn assert_rejects_corrupt_backup(harness: &mut Harness, backup: &Path) {
    let administrator = harness.administrator.clone();
    let mut bytes = std::fs::read(backup).unwrap();
    let in_content = bytes.len() - 100;
    bytes[in_content] ^= 1;
    let damaged = backup.with_extension("damaged");
    write_file(&damaged, &bytes);
    restore(harness, 5, &administrator, &[text(&damaged)]).await.assert_code(1);
    harness.cluster.spawn_node(5).unwrap();
    let (_, why) = harness.wait_for_exit(5).await;
    assert!(why.contains("half-restored"), "{why}");
}

async fn assert_status_counts_newer_keys(harness: &Harness) {
    let agent = harness.client_of_node(5, &harness.agent);
    let next = new_escrow(harness.device);
    agent.escrow(&next, &new_key(), None).await.unwrap();
    let address = harness.cluster.node(5).unwrap().ports().client_address();
    let status = ["cluster", "status", "--addr", &address];
    let status = harness.run(&harness.administrator, &status).await.assert_code(0);
    assert!(
        status
            .stdout()
            .contains("1 of 1 devices have checked in since, and 1 have sent a newer key"),
        "{}",
        status.stdout()
    );
}

pub(crate) fn names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    let mut names: Vec<_> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn one_server_takes_the_scheduled_backup_and_prunes_only_this_cluster() {
    let dir = temporary_dir();
    let backup = format!(
        "[backup]\nto = {:?}\nat = [\"00:00\"]\nkeep_days = 1\nkeep_weeks = 0\nkeep_months = 0",
        dir.path()
    );
    let harness = Harness::start().await;
    let create = ["backup", "create", "--to", text(dir.path())];
    harness.run(&harness.administrator, &create).await.assert_code(0);
    let own = names(dir.path()).remove(0);
    // This id sorts before every randomly generated cluster id.
    let cluster = harness.cluster.pki().cluster().to_string();
    let other = own.replace(&cluster, "00000000-0000-0000-0000-000000000001");
    for old in [other.as_str(), "notes.txt"] {
        write_file(&dir.path().join(old), b"old");
    }
    // An attacker who can add files must not be able to push the real backups out of retention.
    let year = own.find(&cluster).unwrap() + cluster.len() + 1;
    let planted = dir.path().join(format!("{}2999{}", &own[..year], &own[year + 4..]));
    std::fs::copy(dir.path().join(&own), &planted).unwrap();
    harness.set_settings(&backup).await;
    for node in 1..=3 {
        wait_for("every server knows of a backup", WAIT_TIMEOUT, || async {
            let taken = harness.metric(node, "holdfast_backup_newest_seconds").await;
            if taken > 0.0 { Ok(()) } else { Err("none".to_owned()) }
        })
        .await
        .unwrap();
        assert_eq!(harness.metric(node, "holdfast_backup_overdue_seconds").await, 0.0);
    }
    wait_for("the old one is gone", WAIT_TIMEOUT, || async {
        if dir.path().join(&own).exists() { Err(own.clone()) } else { Ok(()) }
    })
    .await
    .unwrap();
    assert!((1..=3).any(|node| harness.log(node).contains("backup.not_authentic")));
    let renamed = with_root_key(&harness, &["verify", text(&planted)]).await.assert_code(1);
    assert!(renamed.stderr().contains("another backup than its name"), "{}", renamed.stderr());
    std::fs::remove_file(planted).unwrap();
    assert_eq!(names(dir.path()).len(), 3, "{:?}", names(dir.path()));
    assert!(dir.path().join(&other).exists());

    let list = ["backup", "list", text(dir.path()), "-o", "json"];
    let listed = harness.run(&harness.auditor, &list).await.assert_code(0).json();
    let newest = &listed["backups"][1];
    assert_eq!(newest["verified"], false);
    let file = dir.path().join(newest["name"].as_str().unwrap());
    with_root_key(&harness, &["verify", text(&file)]).await.assert_code(0);
    let listed = harness.run(&harness.auditor, &list).await.assert_code(0).json();
    assert_eq!(listed["backups"][1]["verified"], true);
}

pub(crate) const CREDENTIALS: [(&str, &str); 3] = [
    ("AWS_ACCESS_KEY_ID", "holdfast"),
    ("AWS_SECRET_ACCESS_KEY", "not-a-secret"),
    ("AWS_REGION", "us-east-1"),
];

/// An S3-compatible server that uses TLS. It is killed on drop.
pub(crate) struct S3Server {
    _server: tokio::process::Child,
    pub(crate) endpoint: String,
}

impl S3Server {
    pub(crate) async fn start(harness: &Harness) -> Option<Self> {
        let python = python_with("moto")?;
        let server = harness.node_identity(1);
        let (port, _claim) = choose_one().unwrap();
        let started = Command::new(&python)
            .args(["-m", "moto.server", "-H", "127.0.0.1", "-p", &port.to_string()])
            .args(["-c", text(&server.certificate), "-k", text(&server.private_key)])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        wait_for("the store answers", WAIT_TIMEOUT, || async {
            let tried = tokio::net::TcpStream::connect(("127.0.0.1", port)).await;
            tried.map(drop).map_err(|error| error.to_string())
        })
        .await
        .unwrap();
        let endpoint = format!("https://localhost:{port}");
        let make = "import boto3, sys; boto3.client('s3', endpoint_url=sys.argv[1], verify=sys.argv[2]).create_bucket(Bucket='keys')";
        let mut command = Command::new(&python);
        command.args(["-c", make, &endpoint, text(&harness.cluster.client_ca())]);
        let created = command.envs(CREDENTIALS).output().await.unwrap();
        assert!(created.status.success(), "{}", String::from_utf8_lossy(&created.stderr));
        Some(Self { _server: started, endpoint })
    }

    async fn run(&self, harness: &Harness, args: &[&str]) -> CommandOutput {
        let mut command = Command::new(binary());
        command
            .envs(CREDENTIALS)
            .env("AWS_ENDPOINT_URL", &self.endpoint)
            .env("AWS_CA_BUNDLE", harness.cluster.client_ca());
        harness.run_as(&mut command, &harness.administrator, args, "").await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_is_written_to_and_read_from_a_bucket() {
    let harness = Harness::start().await;
    let Some(bucket) = S3Server::start(&harness).await else { return };
    escrow(&harness).await;
    let none = bucket.run(&harness, &["backup", "create", "--to", "s3://nowhere/x"]).await;
    let why = none.assert_code(1).stderr();
    assert!(why.contains("create it first"), "{why}");
    let create = ["backup", "create", "--to", "s3://keys/holdfast", "-o", "json"];
    let mut typo = Command::new(binary());
    typo.envs(CREDENTIALS).env("AWS_ENDPOINT_URL", "ftp://localhost:9000");
    let typo = harness.run_as(&mut typo, &harness.administrator, &create, "").await.assert_code(1);
    assert!(typo.stderr().contains("AWS_ENDPOINT_URL must be a URL"), "{}", typo.stderr());
    let created = bucket.run(&harness, &create).await.assert_code(0).json();
    let file = created["file"].as_str().unwrap().to_owned();
    assert!(file.starts_with("s3://keys/holdfast/holdfast-"), "{file}");
    let root_key = harness.cluster.dir().join("root.key");
    let verify = ["backup", "verify", &file, "--key-file", text(&root_key), "-o", "json"];
    assert_eq!(bucket.run(&harness, &verify).await.assert_code(0).json()["keys_opened"], 1);
    let rehearse = ["backup", "rehearse", "s3://keys/holdfast/", "--key-file", text(&root_key)];
    bucket.run(&harness, &rehearse).await.assert_code(0);
    let list = ["backup", "list", "s3://keys/holdfast", "-o", "json"];
    let listed = bucket.run(&harness, &list).await.assert_code(0).json();
    assert_eq!(listed["backups"][0]["verified"], true, "{listed}");
}
