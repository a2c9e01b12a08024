//! Tests of servers whose clocks are set with libfaketime: expiry, and the effects of a clock that
//! is wrong by ten years.

use std::time::Duration;

use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_devtools::local_cluster::wait_for;

use crate::certificates::enrolment::{Fleet, new_device};
use crate::support::harness::{Harness, WAIT_TIMEOUT, new_escrow, new_key};
use crate::support::require;

/// A few days less than ten years, so that the certificates of a local cluster are still valid.
const TEN_YEARS: &str = "3650d";

#[tokio::test(flavor = "multi_thread")]
async fn expired_token_is_rejected_and_a_new_token_is_accepted() {
    require::faketime();
    let fleet = Fleet::begin(Harness::not_started_with_clocks()).await;
    fleet.admin(&["cert", "agent-ca", "create"]).await.assert_code(0);
    let device = new_device();
    let binding = ["--device", &device.to_string(), "--ttl", "1m"];
    let (token, created) = fleet.token("token", &binding).await;
    for node in 1..=3 {
        fleet.harness.set_clock(node, "+120");
    }
    fleet.assert_enrolment_refused(&token, device, "late", "TOKEN_EXPIRED").await;
    let records = fleet.audit_records("enrol").await;
    assert!(records.contains("TOKEN_EXPIRED"), "{records}");
    assert!(records.contains(created["token_id"].as_str().unwrap()), "{records}");
    let (token, _) = fleet.token("next", &binding).await;
    fleet.enrol(&token, device, &fleet.dir("device")).await.assert_code(0);
}

/// Returns the time of the newest audit record, in milliseconds since the Unix epoch.
async fn last_recorded(harness: &Harness) -> u64 {
    let listed = harness.run(&harness.auditor, &["audit", "list", "-o", "json"]).await;
    let listed = listed.assert_code(0).json();
    listed["records"].as_array().unwrap().last().unwrap()["time_ms"].as_u64().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn server_clock_ten_years_off_is_reported_and_does_not_affect_others() {
    require::faketime();
    let mut harness = Harness::not_started_with_clocks();
    harness.begin().await;
    let leader = harness.cluster.leader().await.unwrap();
    let off = (1..=3).find(|id| *id != leader).unwrap();
    let address = harness.cluster.node(off).unwrap().ports().client_address();
    let ca = harness.cluster.client_ca();
    let through = || harness.short_deadline_client(&address, &ca, &harness.agent);
    let escrow = new_escrow(harness.device);

    harness.set_clock(off, &format!("+{TEN_YEARS}"));
    harness.wait_for_metric(off, "holdfast_clock_ahead", 1.0).await;
    let refused = through().escrow(&escrow, &new_key(), None).await.unwrap_err();
    assert!(refused.to_string().contains("CLOCK_AHEAD"), "{refused}");
    harness.client(&harness.agent).escrow(&escrow, &new_key(), None).await.unwrap();
    let now = SystemClock.now().as_millis();
    let (recorded, minute) = (last_recorded(&harness).await, 60_000);
    assert!(recorded.abs_diff(now) < 2 * minute, "{recorded} is not now, {now}");

    harness.set_clock(off, &format!("-{TEN_YEARS}"));
    harness.wait_for_metric(off, "holdfast_clock_ahead", 0.0).await;
    harness.wait_for_metric(off, "holdfast_clock_behind", 1.0).await;
    // By that server's clock, no certificate is valid yet.
    let refused = through().escrow(&new_escrow(harness.device), &new_key(), None).await;
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("that server's clock is wrong"), "{refused}");
    let other = harness.client_of_node(leader, &harness.agent);
    other.escrow(&new_escrow(harness.device), &new_key(), None).await.unwrap();
    assert!(last_recorded(&harness).await >= recorded, "time does not run backwards");

    harness.set_clock(off, "+0");
    harness.wait_for_metric(off, "holdfast_clock_behind", 0.0).await;
    wait_for("the server works again once its clock is right", WAIT_TIMEOUT, || async {
        let escrowed = through().escrow(&new_escrow(harness.device), &new_key(), None).await;
        escrowed.map(drop).map_err(|error| error.to_string())
    })
    .await
    .unwrap();
    wait_for("what it refused is in the audit chain", WAIT_TIMEOUT, || async {
        let list = ["audit", "list", "--action", "refuse", "-o", "json"];
        let listed = harness.run(&harness.auditor, &list).await.assert_code(0).stdout();
        if listed.contains("CLOCK_AHEAD") { Ok(()) } else { Err(listed) }
    })
    .await
    .unwrap();
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_an_hour_behind_transfers_leadership_and_blocks_no_writes() {
    require::faketime();
    let mut harness = Harness::not_started_with_clocks();
    // The certificates were just issued. All clocks start ahead, so that a server that falls behind
    // still accepts them.
    for node in 1..=3 {
        harness.set_clock(node, "+7200");
    }
    harness.begin().await;
    let leader = harness.cluster.leader().await.unwrap();
    harness.set_clock(leader, "+3600");
    harness.wait_for_metric(leader, "holdfast_clock_behind", 1.0).await;
    wait_for("another server leads", WAIT_TIMEOUT, || async {
        match harness.cluster.leader().await {
            Ok(now) if now != leader => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await
    .unwrap();
    for node in 1..=3 {
        let through = harness.client_of_node(node, &harness.agent);
        through.escrow(&new_escrow(harness.device), &new_key(), None).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_with_clock_ten_years_off_gets_a_validity_error() {
    require::faketime();
    let harness = Harness::start().await;
    let offset = format!("-{TEN_YEARS}");
    let back = harness.run_at(&offset, &harness.help_desk, &["key", "reasons"]);
    let ran = tokio::time::timeout(Duration::from_secs(50), back).await.unwrap();
    assert_ne!(ran.code(), 0);
    assert!(ran.stderr().contains("not valid yet"), "{}", ran.stderr());
}
