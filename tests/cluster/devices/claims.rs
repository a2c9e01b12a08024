//! Tests that the holder of one group's token cannot bring another machine's key into that group.

use holdfast_cli::pki::IssuedPaths;
use holdfast_core::domain::{DeviceId, ProtectorId, Role};
use holdfast_devtools::local_cluster::wait_for;
use holdfast_proto::v1;

use crate::certificates::enrolment::{Fleet, new_device, paths};
use crate::support::backups::{confirm_and_unseal, restore, text};
use crate::support::harness::{
    WAIT_TIMEOUT, disclosure, new_escrow, new_key, operator, temporary_dir, write_file,
};

/// Enrols a device with a new token for `group`, and returns its certificate.
async fn enrol(fleet: &Fleet, group: &str, device: DeviceId) -> IssuedPaths {
    let (token, _) =
        fleet.token(&format!("{group}-token"), &["--group", group, "--count", "1"]).await;
    fleet.enrol(&token, device, &fleet.dir(group)).await.assert_code(0);
    paths(&fleet.dir(group), device)
}

/// Starts a cluster in which Paul is the help desk of the group `paris`, and returns his certificate.
async fn fleet_with_paul() -> (Fleet, IssuedPaths) {
    let fleet = Fleet::start().await;
    fleet.admin(&["cert", "agent-ca", "create"]).await.assert_code(0);
    fleet.admin(&["device", "group", "create", "paris"]).await.assert_code(0);
    fleet.admin(&["user", "grant", "paul", "help-desk", "--group", "paris"]).await.assert_code(0);
    let paul = fleet.harness.cluster.operator(&operator("paul")).unwrap();
    (fleet, paul)
}

/// Returns the reason why a disclosure is refused; `None` if it succeeds.
async fn refusal(fleet: &Fleet, who: &IssuedPaths, key: ProtectorId) -> Option<String> {
    let disclosed = fleet.harness.client(who).disclose(&disclosure(key)).await;
    disclosed.err().map(|error| error.reason().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn enrolment_after_a_restore_does_not_capture_the_key_that_a_device_sends_again() {
    let ((mut fleet, paul), dir) = (fleet_with_paul().await, temporary_dir());
    fleet.admin(&["device", "group", "create", "vip"]).await.assert_code(0);
    fleet.admin(&["key", "controls", "set", "--dual-control", "vip"]).await.assert_code(0);
    let backup = dir.path().join("backup");
    fleet.admin(&["backup", "create", "--to", text(&backup)]).await.assert_code(0);
    let device = new_device();
    let victim = enrol(&fleet, "vip", device).await;
    let harness = &mut fleet.harness;
    harness.cluster.stop().await.unwrap();
    harness.cluster.add_node(4).unwrap();
    restore(harness, 4, &harness.administrator, &[text(&backup)]).await.assert_code(0);
    harness.cluster.start_node(4).await.unwrap();
    confirm_and_unseal(harness, 4).await;

    enrol(&fleet, "paris", device).await;
    let (escrow, key) = (new_escrow(device), new_key());
    wait_for("the device is served", WAIT_TIMEOUT, || async {
        let escrowed = fleet.harness.client_of_node(4, &victim).escrow(&escrow, &key, None).await;
        escrowed.map_err(|error| error.to_string())
    })
    .await
    .unwrap();
    assert_eq!(refusal(&fleet, &paul, escrow.protector).await.unwrap(), "OUTSIDE_GROUPS");
    let unlimited = refusal(&fleet, &fleet.harness.help_desk, escrow.protector).await;
    assert_eq!(unlimited.unwrap(), "APPROVAL_REQUIRED");
    let unplaced = fleet.admin(&["device", "list", "--state", "unplaced"]).await.assert_code(0);
    assert!(unplaced.stdout().contains(&device.to_string()));
}

#[tokio::test(flavor = "multi_thread")]
async fn automatic_merge_gives_no_access_until_an_administrator_merges_the_two_ids() {
    let (fleet, paul) = fleet_with_paul().await;
    let harness = &fleet.harness;
    harness.cluster.grant(&operator("mia"), &[Role::DataMigration]).await.unwrap();
    let (mia, file) = (harness.cluster.operator(&operator("mia")).unwrap(), fleet.dir("keys.csv"));
    let id = "f52d6323-1eb0-4baa-8689-ec9147e4b131";
    let key = "427438-052107-078254-570911-549054-504603-100254-219252";
    write_file(&file, format!("Computer,KeyId,Key\nPC-4,{id},{key}\n").as_bytes());
    harness.run(&mia, &["key", "import", text(&file), "--yes"]).await.assert_code(0);

    let device = new_device();
    let impostor = harness.client(&enrol(&fleet, "paris", device).await);
    let volume = v1::VolumeCompliance {
        volume_id: new_escrow(device).volume.to_string(),
        volume_kind: v1::VolumeKind::OperatingSystem.into(),
        encryption_state: v1::EncryptionState::Encrypted.into(),
        recovery_key_ids: vec![id.to_owned()],
        ..Default::default()
    };
    let report = v1::ReportComplianceRequest {
        device_id: device.to_string(),
        host_name: "PC-4".to_owned(),
        volumes: vec![volume],
        ..Default::default()
    };
    wait_for("the device is served", WAIT_TIMEOUT, || async {
        impostor.report_compliance(report.clone()).await.map_err(|error| error.to_string())
    })
    .await
    .unwrap();
    let merge = ["device", "merge", "--imported", "--yes", "-o", "json"];
    let merged = fleet.admin(&merge).await.assert_code(0).json();
    assert_eq!(refusal(&fleet, &paul, id.parse().unwrap()).await.unwrap(), "OUTSIDE_GROUPS");

    let old = merged["devices"][0]["imported_id"].as_str().unwrap();
    fleet.admin(&["device", "merge", old, &device.to_string()]).await.assert_code(0);
    assert_eq!(refusal(&fleet, &paul, id.parse().unwrap()).await, None);
}
