//! Tests of `holdfast bench fleet`, which runs many agents in one process so that an administrator
//! can try a cluster before deploying real agents.

use holdfast_devtools::local_cluster::wait_for;
use holdfast_proto::v1;
use rustix::process::Signal;

use crate::enrolment::Fleet;
use crate::harness::WAIT_TIMEOUT;

const DEVICES: usize = 40;

async fn devices(fleet: &Fleet) -> Vec<v1::Device> {
    let reader = fleet.harness.client(&fleet.harness.reader);
    reader.devices(1000, "", false).await.unwrap().devices
}

#[tokio::test(flavor = "multi_thread")]
async fn every_simulated_agent_is_protected_and_reports_despite_a_leader_kill() {
    let fleet = Fleet::start().await;
    fleet.admin(&["agent-ca", "create"]).await.assert_code(0);
    let count = DEVICES.to_string();
    let (token, _) = fleet.token("token", &["--group", "pilot", "--count", &count]).await;
    let token = token.display().to_string();
    let bench = ["bench", "fleet", "--devices", &count, "--clients", "8", "--seconds", "3"];
    let servers = ["--token-file", &token, "-o", "json"];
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
    let report = ran.assert_code(0).json();
    let phases = report["phases"].as_array().unwrap();
    assert_eq!(phases.len(), 3);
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
        let proven = compliance.proven_key.as_ref().unwrap();
        assert_eq!((&proven.protector_id, proven.version), (&volume.protector_id, 1));
    }
}
