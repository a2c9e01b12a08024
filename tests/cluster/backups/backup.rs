//! Tests of scheduled backups, in a directory and in a bucket. See docs/operate/backup.md.

use std::process::Stdio;

use holdfast_devtools::local_cluster::{choose_one, wait_for};
use tokio::process::Command;

use crate::support::backups::{escrow, names, text, with_root_key};
use crate::support::harness::{
    CommandOutput, Harness, WAIT_TIMEOUT, binary, temporary_dir, write_file,
};
use crate::support::require::python_with;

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
    pub(crate) async fn start(harness: &Harness) -> Self {
        let python = python_with("moto");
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
        Self { _server: started, endpoint }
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
    let bucket = S3Server::start(&harness).await;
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
