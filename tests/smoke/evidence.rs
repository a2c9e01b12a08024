//! Command-line tests of receipts, audit exports and checkpoints, and of their verification when no
//! server is running.

use std::path::Path;

use uuid::Uuid;

use crate::exit;
use crate::support::harness::{CommandOutput, Harness, write_file};

const KEY: &str = "471207-278498-422125-177177-561902-537405-468006-693451";

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap()
}

/// Runs a command that has the CA certificate file but cannot reach any server.
async fn offline(harness: &Harness, args: &[&str]) -> CommandOutput {
    let ca = harness.cluster.client_ca().display().to_string();
    let args: Vec<&str> =
        args.iter().copied().chain(["--ca", &ca, "--addr", "127.0.0.1:1"]).collect();
    harness.run(&harness.auditor, &args).await
}

#[tokio::test(flavor = "multi_thread")]
async fn receipts_exports_and_checkpoints_are_verified_offline() {
    let mut harness = Harness::start().await;
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let receipt = path("receipt.json");
    let export = path("audit.jsonl");
    let early = path("early.json");
    let late = path("late.json");
    let device = harness.device.to_string();
    let volume = Uuid::new_v4().to_string();
    let protector = Uuid::new_v4().to_string();
    let escrow = ["key", "escrow", "--device", &device, "--volume", &volume];
    let escrow = escrow.into_iter().chain(["--protector", &protector, "--receipt-out", &receipt]);
    let escrow: Vec<&str> = escrow.chain(["-o", "json"]).collect();
    let printed =
        harness.run_with_input(&harness.agent, &escrow, KEY).await.assert_code(exit::OK).json();
    // Nothing is escrowed if the receipt file cannot be created.
    harness.run_with_input(&harness.agent, &escrow, KEY).await.assert_code(exit::CONFLICT);

    let auditor = harness.auditor.clone();
    let checkpoint = ["audit", "checkpoint", "--out", &early];
    harness.run(&auditor, &checkpoint).await.assert_code(exit::OK);
    harness.run(&auditor, &checkpoint).await.assert_code(exit::CONFLICT);
    // All of these commands work with one server down.
    harness.cluster.kill_node(1).await.unwrap();
    harness.run(&auditor, &["audit", "export", "--out", &export]).await.assert_code(exit::OK);
    harness.run(&auditor, &["audit", "checkpoint", "--out", &late]).await.assert_code(exit::OK);
    let helen = harness.help_desk.clone();
    harness
        .run(&helen, &["audit", "checkpoint", "--out", &path("none")])
        .await
        .assert_code(exit::DENIED);
    harness
        .run(&helen, &["audit", "export", "--out", &path("none")])
        .await
        .assert_code(exit::DENIED);
    assert!(!Path::new(&path("none")).exists());
    for node in [2, 3] {
        harness.cluster.kill_node(node).await.unwrap();
    }

    let digest = printed["sealed_digest"].as_str().unwrap().to_owned();
    let verify = ["key", "verify-receipt", &receipt, "--device", &device, "--volume", &volume];
    let verify = verify.into_iter().chain(["--protector", &protector, "--sealed-digest", &digest]);
    let verify: Vec<&str> = verify.chain(["-o", "json"]).collect();
    let verified = offline(&harness, &verify).await.assert_code(exit::OK).json();
    assert_eq!(verified["audit_sequence"], printed["audit_sequence"]);
    let other = Uuid::new_v4().to_string();
    let refused = offline(&harness, &["key", "verify-receipt", &receipt, "--volume", &other]).await;
    assert!(refused.assert_code(exit::FAILED).stderr().contains("its volume is"));

    let all = ["audit", "verify", &export, "--checkpoint", &early, "--receipt", &receipt];
    let held =
        offline(&harness, &[&all[..], &["-o", "json"]].concat()).await.assert_code(exit::OK).json();
    assert_eq!(held["anchors"].as_u64(), Some(2));
    assert!(held["records"].as_u64().unwrap() >= held["known_to"].as_u64().unwrap());
    // The export is itself audited, so the later checkpoint covers a record that the export lacks.
    let short = offline(&harness, &["audit", "verify", &export, "--checkpoint", &late]).await;
    let short = short.assert_code(exit::PARTIAL).stderr();
    assert!(short.contains("Take a checkpoint first and then export"), "{short}");
    let edited = path("edited.jsonl");
    write_file(Path::new(&edited), read(&export).replacen("bootstrap", "find", 1).as_bytes());
    let edited = offline(&harness, &["audit", "verify", &edited]).await.assert_code(exit::FAILED);
    assert!(edited.stderr().contains("line 2: ") && edited.stderr().contains("audit record 1 "));

    // None of the evidence verifies against the CA of another cluster.
    let foreign = path("pki");
    harness
        .run(&auditor, &["cert", "init-pki", "--no-ca-passphrase", "--dir", &foreign])
        .await
        .assert_code(exit::OK);
    let ca = path("pki/node-ca.pem");
    for args in [&["key", "verify-receipt", &receipt][..], &all[..5]] {
        let refused =
            harness.run(&auditor, &[args, &["--ca", &ca]].concat()).await.assert_code(exit::FAILED);
        assert!(refused.stderr().contains("was not issued by the node CA"), "{}", refused.stderr());
    }
}
