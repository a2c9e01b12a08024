//! Command-line tests of changes that loosen a control: pending changes, their approval and their
//! delay.

use holdfast_core::domain::Role;

use crate::support::harness::{Harness, WAIT_TIMEOUT, disclosure, new_escrow, new_key, operator};
use crate::support::require;

#[tokio::test(flavor = "multi_thread")]
async fn loosening_dual_control_takes_a_second_administrator_or_a_day() {
    require::faketime();
    let mut harness = Harness::not_started_with_clocks();
    harness.begin().await;
    let (admin, device) = (harness.administrator.clone(), harness.device.to_string());
    let ruth = harness.cluster.operator(&operator("ruth")).unwrap();
    harness.cluster.grant(&operator("ruth"), &[Role::Administrator]).await.unwrap();
    let escrow = new_escrow(harness.device);
    harness.client(&harness.agent).escrow(&escrow, &new_key(), None).await.unwrap();
    harness.run(&admin, &["device", "group", "create", "vip"]).await.assert_code(0);
    harness.run(&admin, &["device", "group", "add", "vip", &device]).await.assert_code(0);
    harness.run(&admin, &["key", "controls", "set", "--dual-control", "vip"]).await.assert_code(0);

    let grant = harness.run(&admin, &["user", "grant", "admin", "help-desk"]).await.assert_code(0);
    assert!(grant.stdout().contains("`holdfast approval change approve 1`"), "{}", grant.stdout());
    let key = escrow.protector.to_string();
    let ask = ["approval", "key", "request", &key, "--reason", "LOST_PIN", "--user", "CORP\\eve"];
    let early = harness.run(&admin, &ask).await.assert_code(5).stderr();
    assert!(early.contains("GRANT_NOT_CONFIRMED"), "{early}");
    let remove = harness.run(&admin, &["device", "group", "remove", "vip", &device]).await;
    let remove = remove.assert_code(8).stdout();
    assert!(remove.contains("NOT APPLIED YET") && remove.contains("approve 2"), "{remove}");
    harness.run(&admin, &["key", "controls", "set", "--no-dual-control"]).await.assert_code(8);
    let request = disclosure(escrow.protector);
    let refused = harness.client(&harness.help_desk).disclose(&request).await.unwrap_err();
    assert_eq!(refused.reason(), "APPROVAL_REQUIRED");
    for node in 1..=3 {
        harness.wait_for_metric(node, "holdfast_changes_pending", 3.0).await;
    }
    let listed = harness.run(&harness.auditor, &["approval", "change", "list", "-o", "json"]).await;
    assert_eq!(listed.assert_code(0).json()["changes"][2]["summary"], "end dual control for vip");

    let alone = harness.run(&admin, &["approval", "change", "approve", "1"]).await.assert_code(5);
    assert!(alone.stderr().contains("SECOND_PERSON_REQUIRED"), "{}", alone.stderr());
    harness.run(&ruth, &["approval", "change", "approve", "1"]).await.assert_code(0);
    harness.run(&admin, &ask).await.assert_code(0);
    harness.run(&ruth, &["approval", "change", "cancel", "3"]).await.assert_code(0);
    harness.run(&ruth, &["approval", "change", "approve", "3"]).await.assert_code(4);

    // The removal from the group takes effect without any further call, even under a different
    // leader.
    let leader = harness.cluster.leader().await.unwrap();
    harness.cluster.kill_node(leader).await.unwrap();
    harness.pass_time_until(86_400);
    harness.cluster.start_node(leader).await.unwrap();
    for node in 1..=3 {
        harness.wait_for_metric(node, "holdfast_changes_pending", 0.0).await;
        harness.wait_for_metric(node, "holdfast_changes_proposed", 3.0).await;
    }
    harness.client(&harness.help_desk).disclose(&request).await.unwrap();
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
}
