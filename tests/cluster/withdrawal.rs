//! A CA of devices that is withdrawn, from outside: on every server, on open streams, and with a server that was away.

use std::path::Path;
use std::time::Instant;

use holdfast_cli::pki::IssuedPaths;
use holdfast_client::ErrorKind;
use holdfast_core::domain::DeviceId;
use holdfast_devtools::local_cluster::wait_for;

use crate::denial::{SOON, connect, ending, watch};
use crate::enrolment::{Fleet, new_device, paths};
use crate::harness::{LIMIT, new_escrow, new_key};

async fn enrolled(fleet: &Fleet, name: &str) -> (DeviceId, IssuedPaths) {
    let device = new_device();
    let (token, _) = fleet.token(name, &["--device", &device.to_string()]).await;
    let out = fleet.dir(&format!("{name}-out"));
    fleet.enrol(&token, device, &out).await.ends_with(0);
    let who = paths(&out, device);
    fleet.escrows_everywhere(device, &who).await;
    (device, who)
}

/// What becomes of a device's escrow at one server.
async fn refusal(fleet: &Fleet, node: u64, device: DeviceId, who: &IssuedPaths) -> String {
    let client = fleet.harness.client_of_node(node, who);
    let refused = client.escrow(&new_escrow(device), &new_key(), None).await;
    let refused = refused.map(drop).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Denied, "{refused}");
    refused.to_string()
}

async fn renew(fleet: &Fleet, who: &IssuedPaths, out: &Path) -> crate::harness::Ran {
    let args = ["enrol", "renew", "--out", out.to_str().unwrap(), "-o", "json"];
    fleet.harness.run(who, &args).await
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_of_a_withdrawn_ca_are_refused_within_a_second_and_devices_move_before() {
    let mut fleet = Fleet::start().await;
    fleet.admin(&["agent-ca", "create"]).await.ends_with(0);
    let (moves, old) = enrolled(&fleet, "moves").await;
    let (stays, stale) = enrolled(&fleet, "stays").await;
    let only = fleet.admin(&["agent-ca", "withdraw", "1", "--reason", "x"]).await.ends_with(6);
    assert!(only.stderr().contains("LAST_AGENT_CA"), "{}", only.stderr());

    fleet.admin(&["agent-ca", "create", "--replace"]).await.ends_with(0);
    // Long before two thirds of its life: it is of another CA than the newest.
    let next = fleet.dir("next");
    renew(&fleet, &old, &next).await.ends_with(0);
    let new = paths(&next, moves);
    fleet.escrows_everywhere(moves, &new).await;
    let early = renew(&fleet, &new, &fleet.dir("again")).await.ends_with(6);
    assert!(early.stderr().contains("RENEWAL_TOO_EARLY"), "{}", early.stderr());

    let away = fleet.harness.cluster.leader().await.unwrap();
    fleet.harness.cluster.kill_node(away).await.unwrap();
    fleet.harness.cluster.leader().await.unwrap();
    let left: Vec<_> = (1..=3).filter(|node| *node != away).collect();
    let mut streams = Vec::new();
    for node in &left {
        streams.push(watch(&connect(&fleet.harness, *node, &stale).await).await);
    }
    let withdraw = ["agent-ca", "withdraw", "1", "--reason", "its key was on a stolen disk"];
    fleet.admin(&withdraw).await.ends_with(0);
    let begun = Instant::now();
    for stream in &mut streams {
        let status = ending(stream).await;
        assert!(status.message().contains("agent CA 1"), "{status:?}");
    }
    assert!(begun.elapsed() < SOON, "{:?}", begun.elapsed());
    fleet.harness.cluster.start_node(away).await.unwrap();
    fleet.harness.cluster.wait_same_digest(LIMIT).await.unwrap();
    for node in 1..=3 {
        for (device, who) in [(stays, &stale), (moves, &old)] {
            let said = refusal(&fleet, node, device, who).await;
            assert!(said.contains("AGENT_CA_WITHDRAWN") && said.contains("token"), "{said}");
        }
    }
    fleet.escrows_everywhere(moves, &new).await;
    renew(&fleet, &stale, &fleet.dir("late")).await.ends_with(5);

    // Who has missed it comes back with a token.
    let (token, _) = fleet.token("back", &["--device", &stays.to_string()]).await;
    let back = fleet.dir("back-out");
    fleet.enrol(&token, stays, &back).await.ends_with(0);
    fleet.escrows_everywhere(stays, &paths(&back, stays)).await;
    let listed = fleet.admin(&["agent-ca", "list", "-o", "json"]).await.ends_with(0).json();
    let state = |n: usize| listed["agent_cas"][n]["withdrawn"].as_bool().unwrap();
    assert!(state(0) && !state(1), "{listed}");

    // By mistake: as before.
    fleet.admin(&["agent-ca", "restore", "1"]).await.ends_with(0);
    wait_for("the old certificates are good again", LIMIT, || async {
        let client = fleet.client(&fleet.harness.cluster.endpoints(), &stale);
        let escrowed = client.escrow(&new_escrow(stays), &new_key(), None).await;
        escrowed.map(drop).map_err(|error| error.to_string())
    })
    .await
    .unwrap();
}
