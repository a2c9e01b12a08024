//! End-to-end test of `holdfast device user`, and of the search by user.

use holdfast_core::domain::DeviceId;
use uuid::Uuid;

use crate::support::harness::{Harness, operator};

#[tokio::test(flavor = "multi_thread")]
async fn users_are_listed_assigned_by_two_administrators_and_removed() {
    let harness = Harness::start().await;
    let (admin, device) = (&harness.administrator, DeviceId::new(Uuid::new_v4()));
    harness.run(admin, &["user", "grant", "ruth", "administrator"]).await.assert_code(0);
    let ruth = harness.cluster.operator(&operator("ruth")).unwrap();
    let (agent, id) = (harness.cluster.agent(device).unwrap(), device.to_string());
    let report = ["device", "report", "--device", &id, "--host-name", "pc-7", "--user", "ivan"];
    harness.run(&agent, &report).await.assert_code(0);
    let devices_of = async |user: &str| {
        let args = ["report", "enterprise-compliance-details", "--user", user];
        harness.run(admin, &args).await.assert_code(0).stdout().contains("pc-7")
    };
    assert!(devices_of("ivan@corp.example").await && devices_of("CORP\\IVAN").await);

    let add = ["device", "user", "add", "pc-7", "CORP\\maria"];
    let pending = harness.run(admin, &add).await.stderr();
    assert!(pending.contains("CHANGE_PENDING"), "{pending}");
    assert!(!devices_of("maria").await);
    harness.run(&ruth, &["approval", "change", "approve", "1"]).await.assert_code(0);
    assert!(devices_of("maria@corp.example").await && !devices_of("OTHER\\maria").await);

    let unknown = harness.run(admin, &["device", "user", "remove", "pc-7", "olga"]).await;
    assert!(unknown.assert_code(4).stderr().contains("no such user"));
    harness.run(admin, &["device", "user", "remove", "pc-7", "CORP\\ivan"]).await.assert_code(0);
    harness.run(&agent, &report).await.assert_code(0);
    assert!(!devices_of("ivan").await);

    let list = ["device", "user", "list", "pc-7", "-o", "json"];
    let listed = harness.run(admin, &list).await.assert_code(0).json();
    let users = &listed["installations"][0]["users"];
    assert_eq!(users[0]["status"], serde_json::json!(["configured", "removed"]));
    assert_eq!(users[1]["user"], "CORP\\maria");
    assert_eq!(users[0]["self_service"], false);
    assert_eq!(users[1]["self_service"], true);
    let installation = listed["installations"][0]["installation_id"].as_str().unwrap();
    let list = ["device", "user", "list", "pc-7", "--installation", &installation[7..19]];
    let text = harness.run(admin, &list).await.assert_code(0).stdout();
    assert!(text.contains("(current) of pc-7") && text.contains("assigned"), "{text}");
}
