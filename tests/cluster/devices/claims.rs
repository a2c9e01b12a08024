//! Tests that the holder of one group's token cannot bring another machine's key into that group.

use std::path::Path;

use holdfast_cli::pki::IssuedPaths;
use holdfast_core::domain::{DeviceId, Mode, ProtectorId, Role};
use holdfast_devtools::local_cluster::{SECOND_ADMINISTRATOR, wait_for};
use holdfast_proto::v1;

use crate::certificates::enrolment::Fleet;
use crate::exit;
use crate::support::backups::{confirm_and_unseal, restore, text};
use crate::support::harness::{
    Harness, WAIT_TIMEOUT, disclosure, new_escrow, new_key, operator, temporary_dir, write_file,
};

/// The firmware UUID of the victim, which every impostor states too.
const FIRMWARE: uuid::Uuid = uuid::uuid!("4c4c4544-0042-3510-8058-b9c04f4e5232");
/// An export with one key, which is imported before the backup.
const FIRST_EXPORT: &str = "Computer,KeyId,Key
PC-1,f52d6323-1eb0-4baa-8689-ec9147e4b131,427438-052107-078254-570911-549054-504603-100254-219252
";
/// The row that a later export adds. The restore loses its import.
const LATER_ROW: &str = "\
PC-2,2b881443-1183-4d59-af13-8600c90be12a,471207-278498-422125-177177-561902-537405-468006-693451
";

/// Enrols a device with a new token for `group`, and returns its id and its certificate.
async fn enrol(fleet: &Fleet, group: &str) -> (DeviceId, IssuedPaths) {
    let (token, _) =
        fleet.token(&format!("{group}-token"), &["--group", group, "--count", "1"]).await;
    fleet.enrolled_on(FIRMWARE, &token, group).await
}

/// Starts a cluster in which Paul is the help desk of the group `paris`, and returns his certificate.
async fn fleet_with_paul() -> (Fleet, IssuedPaths) {
    let fleet = Fleet::start().await;
    fleet.admin(&["cert", "agent-ca", "create"]).await.assert_code(exit::OK);
    fleet.admin(&["device", "group", "create", "paris"]).await.assert_code(exit::OK);
    fleet
        .admin(&["user", "grant", "paul", "help-desk", "--group", "paris"])
        .await
        .assert_code(exit::OK);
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
    let (mut fleet, paul) = fleet_with_paul().await;
    let dir = temporary_dir();
    fleet.admin(&["device", "group", "create", "vip"]).await.assert_code(exit::OK);
    fleet.harness.set_dual_control("vip").await;
    let backup = dir.path().join("backup");
    fleet.admin(&["backup", "create", "--to", text(&backup)]).await.assert_code(exit::OK);
    let (device, victim) = enrol(&fleet, "vip").await;
    let harness = &mut fleet.harness;
    harness.cluster.stop().await.unwrap();
    harness.cluster.add_node(4).unwrap();
    restore(harness, 4, &harness.administrator, &[text(&backup)]).await.assert_code(exit::OK);
    harness.cluster.start_node(4).await.unwrap();
    confirm_and_unseal(harness, 4).await;

    enrol(&fleet, "paris").await;
    let escrow = new_escrow(device);
    let key = new_key();
    wait_for("the device is served", WAIT_TIMEOUT, || async {
        let escrowed = fleet.harness.client_of_node(4, &victim).escrow(&escrow, &key, None).await;
        escrowed.map_err(|error| error.to_string())
    })
    .await
    .unwrap();
    assert_eq!(refusal(&fleet, &paul, escrow.protector).await.unwrap(), "OUTSIDE_GROUPS");
    let unlimited = refusal(&fleet, &fleet.harness.help_desk, escrow.protector).await;
    assert_eq!(unlimited.unwrap(), "APPROVAL_REQUIRED");
    let unplaced =
        fleet.admin(&["device", "list", "--state", "unplaced"]).await.assert_code(exit::OK);
    assert!(unplaced.stdout().contains(&device.to_string()));
}

#[tokio::test(flavor = "multi_thread")]
async fn automatic_merge_gives_no_access_until_an_administrator_merges_the_two_ids() {
    let (fleet, paul) = fleet_with_paul().await;
    let harness = &fleet.harness;
    harness.cluster.grant(&operator("mia"), &[Role::DataMigration]).await.unwrap();
    let mia = harness.cluster.operator(&operator("mia")).unwrap();
    let file = fleet.dir("keys.csv");
    let id = "f52d6323-1eb0-4baa-8689-ec9147e4b131";
    let key = "427438-052107-078254-570911-549054-504603-100254-219252";
    write_file(&file, format!("Computer,KeyId,Key\nPC-4,{id},{key}\n").as_bytes());
    harness.run(&mia, &["key", "import", text(&file), "--yes"]).await.assert_code(exit::OK);

    let (device, files) = enrol(&fleet, "paris").await;
    let impostor = harness.client(&files);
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
    let merged = fleet.admin(&merge).await.assert_code(exit::OK).json();
    fleet
        .admin(&["device", "group", "add", "paris", &device.to_string()])
        .await
        .assert_code(exit::OK);
    assert_eq!(refusal(&fleet, &paul, id.parse().unwrap()).await.unwrap(), "OUTSIDE_GROUPS");

    let old = merged["devices"][0]["imported_id"].as_str().unwrap();
    fleet.admin(&["device", "merge", old, &device.to_string()]).await.assert_code(exit::OK);
    assert_eq!(refusal(&fleet, &paul, id.parse().unwrap()).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_printed_command_works_before_any_agent_returns() {
    check_printed_commands(Mode::Standard).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_printed_restriction_works_before_a_second_administrator_approves() {
    check_printed_commands(Mode::TwoPerson).await;
}

/// Runs the printed commands. Only the placement of a device may wait for an approval, and the
/// import of `source` skips the key that the backup has.
async fn repeat(harness: &Harness, changes: &serde_json::Value, mode: Mode, source: &Path) {
    for change in changes["to_repeat"].as_array().unwrap() {
        let line = change["command"].as_str().unwrap().replace("<SOURCE>", text(source));
        let words: Vec<_> = line.split(' ').skip(1).collect();
        if line.contains("key import") {
            let output = harness
                .run(&harness.administrator, &words)
                .await
                .assert_code(exit::PARTIAL)
                .stdout();
            assert!(output.contains("SKIPPED: 1 of 2 keys"), "{output}");
            assert!(output.contains("again once a server is unsealed"), "{output}");
            continue;
        }

        let places = line.contains("group add") && !line.contains(&harness.device.to_string());
        let code = if places && mode.is_two_person() { exit::PENDING } else { exit::OK };
        harness.run(&harness.administrator, &words).await.assert_code(code);
    }
}

/// Asserts that an administrator without the root key sees the changes, and cannot confirm them.
async fn assert_role_alone_does_not_confirm(fleet: &Fleet) {
    let shown =
        fleet.admin(&["cluster", "confirm-restore"]).await.assert_code(exit::CONFLICT).stdout();
    assert!(shown.contains("device-lost") && shown.contains("ivan"), "{shown}");
    assert!(shown.contains(&format!("\n  operator/{SECOND_ADMINISTRATOR} (")), "{shown}");

    let other_key = fleet.dir("other.key");
    holdfast_cli::pki::write_root_key(&other_key).unwrap();
    let confirm = ["cluster", "confirm-restore", "--yes", "--key-file", text(&other_key)];
    let refusal = fleet.admin(&confirm).await.stderr();
    assert!(refusal.contains("not the current root key"), "{refusal}");
}

/// Asserts that the evidence about a device does not deny the disclosures that a restore has lost.
async fn assert_evidence_states_the_loss(fleet: &Fleet, device: DeviceId) {
    let file = fleet.dir("evidence.txt");
    let save = ["device", "evidence", &device.to_string(), "--out", text(&file)];
    fleet.harness.run(&fleet.harness.auditor, &save).await.assert_code(exit::OK);

    let evidence = std::fs::read_to_string(file).unwrap();
    assert_eq!(evidence.matches("NOT COVERED:").count(), 1, "{evidence}");
    assert!(evidence.contains("WARNING: Disclosures may be missing"), "{evidence}");
}

async fn check_printed_commands(mode: Mode) {
    let (mut fleet, paul) = fleet_with_paul().await;
    let dir = temporary_dir();
    if mode.is_two_person() {
        fleet.harness.enter_two_person_mode().await;
    }
    let [backup, export, source] = ["backup", "export", "keys"].map(|name| dir.path().join(name));
    let import = ["key", "import", text(&source), "--yes", "-o", "json"];
    write_file(&source, FIRST_EXPORT.as_bytes());
    fleet.admin(&import).await.assert_code(exit::OK);
    fleet.admin(&["backup", "create", "--to", text(&backup)]).await.assert_code(exit::OK);

    // The mark can be repeated only after the import of its device.
    write_file(&source, [FIRST_EXPORT, LATER_ROW].concat().as_bytes());
    fleet.admin(&import).await.assert_code(exit::OK);
    fleet.admin(&["device", "mark-lost", "PC-2", "--reason", "taxi"]).await.assert_code(exit::OK);

    // One device enrols, and one has a certificate of the configured CA.
    let (lost, _) = enrol(&fleet, "vip").await;
    let devices =
        [enrol(&fleet, "paris").await, (fleet.harness.device, fleet.harness.agent.clone())];
    fleet.escrow_on_every_node(devices[0].0, &devices[0].1).await;
    let mut escrows = Vec::new();
    let harness = &mut fleet.harness;
    let run = async |harness: &Harness, who: &IssuedPaths, line: &str| {
        harness.run(who, &line.split(' ').collect::<Vec<_>>()).await.assert_code(exit::OK)
    };
    let admin = harness.administrator.clone();
    for (id, files) in &devices {
        let escrow = new_escrow(*id);
        let key = new_key();
        run(harness, files, &format!("device report --device {id} --user ivan")).await;
        harness.client(files).escrow(&escrow, &key, None).await.unwrap();
        harness.client(&harness.help_desk).disclose(&disclosure(escrow.protector)).await.unwrap();
        for line in
            ["group add vip ID", "user remove ID ivan", "hold ID --reason case", "rotate ID"]
        {
            run(harness, &admin, &format!("device {}", line.replace("ID", &id.to_string()))).await;
        }
        escrows.push((escrow, key));
    }
    run(harness, &admin, &format!("device mark-lost {lost} --reason train")).await;
    run(harness, &harness.auditor, &format!("audit export --out {}", text(&export))).await;
    harness.cluster.stop().await.unwrap();
    harness.cluster.add_node(4).unwrap();
    let args = [text(&backup), "--audit-file", text(&export), "-o", "json"];
    let restored = restore(harness, 4, &admin, &args).await.assert_code(exit::OK).json();
    harness.cluster.start_node(4).await.unwrap();
    let harness = &fleet.harness;
    repeat(harness, &restored["missing"]["changes"], mode, &source).await;
    assert_role_alone_does_not_confirm(&fleet).await;
    confirm_and_unseal(harness, 4).await;

    assert_eq!(fleet.admin(&import).await.assert_code(exit::OK).json()["known"], 2);
    let imported = fleet.admin(&["device", "show", "PC-2"]).await.assert_code(exit::OK).stdout();
    assert!(imported.contains("taxi"), "{imported}");

    for ((id, files), (escrow, key)) in devices.iter().zip(&escrows) {
        run(harness, files, &format!("device report --device {id} --user ivan")).await;
        harness.client(files).escrow(escrow, key, None).await.unwrap();
        let users = run(harness, &admin, &format!("device user list {id}")).await.stdout();
        assert!(users.contains("removed"), "{users}");
        let shown = harness.client(&admin).device(*id, false).await.unwrap().device.unwrap();
        assert!(
            shown.hold.is_some() && shown.volumes.iter().any(|one| one.rotation_due),
            "{shown:?}"
        );
    }
    assert_evidence_states_the_loss(&fleet, devices[0].0).await;

    if mode.is_two_person() {
        assert_eq!(harness.metric(4, "holdfast_unplaced_devices").await, 2.0);
        let second = harness.cluster.operator(&operator(SECOND_ADMINISTRATOR)).unwrap();
        let second = harness.client(&second);
        for change in second.pending_changes().await.unwrap() {
            second.approve_change(change.change_id).await.unwrap();
        }
    }
    // The key is in its token's group, and has the lost mark through the firmware UUID.
    assert_eq!(refusal(&fleet, &paul, escrows[0].0.protector).await.unwrap(), "APPROVAL_REQUIRED");
    assert_eq!(fleet.harness.metric(4, "holdfast_unplaced_devices").await, 0.0);
}
