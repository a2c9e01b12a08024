//! Tests of scheduled backups, in a directory and in a bucket. See docs/operate/backup.md.

use holdfast_devtools::local_cluster::wait_for;
use tokio::process::Command;

use super::stores::{KEEP_ONE, long_due, wait_for_backup};
use crate::disclosure::refusals::{sealed, send};
use crate::exit;
use crate::support::backups::{escrow, names, text, with_root_key};
use crate::support::harness::{
    Harness, WAIT_TIMEOUT, binary, new_escrow, temporary_dir, write_file,
};
use crate::support::stores::{CREDENTIALS, S3Server};

#[tokio::test(flavor = "multi_thread")]
async fn one_server_takes_the_scheduled_backup_and_prunes_only_this_cluster() {
    let dir = temporary_dir();
    let backup = format!(
        "[backup]\nto = {:?}\nat = [\"00:00\"]\nkeep_days = 1\nkeep_weeks = 0\nkeep_months = 0",
        dir.path()
    );
    let harness = Harness::start().await;
    let create = ["backup", "create", "--to", text(dir.path())];
    harness.run(&harness.administrator, &create).await.assert_code(exit::OK);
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
    wait_for("the planted file is reported", WAIT_TIMEOUT, || async {
        let is_logged = (1..=3).any(|node| harness.log(node).contains("backup.not_authentic"));
        if is_logged { Ok(()) } else { Err("no warning".to_owned()) }
    })
    .await
    .unwrap();
    let renamed =
        with_root_key(&harness, &["verify", text(&planted)]).await.assert_code(exit::FAILED);
    assert!(renamed.stderr().contains("another backup than its name"), "{}", renamed.stderr());
    std::fs::remove_file(planted).unwrap();
    assert_eq!(names(dir.path()).len(), 3, "{:?}", names(dir.path()));
    assert!(dir.path().join(&other).exists());

    let list = ["backup", "list", text(dir.path()), "-o", "json"];
    let listed = harness.run(&harness.auditor, &list).await.assert_code(exit::OK).json();
    let newest = &listed["backups"][1];
    assert_eq!(newest["verified"], false);
    let file = dir.path().join(newest["name"].as_str().unwrap());
    with_root_key(&harness, &["verify", text(&file)]).await.assert_code(exit::OK);
    let listed = harness.run(&harness.auditor, &list).await.assert_code(exit::OK).json();
    assert_eq!(listed["backups"][1]["verified"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_that_was_never_read_back_does_not_replace_one_that_was() {
    let harness = Harness::start().await;
    let dir = temporary_dir();
    let to = text(dir.path());
    let at = long_due();
    harness.set_settings(&format!("[backup]\nto = {to:?}\nat = ['{at}']\n{KEEP_ONE}")).await;
    let scheduled = wait_for_backup(&harness, "").await;
    let create = async || {
        let args = ["backup", "create", "--to", to, "-o", "json"];
        let created = harness.run(&harness.administrator, &args).await.assert_code(exit::OK).json();
        dir.path().join(created["file"].as_str().unwrap())
    };
    let expired = create().await;
    let damaged = create().await;
    let damaged = std::fs::File::options().write(true).open(damaged).unwrap();
    damaged.set_len(damaged.metadata().unwrap().len() - 100).unwrap();
    // A change of the settings applies the retention again.
    harness.set_settings("backup.accept_loss_before = '2020-01-01'").await;
    let is_removed = || async { if expired.exists() { Err(String::new()) } else { Ok(()) } };
    wait_for("retention has been applied", WAIT_TIMEOUT, is_removed).await.unwrap();
    assert!(names(dir.path()).contains(&scheduled));
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_an_agent_escrowed_undecryptable_are_a_warning_and_planted_files_are_skipped() {
    let harness = Harness::start().await;
    let dir = temporary_dir();
    escrow(&harness).await;
    let agent = harness.client(&harness.agent);
    for _ in 0..3 {
        let mut message = sealed(&agent, &new_escrow(harness.device)).await.message().clone();
        message.sealed_key.as_mut().unwrap().ciphertext = vec![7; 64].into();
        send(&agent, &message).await.unwrap();
    }
    let create = ["backup", "create", "--to", text(dir.path())];
    harness.run(&harness.administrator, &create).await.assert_code(exit::OK);
    let own = names(dir.path()).remove(0);
    let cluster = harness.cluster.pki().cluster().to_string();
    let (start, node) = own.split_at(own.find(&cluster).unwrap() + cluster.len() + 18);
    // The first name is from next year. The second is newer only by its audit sequence number.
    let next_year = format!("holdfast-{cluster}-29990101T000000Z-{node}");
    for planted in [next_year, format!("{start}{}", node.replacen('-', "-9", 1))] {
        write_file(&dir.path().join(planted), b"planted");
    }
    let file = dir.path().join(&own);
    for args in [["verify", text(&file)], ["rehearse", text(dir.path())]] {
        let output = with_root_key(&harness, &args).await.assert_code(exit::OK);
        let result = output.json();
        let skipped = output.stderr().matches("skipping").count();
        let device = &result["devices_with_invalid_keys"][0];
        assert!(device["host_name"] == "laptop-0042" && device["keys"] == 3, "{result}");
        assert_eq!(result["keys_opened"], 1);
        assert_eq!(skipped, if args[0] == "verify" { 0 } else { 2 });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_is_written_to_and_read_from_a_bucket() {
    let harness = Harness::start().await;
    let bucket = S3Server::start(&harness).await;
    escrow(&harness).await;
    let none = bucket.run(&harness, &["backup", "create", "--to", "s3://nowhere/x"]).await;
    let why = none.assert_code(exit::FAILED).stderr();
    assert!(why.contains("create it first"), "{why}");
    let create = ["backup", "create", "--to", "s3://keys/holdfast", "-o", "json"];
    let mut typo = Command::new(binary());
    typo.envs(CREDENTIALS).env("AWS_ENDPOINT_URL", "ftp://localhost:9000");
    let typo = harness
        .run_as(&mut typo, &harness.administrator, &create, "")
        .await
        .assert_code(exit::FAILED);
    assert!(typo.stderr().contains("AWS_ENDPOINT_URL must be a URL"), "{}", typo.stderr());
    let created = bucket.run(&harness, &create).await.assert_code(exit::OK).json();
    let file = created["file"].as_str().unwrap().to_owned();
    assert!(file.starts_with("s3://keys/holdfast/holdfast-"), "{file}");
    let root_key = harness.cluster.dir().join("root.key");
    let verify = ["backup", "verify", &file, "--key-file", text(&root_key), "-o", "json"];
    assert_eq!(bucket.run(&harness, &verify).await.assert_code(exit::OK).json()["keys_opened"], 1);
    let rehearse = ["backup", "rehearse", "s3://keys/holdfast/", "--key-file", text(&root_key)];
    bucket.run(&harness, &rehearse).await.assert_code(exit::OK);
    for _ in 0..2 {
        escrow(&harness).await;
    }
    let outgrown = bucket.run(&harness, &rehearse).await.assert_code(exit::USAGE).stderr();
    assert!(outgrown.contains("the cluster has 3"), "{outgrown}");
    let list = ["backup", "list", "s3://keys/holdfast", "-o", "json"];
    let listed = bucket.run(&harness, &list).await.assert_code(exit::OK).json();
    assert_eq!(listed["backups"][0]["verified"], true, "{listed}");
}
