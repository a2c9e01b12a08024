//! End-to-end tests of device groups: the help desk of one site gets that site's keys and no
//! others, whichever server it calls and whichever server has failed.

use std::path::Path;

use holdfast_cli::pki::IssuedPaths;
use holdfast_core::domain::{DeviceId, ProtectorId, VolumeId};
use uuid::Uuid;

use crate::exit;
use crate::support::harness::{
    CommandOutput, Harness, WAIT_TIMEOUT, new_escrow, new_key, operator, write_file,
};

const KEY: &str = "471207-278498-422125-177177-561902-537405-468006-693451";

/// A device with its own certificate and an escrowed key.
struct EscrowedDevice {
    device: DeviceId,
    protector: String,
}

impl EscrowedDevice {
    async fn new(harness: &Harness) -> Self {
        let device = DeviceId::new(Uuid::new_v4());
        let agent = harness.client(&harness.cluster.agent(device).unwrap());
        let escrow = new_escrow(device);
        agent.escrow(&escrow, &new_key(), None).await.unwrap();
        Self { device, protector: escrow.protector.to_string() }
    }
}

async fn admin(harness: &Harness, args: &[&str]) -> CommandOutput {
    harness.run(&harness.administrator, args).await.assert_code(exit::OK)
}

async fn disclose(harness: &Harness, who: &IssuedPaths, id: &str) -> CommandOutput {
    let args =
        ["key", "disclose", id, "--reason", "LOST_PIN", "--user", "CORP\\alice", "-o", "json"];
    harness.run(who, &args).await
}

#[track_caller]
fn assert_outside_groups(ran: CommandOutput) -> String {
    let stderr = ran.assert_code(exit::DENIED).stderr();
    assert!(stderr.contains("OUTSIDE_GROUPS"), "{stderr}");
    stderr
}

#[tokio::test(flavor = "multi_thread")]
async fn group_help_desk_gets_only_its_own_keys_even_after_a_leader_kill() {
    let mut harness = Harness::start().await;
    let berlin = EscrowedDevice::new(&harness).await;
    let munich = EscrowedDevice::new(&harness).await;
    admin(&harness, &["device", "group", "create", "berlin", "munich"]).await;
    admin(&harness, &["device", "group", "add", "berlin", &berlin.device.to_string()]).await;
    admin(&harness, &["device", "group", "add", "munich", &munich.device.to_string()]).await;
    admin(&harness, &["user", "grant", "bea", "help-desk", "--group", "berlin"]).await;
    let bea = harness.cluster.operator(&operator("bea")).unwrap();
    let disclosed = disclose(&harness, &bea, &berlin.protector).await.assert_code(exit::OK).json();
    assert_eq!(disclosed["key"]["device_id"], berlin.device.to_string());
    assert_outside_groups(disclose(&harness, &bea, &munich.protector).await);

    let leader = harness.cluster.leader().await.unwrap();
    harness.cluster.kill_node(leader).await.unwrap();
    disclose(&harness, &bea, &berlin.protector).await.assert_code(exit::OK);
    let elsewhere = assert_outside_groups(disclose(&harness, &bea, &munich.protector).await);
    let nowhere =
        assert_outside_groups(disclose(&harness, &bea, &Uuid::new_v4().to_string()).await);
    assert_eq!(elsewhere, nowhere, "that there is such a key is not said");
    // Prefix searches and reports cover only the devices in the group.
    let found = harness.run(&bea, &["key", "find", &munich.protector[..8]]).await;
    found.assert_code(exit::NOT_FOUND);
    let listed =
        harness.run(&bea, &["device", "list", "-o", "json"]).await.assert_code(exit::OK).json();
    let listed = listed["devices"].as_array().unwrap();
    assert_eq!(listed.len(), 1);
    assert_eq!(listed[0]["device_id"], berlin.device.to_string());
    let show = ["device", "show", &munich.device.to_string()];
    assert_outside_groups(harness.run(&bea, &show).await);

    // When the device moves to another group, its keys move with it, on every server.
    admin(&harness, &["device", "group", "remove", "munich", &munich.device.to_string()]).await;
    admin(&harness, &["device", "group", "add", "berlin", &munich.device.to_string()]).await;
    disclose(&harness, &bea, &munich.protector).await.assert_code(exit::OK);
    harness.cluster.start_node(leader).await.unwrap();
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    let third = EscrowedDevice::new(&harness).await;
    for node in 1..=3 {
        let client = harness.client_of_node(node, &bea);
        let inside = crate::support::harness::disclosure(munich.protector.parse().unwrap());
        client.disclose(&inside).await.unwrap();
        let outside = crate::support::harness::disclosure(third.protector.parse().unwrap());
        let refused = client.disclose(&outside).await.map(drop).unwrap_err();
        assert_eq!(refused.reason(), "OUTSIDE_GROUPS", "{refused}");
    }
    let args = ["audit", "list", "--action", "disclose", "-o", "json"];
    let records = harness.run(&harness.auditor, &args).await.assert_code(exit::OK).stdout();
    let refused = records.matches("OUTSIDE_GROUPS").count();
    assert_eq!(refused, 6, "{records}");
    assert!(records.contains(&third.device.to_string()), "the record names the device: {records}");
}

#[tokio::test(flavor = "multi_thread")]
async fn device_enrolled_into_a_group_is_in_scope_of_its_help_desk() {
    let fleet = crate::certificates::enrolment::Fleet::start().await;
    let harness = &fleet.harness;
    admin(harness, &["cert", "agent-ca", "create"]).await;
    admin(harness, &["device", "group", "create", "berlin"]).await;
    admin(harness, &["user", "grant", "bea", "help-desk", "--group", "berlin"]).await;
    let bea = harness.cluster.operator(&operator("bea")).unwrap();
    let (token, _) = fleet.token("token", &["--group", "berlin", "--count", "1"]).await;
    let (device, who) = fleet.enrolled(&token, "device").await;
    let groups = ["device", "group", "list", &device.to_string(), "-o", "json"];
    assert_eq!(admin(harness, &groups).await.json()["groups"], serde_json::json!(["berlin"]));
    fleet.escrow_on_every_node(device, &who).await;
    let find = ["key", "find", "--device", &device.to_string(), "-o", "json"];
    let found = harness.run(&bea, &find).await.assert_code(exit::OK).json();
    let id = found["keys"][0]["protector_id"].as_str().unwrap();
    disclose(harness, &bea, id).await.assert_code(exit::OK);
}

/// Escrows a key from a file on behalf of a device, as an operator does when migrating a fleet from
/// another system.
async fn import(
    harness: &Harness,
    who: &IssuedPaths,
    device: DeviceId,
    receipt: &Path,
) -> CommandOutput {
    let file = harness.cluster.dir().join("imported-key");
    write_file(&file, KEY.as_bytes());
    let volume = VolumeId::new(Uuid::new_v4());
    let protector = ProtectorId::new(Uuid::new_v4()).to_string();
    let device = device.to_string();
    let volume = volume.to_string();
    let escrow = ["key", "escrow", "--device", &device, "--volume", &volume];
    let rest = ["--protector", &protector, "--key-file", file.to_str().unwrap()];
    let kept = ["--receipt-out", receipt.to_str().unwrap(), "-o", "json"];
    harness.run(who, &[escrow.as_slice(), &rest, &kept].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn importer_gets_receipts_for_its_group_and_cannot_read_anything() {
    let harness = Harness::start().await;
    let inside = DeviceId::new(Uuid::new_v4());
    let outside = DeviceId::new(Uuid::new_v4());
    // These devices have no agents yet.
    admin(&harness, &["device", "group", "create", "berlin"]).await;
    admin(&harness, &["device", "register", &inside.to_string(), "--group", "berlin"]).await;
    admin(&harness, &["user", "grant", "mia", "data-migration", "--group", "berlin"]).await;
    let mia = harness.cluster.operator(&operator("mia")).unwrap();
    let kept = harness.cluster.dir().join("receipt.json");
    let imported = import(&harness, &mia, inside, &kept).await.assert_code(exit::OK).json();
    assert_eq!(imported["verified"], true);
    let verify = ["key", "verify-receipt", kept.to_str().unwrap(), "--device", &inside.to_string()];
    harness.run(&mia, &verify).await.assert_code(exit::OK);
    let other = harness.cluster.dir().join("other.json");
    assert_outside_groups(import(&harness, &mia, outside, &other).await);

    let id = imported["protector_id"].as_str().unwrap();
    let refused = [
        vec!["key", "find", id],
        vec!["key", "disclose", id, "--reason", "LOST_PIN", "--user", "CORP\\alice"],
        vec!["device", "list"],
        vec!["key", "reasons"],
    ];
    for args in refused {
        let stderr = harness.run(&mia, &args).await.assert_code(exit::DENIED).stderr();
        assert!(stderr.contains("ROLE_MISSING"), "{args:?}: {stderr}");
    }
    let disclosed = disclose(&harness, &harness.help_desk, id).await.assert_code(exit::OK).json();
    assert_eq!(disclosed["recovery_key"], KEY);
    assert_eq!(disclosed["key"]["imported_by"], "mia");
    let args = ["audit", "list", "--action", "escrow", "--actor", "operator/mia", "-o", "json"];
    let records = harness.run(&harness.auditor, &args).await.assert_code(exit::OK).stdout();
    assert!(records.contains(&inside.to_string()), "{records}");
}
