//! Tests that `holdfast bench` reports accurately on a running cluster.

use holdfast_core::domain::limits;
use serde_json::Value;

use crate::exit;
use crate::support::harness::{CommandOutput, Harness, advance_escrow, new_escrow, new_key};

/// Runs a workload for `seconds` seconds. The benchmark creates its own keys, certificates and
/// grants.
async fn bench(harness: &Harness, load: &str, seconds: &str, more: &[&str]) -> CommandOutput {
    let pki = harness.cluster.pki().directory().display().to_string();
    let args =
        ["bench", load, "--leave-test-data", "--pki", &pki, "--seconds", seconds, "--clients", "2"];
    let few = ["--connections", "2", "--rate", "50", "--keys", "4", "--verify", "all"];
    harness.run(&harness.administrator, &[&args[..], &few, &["-o", "json"], more].concat()).await
}

fn number(report: &Value, pointer: &str) -> f64 {
    report.pointer(pointer).and_then(Value::as_f64).unwrap_or_else(|| panic!("{pointer}: {report}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_workload_reports_results_and_fails_if_no_call_succeeds() {
    let harness = Harness::start_with(crate::support::harness::stable_leader_settings()).await;
    let leader = harness.cluster.leader().await.unwrap();
    for load in ["escrow", "find", "disclose", "compliance", "read", "gap"] {
        let report = bench(&harness, load, "1", &[]).await.assert_code(exit::OK).json();
        assert_eq!(report["workload"], load);
        assert_eq!((&report["clients"], &report["connections"]), (&2.into(), &2.into()));
        let count = number(&report, "/operations");
        let mut errors = report["errors"].as_object().unwrap().clone();
        // On a fast machine, an operator uses up the quota of an hour within the second.
        if load == "disclose" && count >= f64::from(limits::DEFAULT_REQUESTER_PER_HOUR) {
            errors.remove("exhausted");
        }
        assert!(errors.is_empty(), "{report}");
        let seconds = number(&report, "/seconds");
        assert!(count >= 1.0 && seconds > 0.0 && seconds <= 1.0, "{report}");
        let rate = number(&report, "/operations_per_second");
        assert!((rate * seconds / count - 1.0).abs() < 0.01, "{report}");
        let latency = ["p50", "p90", "p99", "p999", "max"];
        let latency = latency.map(|name| number(&report, &format!("/latency_ms/{name}")));
        assert!(latency[0] > 0.0 && latency.is_sorted(), "{report}");
        assert!(number(&report, "/longest_gap_ms") > 0.0, "{report}");
        assert_eq!(report["gaps"].is_array(), load == "gap", "{report}");
        assert_eq!(report["leadership_before"]["leader_id"], leader, "{report}");
        assert_eq!(report["leadership_before"], report["leadership_after"], "{report}");
    }

    let unknown_device = uuid::Uuid::new_v4().to_string();
    let failed = bench(&harness, "read", "1", &["--device", &unknown_device])
        .await
        .assert_code(exit::FAILED);
    assert_eq!(failed.json()["operations"], 0, "the report is printed all the same");
    let stderr = failed.stderr();
    assert!(stderr.contains("no call succeeded") && stderr.contains("not-found"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn election_under_load_appears_in_the_report() {
    let harness = Harness::start().await;
    let administrator = harness.client(&harness.administrator);
    let agent = harness.client(&harness.agent);
    // Leadership is transferred continuously. A write between two transfers ensures that the
    // workload can make progress too.
    let moves = async {
        let mut next = new_escrow(harness.device);
        loop {
            // A transfer that times out under load is simply attempted again in the next iteration.
            drop(administrator.transfer_leadership(None).await);
            let receipt = agent.escrow(&next, &new_key(), None).await.unwrap();
            advance_escrow(&mut next, &receipt);
        }
    };
    let report = tokio::select! {
        ran = bench(&harness, "gap", "3", &[]) => ran.assert_code(exit::OK).json(),
        () = moves => unreachable!("it goes on for ever"),
    };
    let term = |when: &str| number(&report, &format!("/leadership_{when}/term"));
    assert!(term("after") > term("before"), "{report}");
}
