//! `holdfast bench` against a cluster that runs: what it prints is what happened.

use serde_json::Value;

use crate::harness::{Harness, Ran, follow, new_escrow, new_key};

/// Runs a load for so many seconds, with keys, certificates and grants of its own.
async fn bench(harness: &Harness, load: &str, seconds: &str, more: &[&str]) -> Ran {
    let pki = harness.cluster.pki().directory().display().to_string();
    let args = ["bench", load, "--pki", &pki, "--seconds", seconds, "--clients", "2"];
    let few = ["--connections", "2", "--rate", "50", "--keys", "4", "--verify", "all"];
    harness.run(&harness.administrator, &[&args[..], &few, &["-o", "json"], more].concat()).await
}

fn number(report: &Value, pointer: &str) -> f64 {
    report.pointer(pointer).and_then(Value::as_f64).unwrap_or_else(|| panic!("{pointer}: {report}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_load_reports_what_it_did_and_one_that_does_nothing_fails() {
    let harness = Harness::start_with(crate::harness::one_leader()).await;
    let leader = harness.cluster.leader().await.unwrap();
    for load in ["escrow", "find", "disclose", "compliance", "read", "gap"] {
        let report = bench(&harness, load, "1", &[]).await.ends_with(0).json();
        assert_eq!(report["workload"], load);
        assert_eq!((&report["clients"], &report["connections"]), (&2.into(), &2.into()));
        assert_eq!(report["errors"], serde_json::json!({}), "{report}");
        let (count, seconds) = (number(&report, "/operations"), number(&report, "/seconds"));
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

    let nobody = uuid::Uuid::new_v4().to_string();
    let failed = bench(&harness, "read", "1", &["--device", &nobody]).await.ends_with(1);
    assert_eq!(failed.json()["operations"], 0, "the report is printed all the same");
    let said = failed.stderr();
    assert!(said.contains("no call succeeded") && said.contains("not-found"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_election_under_load_is_seen_in_the_report() {
    let harness = Harness::start().await;
    let administrator = harness.client(&harness.administrator);
    let agent = harness.client(&harness.agent);
    // Leadership moves all the time, with a write between two moves: the load, too, gets something done.
    let moves = async {
        let mut next = new_escrow(harness.device);
        loop {
            // One that takes too long under load is tried again like any other.
            drop(administrator.transfer_leadership(None).await);
            let receipt = agent.escrow(&next, &new_key(), None).await.unwrap();
            follow(&mut next, &receipt);
        }
    };
    let report = tokio::select! {
        ran = bench(&harness, "gap", "3", &[]) => ran.ends_with(0).json(),
        () = moves => unreachable!("it goes on for ever"),
    };
    let term = |when: &str| number(&report, &format!("/leadership_{when}/term"));
    assert!(term("after") > term("before"), "{report}");
}
