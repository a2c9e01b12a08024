//! Command-line test of two-person mode, and of its way out with the root key.

use holdfast_core::faults::FaultKind;

use crate::exit;
use crate::support::harness::{Harness, WAIT_TIMEOUT, disclosure, new_escrow, new_key, operator};
use crate::support::require;

#[tokio::test(flavor = "multi_thread")]
async fn only_the_root_key_and_never_time_replaces_the_second_administrator() {
    require::faketime();
    let mut harness = Harness::not_started_with_time_hook();
    harness.begin().await;
    let admin = harness.administrator.clone();
    let device = harness.device.to_string();
    let ruth = harness.cluster.operator(&operator("ruth")).unwrap();
    let escrow = new_escrow(harness.device);
    harness.client(&harness.agent).escrow(&escrow, &new_key(), None).await.unwrap();
    harness.run(&admin, &["device", "group", "create", "vip"]).await.assert_code(exit::OK);
    harness.run(&admin, &["device", "group", "add", "vip", &device]).await.assert_code(exit::OK);
    let run = async |who, line: &str, code| {
        let output = harness.run(who, &line.split(' ').collect::<Vec<_>>()).await.assert_code(code);
        output.stdout() + &output.stderr()
    };
    assert!(
        run(&admin, "key controls set --dual-control vip", exit::CONFLICT)
            .await
            .contains("TWO_PERSON_MODE_REQUIRED")
    );
    harness.set_dual_control("vip").await;

    run(&admin, "user revoke admin2 administrator", exit::OK).await;
    run(&admin, "user grant admin2 administrator", exit::PENDING).await;
    run(&admin, "key controls set --per-hour 9", exit::PENDING).await;
    assert!(
        run(&admin, "key controls set --no-dual-control", exit::PENDING)
            .await
            .contains("replaces pending change 4")
    );
    assert!(
        run(&harness.auditor, "approval change list", exit::OK).await.contains("from vip to none")
    );
    assert!(
        run(&admin, "approval change approve 5", exit::DENIED)
            .await
            .contains("SECOND_PERSON_REQUIRED")
    );
    harness.wait_for_metric(1, FaultKind::TooFewAdministrators, 1.0).await;
    harness.pass_time_until(7 * 86_400 + 3600);
    for node in 1..=3 {
        harness.wait_for_metric(node, "holdfast_changes_pending", 0.0).await;
        harness.wait_for_metric(node, "holdfast_changes_proposed", 5.0).await;
    }
    let request = disclosure(escrow.protector);
    let refused = harness.client(&harness.help_desk).disclose(&request).await.unwrap_err();
    assert_eq!(refused.reason(), "APPROVAL_REQUIRED");

    run(&admin, "root-key seal --reason incident", exit::OK).await;
    let key = harness.cluster.dir().join("root.key");
    let appoint =
        |name| format!("user appoint operator/{name} --no-login --key-file {}", key.display());
    run(&admin, &appoint("ruth"), exit::OK).await;
    assert!(run(&admin, &appoint("third"), exit::CONFLICT).await.contains("ADMINISTRATORS_REMAIN"));
    harness.wait_for_metric(1, FaultKind::TooFewAdministrators, 0.0).await;
    run(&admin, &format!("device group remove vip {device}"), exit::PENDING).await;
    run(&ruth, "approval change approve 6", exit::OK).await;
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
}
