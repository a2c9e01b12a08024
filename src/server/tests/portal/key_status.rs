//! Tests that the portal warns about a key that is not on its volume, and explains a missing key.

use holdfast_core::domain::{
    EncryptionState, ProtectorId, Text, User, VolumeCompliance, VolumeKind,
};
use holdfast_service::testing::{VOLUME, agent, empty_report, request};
use holdfast_state::ReportCompliance;

use super::{DESK, DEVICE, PROTECTOR, Portal};

#[tokio::test]
async fn help_desk_and_user_are_told_that_a_key_is_not_on_its_volume() {
    let portal = Portal::start().await;
    let volume = VolumeCompliance {
        volume: VOLUME,
        kind: VolumeKind::OperatingSystem,
        mount_point: Text::default(),
        boot_order: 0,
        encryption: EncryptionState::Encrypted,
        protection_on: true,
        cipher: Text::default(),
        strength: None,
        unlocks: Default::default(),
        recovery_keys: [ProtectorId::from_bytes([9; 16])].into(),
        recovery_keys_complete: true,
        stale_tpm_digest: 0,
        findings: Vec::new(),
        volume_key_hash: 0,
        failure: None,
        verified_key: None,
    };
    let report = ReportCompliance {
        host_name: Text::name("host_name", "pc-9").unwrap(),
        users: vec![User::new("CORP", "bob").unwrap()],
        volumes: vec![volume],
        ..empty_report()
    };

    let bench = &portal.running.bench;
    let permit = bench.permit(&agent(), holdfast_auth::Operation::ReportCompliance).unwrap();
    bench.context.report(&permit, request(70), report).await.unwrap();

    let mut hugo = portal.logged_in("hugo", DESK).await;
    let missing = hugo.get("/?q=09090909").await.body;
    assert!(missing.contains("pc-9") && missing.contains("but the key is missing"), "{missing}");

    let list = hugo.get(&format!("/devices/{DEVICE}")).await.body;
    let row = "<td colspan=\"6\"><p class=\"warning\">This key will probably not unlock the disk";
    assert!(list.contains(row), "{list}");

    let page = hugo.get("/?q=03030303").await;
    let shown = hugo.disclose(&page, &[("user", "CORP\\bob")]).await;
    for body in [page.body, shown.body] {
        assert!(body.contains("will probably not unlock the disk"), "{body}");
    }

    let mut bob = portal.logged_in("bob", &[]).await;
    let german = http::Request::get("/me").header("accept-language", "de");
    let page = bob.send(german, String::new()).await;
    assert!(page.body.contains("nicht mehr auf dem Laufwerk"), "{}", page.body);

    let token = page.field("token");
    let id = page.field("request_id");
    let form = [("token", &*token), ("request_id", &id), ("reason", "LOST_PIN")];
    let shown = bob.post(&format!("/me/keys/{PROTECTOR}"), &form).await.body;
    assert!(shown.contains("will probably not unlock the computer"), "{shown}");
}
