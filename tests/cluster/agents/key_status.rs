//! Tests that the servers know whether a key unlocks its disk, with a real agent and cryptsetup.

use std::path::Path;
use std::process::Stdio;

use holdfast_proto::v1;
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::exit;
use crate::support::harness::{CommandOutput, Harness};
use crate::support::machine::{Machine, PASSPHRASE, machine};

/// Runs cryptsetup on `disk` with a secret, and returns its output if it succeeds.
async fn cryptsetup(args: &str, disk: &Path, secret: &str) -> Option<String> {
    let mut command = Command::new("cryptsetup");
    command.args(args.split(' ')).args(["--key-file", "-"]).arg(disk);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(secret.as_bytes()).await.unwrap();
    let output = child.wait_with_output().await.unwrap();
    output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
}

async fn help_desk(harness: &Harness, args: &str) -> CommandOutput {
    harness.run(&harness.help_desk, &args.split(' ').collect::<Vec<_>>()).await
}

/// Returns the newest key of the machine's disk.
pub(crate) async fn newest_key(machine: &Machine) -> Value {
    let history = format!("key history --device {} -o json", machine.device());
    help_desk(&machine.fleet.harness, &history).await.assert_code(exit::OK).json()["keys"][0]
        .clone()
}

/// Discloses a key, and returns whether it unlocks the disk and what was printed to stderr.
pub(crate) async fn disclose(machine: &Machine, id: &str) -> (bool, String) {
    let args = format!("key disclose {id} --reason LOST_PASSPHRASE --user eve@corp");
    let output = help_desk(&machine.fleet.harness, &args).await.assert_code(exit::OK);
    let key = output.stdout().lines().next().unwrap().to_owned();
    (cryptsetup("open --test-passphrase", &machine.disk, &key).await.is_some(), output.stderr())
}

#[tokio::test(flavor = "multi_thread")]
async fn help_desk_is_told_when_a_key_does_not_unlock_the_disk() {
    let machine = machine("").await;
    let harness = &machine.fleet.harness;
    let disk = machine.disk.to_str().unwrap();
    machine.enrol().await;
    machine.run(&["protect", "--wait", disk], PASSPHRASE).await.assert_code(exit::OK);
    let key = newest_key(&machine).await;
    assert_eq!(key["status"], "verified", "{key}");
    let id = key["protector_id"].as_str().unwrap();

    // A re-encryption with one key slot removes all others.
    let opened = cryptsetup("open --test-passphrase -v", &machine.disk, PASSPHRASE).await.unwrap();
    let slot = opened.split("Key slot ").nth(1).unwrap().split(' ').next().unwrap();
    let quickly = "--pbkdf pbkdf2 --pbkdf-force-iterations 1000 --force-offline-reencrypt";
    let reencrypt = format!("reencrypt -q {quickly} --key-slot {slot}");
    cryptsetup(&reencrypt, &machine.disk, PASSPHRASE).await.unwrap();
    machine.run(&["report"], "").await;
    let shown = ["device", "show", &machine.device().to_string()];
    let shown = async || harness.run(&harness.reader, &shown).await.assert_code(exit::OK).stdout();
    let device = shown().await;
    let reason = "the escrowed recovery key is no longer on its volume";
    assert!(device.contains("has no recovery key") && device.contains(reason), "{device}");
    for report in ["key-health", "encrypted-without-key"] {
        let lines =
            harness.run(&harness.reader, &["report", report]).await.assert_code(exit::OK).stdout();
        assert!(lines.contains(&machine.device().to_string()), "{report}: {lines}");
    }
    let found =
        help_desk(harness, &format!("key find {}", &id[..8])).await.assert_code(exit::OK).stdout();
    assert!(found.contains("not-on-volume"), "{found}");
    let (unlocks, warning) = disclose(&machine, id).await;
    assert!(!unlocks && warning.contains("will probably not unlock the disk"), "{warning}");

    machine.run(&["protect", "--wait", disk], PASSPHRASE).await.assert_code(exit::OK);
    let key = newest_key(&machine).await;
    assert_eq!(key["status"], "verified", "{key}");
    assert!(!shown().await.contains(reason));
    let new_id = key["protector_id"].as_str().unwrap();
    assert_eq!(disclose(&machine, new_id).await, (true, String::new()));

    // A device reports a key that the servers do not have, as it does after a restore.
    let volume = v1::VolumeCompliance {
        volume_id: new_id.to_owned(),
        volume_kind: v1::VolumeKind::OperatingSystem.into(),
        encryption_state: v1::EncryptionState::Encrypted.into(),
        recovery_key_ids: vec!["1854c11f-6b44-08b0-91db-121a2fbf9ac0".to_owned()],
        ..Default::default()
    };
    let report = v1::ReportComplianceRequest {
        device_id: harness.device.to_string(),
        host_name: "pc-7".to_owned(),
        volumes: vec![volume],
        ..Default::default()
    };
    harness.client(&harness.agent).report_compliance(report).await.unwrap();
    for id in ["1854c11f", "1854c11f-6b44-08b0-91db-121a2fbf9ac0"] {
        let error = help_desk(harness, &format!("key find {id}")).await.stderr();
        assert!(error.contains("pc-7") && error.contains("but the key is missing"), "{error}");
    }
}
