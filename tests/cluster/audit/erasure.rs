//! Command-line test of `holdfast user erase`, and of the host names in audit records.

use holdfast_core::domain::Text;
use serde_json::Value;

use crate::exit;
use crate::support::harness::{
    Harness, WAIT_TIMEOUT, advance_escrow, disclosure, new_escrow, new_key, temporary_dir,
    write_file,
};

#[tokio::test(flavor = "multi_thread")]
async fn an_erased_user_leaves_the_audit_log_and_the_evidence_still_verifies() {
    crate::support::require::faketime();
    let mut harness = Harness::not_started_with_time_hook();
    let dir = temporary_dir();
    harness.begin().await;
    let admin = harness.administrator.clone();
    let auditor = harness.auditor.clone();
    let file = |name: &str| dir.path().join(name).display().to_string();
    let [checkpoint, old, new, forged] = ["checkpoint", "old", "new", "forged"].map(file);
    let agent = harness.client(&harness.agent);
    let mut escrow = new_escrow(harness.device);
    let receipt = agent.escrow(&escrow, &new_key(), None).await.unwrap();
    harness.client(&harness.help_desk).disclose(&disclosure(escrow.protector)).await.unwrap();
    advance_escrow(&mut escrow, &receipt);
    escrow.host_name = Text::name("host_name", "renamed").unwrap();
    agent.escrow(&escrow, &new_key(), None).await.unwrap();
    let by_old_name = ["report", "recovery-audit", "--computer", "laptop-0042"];
    let lines = harness.run(&auditor, &by_old_name).await.assert_code(exit::OK).stdout();
    assert!(lines.contains("CORP\\alice"), "{lines}");
    harness
        .run(&auditor, &["audit", "checkpoint", "--out", &checkpoint])
        .await
        .assert_code(exit::OK);
    harness.run(&auditor, &["audit", "export", "--out", &old]).await.assert_code(exit::OK);

    harness
        .run(&admin, &["user", "erase", "CORP\\alicia", "--reason", "x"])
        .await
        .assert_code(exit::NOT_FOUND);
    harness
        .run(&admin, &["user", "erase", "CORP\\alice", "--reason", "left"])
        .await
        .assert_code(exit::PENDING);
    let leader = harness.cluster.leader().await.unwrap();
    harness.cluster.kill_node(leader).await.unwrap();
    harness.pass_time_until(7 * 86_400 + 3600);
    let finished = async {
        loop {
            let listed = harness.run(&admin, &["user", "erasures", "-o", "json"]).await;
            if listed.code() == exit::OK && listed.json()["erasures"][0]["stage"] == "finished" {
                return listed.json();
            }
        }
    };
    let listed: Value = tokio::time::timeout(WAIT_TIMEOUT, finished).await.unwrap();
    assert_eq!(listed["erasures"][0]["erased_records"], 3, "{listed}");

    // A client refuses signatures that are dated in its future.
    (1..=3).for_each(|node| harness.set_clock(node, "+0"));
    harness.cluster.start_node(leader).await.unwrap();
    super::retention::restart_all(&mut harness).await;
    harness.run(&auditor, &["audit", "export", "--out", &new]).await.assert_code(exit::OK);
    let text = std::fs::read_to_string(&new).unwrap();
    assert!(!text.contains("alice") && !text.contains("INC-4711"), "{text}");
    let lines =
        harness.run(&auditor, &["report", "recovery-audit"]).await.assert_code(exit::OK).stdout();
    assert!(lines.contains("(erased)") && lines.contains("helen"), "{lines}");
    for (export, erased) in [(&old, 0), (&new, 3)] {
        let verify = ["audit", "verify", export, "--checkpoint", &checkpoint, "-o", "json"];
        assert_eq!(
            harness.run(&auditor, &verify).await.assert_code(exit::OK).json()["erased"],
            erased
        );
    }
    let live = harness.run(&auditor, &["audit", "verify", "-o", "json"]).await;
    assert_eq!(live.assert_code(exit::OK).json()["erased"], 3);
    write_file(forged.as_ref(), text.replacen("\"erased_by\":", "\"erased_by\":9", 1).as_bytes());
    harness.run(&auditor, &["audit", "verify", &forged]).await.assert_code(exit::PARTIAL);
}
