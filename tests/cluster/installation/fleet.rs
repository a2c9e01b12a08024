//! Tests of `holdfast bench fleet`, which runs many agents in one process so that an administrator
//! can try a cluster before deploying real agents.

use holdfast_agent::config::{Config, Layer};
use holdfast_agent::providers::simulated::device::FleetDevice;
use holdfast_client::enrolment::setup_file::SetupFile;
use holdfast_devtools::local_cluster::wait_for;
use holdfast_proto::v1;
use rustix::process::Signal;

use crate::certificates::enrolment::Fleet;
use crate::exit;
use crate::support::harness::WAIT_TIMEOUT;

const DEVICES: usize = 40;

async fn devices(fleet: &Fleet) -> Vec<v1::Device> {
    let reader = fleet.harness.client(&fleet.harness.reader);
    reader.devices(1000, "", false).await.unwrap().devices
}

#[tokio::test(flavor = "multi_thread")]
async fn every_simulated_agent_is_protected_and_reports_despite_a_leader_kill() {
    let fleet = Fleet::start().await;
    fleet.admin(&["cert", "agent-ca", "create"]).await.assert_code(exit::OK);
    let count = DEVICES.to_string();
    let (token, _) = fleet.token("token", &["--group", "pilot", "--count", &count]).await;
    let token = token.display().to_string();
    let bench = ["bench", "fleet", "--devices", &count, "--clients", "8", "--seconds", "3"];
    let servers = ["--leave-test-data", "--token-file", &token, "-o", "json"];
    let args = [bench.as_slice(), &servers].concat();
    let leader = fleet.harness.cluster.leader().await.unwrap();
    let kill = async {
        wait_for("the first keys are there", WAIT_TIMEOUT, || async {
            let escrowed = devices(&fleet).await.iter().any(|device| !device.volumes.is_empty());
            if escrowed { Ok(()) } else { Err("none".to_owned()) }
        })
        .await
        .unwrap();
        fleet.harness.signal(leader, Signal::KILL);
    };
    let (ran, ()) = tokio::join!(fleet.harness.run(&fleet.harness.agent, &args), kill);
    let report = ran.assert_code(exit::OK).json();
    let phases = report["phases"].as_array().unwrap();
    assert_eq!(phases.len(), 4);
    for phase in phases {
        assert_eq!((&phase["devices"], &phase["failed"]), (&DEVICES.into(), &0.into()), "{report}");
    }
    let devices = devices(&fleet).await;
    assert_eq!(devices.len(), DEVICES);
    for device in devices {
        assert_eq!(device.compliance_status(), v1::ComplianceStatus::Compliant);
        let [volume] = &device.volumes[..] else { panic!("{device:?}") };
        let compliance = volume.compliance.as_ref().unwrap();
        assert_eq!(
            (compliance.encryption_state(), &volume.reasons[..]),
            (v1::EncryptionState::Encrypted, &[][..])
        );
        let verified = compliance.verified_key.as_ref().unwrap();
        assert_eq!((&verified.protector_id, verified.version), (&volume.protector_id, 1));
    }
}

/// Returns the sum over the three servers of the metrics whose lines contain all of `parts`.
async fn total(fleet: &Fleet, parts: &[&str]) -> u64 {
    let mut sum = 0;
    for node in 1..=3 {
        let (_, page) = fleet.harness.page(node, "/metrics").await;
        let lines = page.lines().filter(|line| parts.iter().all(|part| line.contains(part)));
        sum += lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum::<u64>();
    }
    sum
}

#[tokio::test(flavor = "multi_thread")]
async fn check_ins_resume_tls_survive_a_crash_and_do_not_bypass_the_deny_list() {
    let mut fleet = Fleet::start().await;
    fleet.admin(&["cert", "agent-ca", "create"]).await.assert_code(exit::OK);
    let (token, _) = fleet.token("token", &["--group", "pilot", "--count", "1"]).await;
    let layer = Layer {
        servers: Some(fleet.harness.cluster.endpoints().split(',').map(str::to_owned).collect()),
        node_ca: Some(fleet.harness.cluster.client_ca()),
        ..Layer::default()
    };
    let config = Config::from_layer(layer).unwrap();
    let mut device = FleetDevice::new(&config, fleet.dir("device")).unwrap();
    device.enrol(&SetupFile::read_private(&token).unwrap().token).await.unwrap();
    // A server that learns of the new agent CA replaces its TLS configuration and its ticket key.
    fleet.harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    device.call(true).await.unwrap();
    let counts = async |fleet: &Fleet| {
        let calls = async |method| total(fleet, &["holdfast_rpc_total", method]).await;
        let resumed = total(fleet, &["holdfast_client_connections_resumed_total"]).await;
        [calls("ReportCompliance").await, calls("CheckIn").await, resumed]
    };
    let last_contact = async |fleet: &Fleet| devices(fleet).await[0].last_contact_ms;
    let before = counts(&fleet).await;
    let reported_at = last_contact(&fleet).await;
    for _ in 0..2 {
        // A server that has not applied the last contact yet would ask for a full report.
        fleet.harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
        device.call(true).await.unwrap();
    }
    let after = counts(&fleet).await;
    assert_eq!([after[0] - before[0], after[1] - before[1]], [0, 2]);
    assert!(after[2] > before[2], "no session was resumed");

    let checked_in_at = last_contact(&fleet).await;
    assert!(checked_in_at > reported_at);
    for node in 1..=3 {
        fleet.harness.cluster.kill_node(node).await.unwrap();
    }
    fleet.harness.cluster.start().await.unwrap();
    assert_eq!(last_contact(&fleet).await, checked_in_at);

    device.call(true).await.unwrap();
    let contact = last_contact(&fleet).await;
    let id = devices(&fleet).await[0].device_id.clone();
    let deny = ["cert", "deny", &format!("agent/{id}"), "--reason", "stolen"];
    fleet.admin(&deny).await.assert_code(exit::OK);
    let refusal = device.call(true).await.unwrap_err().to_string();
    assert!(refusal.contains("denied"), "{refusal}");
    assert_eq!(last_contact(&fleet).await, contact);
}
