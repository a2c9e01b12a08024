//! Tests of searches by serial number, volume id and former host name, and of a cloned machine.

use serde_json::json;
use uuid::Uuid;

use crate::certificates::enrolment::Fleet;
use crate::exit;
use crate::support::harness::{Harness, new_escrow, new_key, temporary_dir, write_file};
use crate::support::machine::{Machine, machine_of, stop};
use crate::support::require;

#[tokio::test(flavor = "multi_thread")]
async fn device_is_found_by_serial_number_volume_id_and_former_name() {
    let harness = Harness::start().await;
    let escrow = new_escrow(harness.device);
    harness.client(&harness.agent).escrow(&escrow, &new_key(), None).await.unwrap();
    let dir = temporary_dir();
    let file = dir.path().join("report.json");
    let report = async |host_name: &str, serial_number: &str| {
        let report = json!({
            "device_id": harness.device, "host_name": host_name, "serial_number": serial_number
        });
        write_file(&file, report.to_string().as_bytes());
        harness.run(&harness.agent, &["device", "report", "--file", file.to_str().unwrap()]).await
    };
    report("old-name", "Default string").await.assert_code(exit::OK);
    report("new-name.corp.example", "PF3ABC12").await.assert_code(exit::OK);
    assert!(report("x", "=1+1").await.assert_code(exit::USAGE).stderr().contains("serial_number"));

    let volume = escrow.volume.to_string();
    let id = harness.device.to_string();
    for (term, kind) in [
        ("pf3abc12", "serial-number"),
        ("NEW-NAME", "host-name"),
        ("old-name.corp.example", "former-host-name"),
        (&volume, "volume-id"),
        (&volume[..8], "volume-id"),
        (&format!("luks-{volume}"), "volume-id"),
    ] {
        let found = harness.run(&harness.help_desk, &["key", "find", term, "-o", "json"]).await;
        let found = found.assert_code(exit::OK).json();
        assert_eq!(found["keys"][0]["protector_id"], escrow.protector.to_string(), "{term}");
        assert_eq!(found["devices"][0]["matched_by"], kind, "{term}");
        let shown =
            harness.run(&harness.help_desk, &["device", "show", term]).await.assert_code(exit::OK);
        for text in [&id, "PF3ABC12", "old-name"] {
            assert!(shown.stdout().contains(text), "{term}: {}", shown.stdout());
        }
    }
    let refused = harness.run(&harness.administrator, &["device", "rotate", "old-name"]).await;
    assert!(refused.stderr().contains("former name") && refused.stderr().contains(&id));
    harness
        .run(&harness.administrator, &["device", "rotate", "PF3ABC12"])
        .await
        .assert_code(exit::OK);
    harness.run(&harness.help_desk, &["key", "find", "nobody"]).await.assert_code(exit::NOT_FOUND);
    let audit =
        harness.run(&harness.auditor, &["audit", "list", "--action", "find", "-o", "json"]).await;
    assert!(audit.assert_code(exit::OK).stdout().contains("search for nobody"));
}

#[tokio::test(flavor = "multi_thread")]
async fn clone_with_the_same_certificate_is_reported() {
    require::root();
    require::tool("mkfs.ext4");
    let mut machine = machine_of(Fleet::start().await, "").await;
    machine.enrol().await;
    let original = machine.dir.clone();
    let clone = machine.fleet.dir(&Uuid::new_v4().to_string());
    let copied = std::process::Command::new("cp").arg("-a").args([&original, &clone]).status();
    assert!(copied.unwrap().success());
    let id = machine.device().to_string();
    let is_listed = async |machine: &Machine| {
        let report = machine.fleet.admin(&["report", "id-conflicts", "-o", "json"]).await;
        report.assert_code(exit::OK).stdout().contains(&id)
    };
    let mut agents = Vec::new();
    for dir in [&original, &clone] {
        machine.dir.clone_from(dir);
        machine.configure("");
        for _single_report in 0..3 {
            machine.run(&["report"], "").await.assert_code(exit::OK);
        }
        agents.push(machine.start().await);
    }
    for dir in [&original, &clone].repeat(3) {
        assert!(!is_listed(&machine).await);
        machine.dir.clone_from(dir);
        machine.run(&["report"], "").await.assert_code(exit::OK);
    }
    assert!(is_listed(&machine).await);
    let shown = machine.fleet.admin(&["device", "show", &id]).await.assert_code(exit::OK);
    assert!(shown.stdout().contains("Several running machines"), "{}", shown.stdout());
    assert!(machine.fleet.audit_records("id-conflict").await.contains(&id));
    machine.fleet.harness.wait_for_metric(1, "holdfast_id_conflicts", 1.0).await;
    for agent in agents {
        stop(agent).await;
    }
}
