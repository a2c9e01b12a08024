//! End-to-end tests of withdrawing an agent CA: on every server, on open streams, and with a server
//! that was down.

use std::path::Path;
use std::time::Instant;

use holdfast_cli::pki::IssuedPaths;
use holdfast_client::ErrorKind;
use holdfast_core::domain::DeviceId;
use holdfast_devtools::local_cluster::wait_for;

use crate::certificates::denial::{DENIAL_TIMEOUT, connect, wait_for_stream_error, watch};
use crate::certificates::enrolment::{Fleet, paths};
use crate::exit;
use crate::support::harness::{WAIT_TIMEOUT, new_escrow, new_key};

async fn enrolled(fleet: &Fleet, name: &str) -> (DeviceId, IssuedPaths) {
    let (token, _) = fleet.single_token(name).await;
    let (device, who) = fleet.enrolled(&token, &format!("{name}-out")).await;
    fleet.escrow_on_every_node(device, &who).await;
    (device, who)
}

/// Asserts that `node` denies a device's escrow, and returns the error message.
async fn refusal(fleet: &Fleet, node: u64, device: DeviceId, who: &IssuedPaths) -> String {
    let client = fleet.harness.client_of_node(node, who);
    let refused = client.escrow(&new_escrow(device), &new_key(), None).await;
    let refused = refused.map(drop).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Denied, "{refused}");
    refused.to_string()
}

async fn renew(
    fleet: &Fleet,
    who: &IssuedPaths,
    out: &Path,
) -> crate::support::harness::CommandOutput {
    let args = ["cert", "renew-device", "--out", out.to_str().unwrap(), "-o", "json"];
    fleet.harness.run(who, &args).await
}

#[tokio::test(flavor = "multi_thread")]
async fn withdrawn_ca_is_refused_within_a_second_and_devices_can_renew_first() {
    let mut fleet = Fleet::start().await;
    fleet.admin(&["cert", "agent-ca", "create"]).await.assert_code(exit::OK);
    let (moves, old) = enrolled(&fleet, "moves").await;
    let (stays, stale) = enrolled(&fleet, "stays").await;
    let only = fleet
        .admin(&["cert", "agent-ca", "withdraw", "1", "--reason", "x"])
        .await
        .assert_code(exit::CONFLICT);
    assert!(only.stderr().contains("LAST_AGENT_CA"), "{}", only.stderr());

    fleet.admin(&["cert", "agent-ca", "create", "--replace"]).await.assert_code(exit::OK);
    // The renewal is allowed long before two thirds of the lifetime, because the certificate was
    // not issued by the newest CA.
    let next = fleet.dir("next");
    renew(&fleet, &old, &next).await.assert_code(exit::OK);
    let new = paths(&next, moves);
    fleet.escrow_on_every_node(moves, &new).await;
    let early = renew(&fleet, &new, &fleet.dir("again")).await.assert_code(exit::CONFLICT);
    assert!(early.stderr().contains("RENEWAL_TOO_EARLY"), "{}", early.stderr());

    let away = fleet.harness.cluster.leader().await.unwrap();
    fleet.harness.cluster.kill_node(away).await.unwrap();
    fleet.harness.cluster.leader().await.unwrap();
    let left: Vec<_> = (1..=3).filter(|node| *node != away).collect();
    let mut streams = Vec::new();
    for node in &left {
        streams.push(watch(&connect(&fleet.harness, *node, &stale).await).await);
    }
    let withdraw =
        ["cert", "agent-ca", "withdraw", "1", "--reason", "its key was on a stolen disk"];
    fleet.admin(&withdraw).await.assert_code(exit::OK);
    let begun = Instant::now();
    for stream in &mut streams {
        let status = wait_for_stream_error(stream).await;
        assert!(status.message().contains("agent CA 1"), "{status:?}");
    }
    assert!(begun.elapsed() < DENIAL_TIMEOUT, "{:?}", begun.elapsed());
    fleet.harness.cluster.start_node(away).await.unwrap();
    fleet.harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    for node in 1..=3 {
        for (device, who) in [(stays, &stale), (moves, &old)] {
            let message = refusal(&fleet, node, device, who).await;
            assert!(
                message.contains("AGENT_CA_WITHDRAWN") && message.contains("token"),
                "{message}"
            );
        }
    }
    fleet.escrow_on_every_node(moves, &new).await;
    renew(&fleet, &stale, &fleet.dir("late")).await.assert_code(exit::DENIED);

    // A device that missed the renewal re-enrols with a token.
    enrolled(&fleet, "back").await;
    let listed =
        fleet.admin(&["cert", "agent-ca", "list", "-o", "json"]).await.assert_code(exit::OK).json();
    let state = |n: usize| listed["agent_cas"][n]["withdrawn"].as_bool().unwrap();
    assert!(state(0) && !state(1), "{listed}");

    // A mistaken withdrawal can be undone.
    fleet.admin(&["cert", "agent-ca", "restore", "1"]).await.assert_code(exit::OK);
    wait_for("the old certificates are good again", WAIT_TIMEOUT, || async {
        let client = fleet.client(&fleet.harness.cluster.endpoints(), &stale);
        let escrowed = client.escrow(&new_escrow(stays), &new_key(), None).await;
        escrowed.map(drop).map_err(|error| error.to_string())
    })
    .await
    .unwrap();
}
