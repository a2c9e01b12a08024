//! Tests of `holdfast-agent enrol FILE`. `rollout.sh` covers the service, chroots and proxies.

use std::path::Path;

use holdfast_client::enrolment::setup_file::SetupFile;
use holdfast_core::crypto::testing::TestCa;
use tokio::process::Command;

use crate::certificates::enrolment::Fleet;
use crate::exit;
use crate::support::harness::{CommandOutput, write_file};
use crate::support::machine::{agent_binary, machine_of, require_encryption, stop};

/// Runs `enrol` with the set-up file on standard input, and all of the agent's files in `dir`.
async fn enrol(fleet: &Fleet, dir: &Path, setup: &str) -> CommandOutput {
    let mut command = Command::new(agent_binary());
    command.arg("--config").arg(dir.join("etc/agent.toml"));
    command.arg("--state-dir").arg(dir.join("state")).arg("--socket").arg(dir.join("socket"));
    let args = ["enrol", "-", "-o", "json"];
    fleet.harness.run_as(&mut command, &fleet.harness.agent, &args, setup).await
}

#[tokio::test(flavor = "multi_thread")]
async fn setup_file_is_the_whole_configuration_and_can_be_applied_again() {
    let fleet = Fleet::start().await;
    fleet.admin(&["cert", "agent-ca", "create"]).await.assert_code(exit::OK);
    fleet.admin(&["device", "group", "create", "pilot"]).await.assert_code(exit::OK);
    let create = ["token", "create", "--group", "pilot", "--count", "1"];
    let setup = fleet.admin(&create).await.assert_code(exit::OK).stdout();
    let dir = fleet.dir("laptop");
    std::fs::create_dir(&dir).unwrap();
    let config = dir.join("etc/agent.toml");
    let run = async |setup: &str| enrol(&fleet, &dir, setup).await;

    let token = setup.parse::<SetupFile>().unwrap().token.expose_text();
    let unknown = setup.replace(token.as_str(), &format!("holdfast-enrol-v1:{}", "0".repeat(96)));
    let too_large = format!("{setup}#{}", "x".repeat(64 * 1024 - setup.len()));
    for (bad, why) in
        [(unknown, "UNKNOWN_TOKEN"), (token.to_string(), "TOML"), (too_large, "65536")]
    {
        let refused = run(&bad).await.stderr();
        assert!(refused.contains(why) && !config.exists(), "{refused}");
    }

    let first = run(&setup).await.assert_code(exit::OK).json();
    assert_eq!((&first["enrolment"], &first["changed"]), (&"enrolled".into(), &true.into()));
    assert!(!dir.join("state/setup.toml").exists(), "the token does not stay on the device");
    let second = run(&setup).await.assert_code(exit::OK).json();
    assert_eq!(second["enrolment"], "already_enrolled");
    assert_eq!(second["changed"], false);

    // New addresses replace the old ones, and the administrator's own lines stay.
    let own = "# A comment.\n[report]\nevery_s = 600\n";
    let written = std::fs::read_to_string(&config).unwrap();
    write_file(&config, format!("{written}{own}").as_bytes());
    let moved = setup.replace("servers = [", "servers = [\"localhost:1\", ");
    assert_eq!(run(&moved).await.assert_code(exit::OK).json()["changed"], true);
    let updated = std::fs::read_to_string(&config).unwrap();
    assert!(updated.contains("localhost:1") && updated.ends_with(own), "{updated}");

    let node_ca = TestCa::new("node").authority();
    let foreign = SetupFile { node_ca, ..setup.parse().unwrap() }.expose_text();
    assert!(run(&foreign).await.assert_code(exit::CONFLICT).stderr().contains("another cluster"));
    assert_eq!(std::fs::read_to_string(&config).unwrap(), updated);
}

#[tokio::test(flavor = "multi_thread")]
async fn deferred_enrolment_is_completed_by_the_service_which_then_removes_the_token() {
    require_encryption();
    let machine = machine_of(Fleet::start().await, "").await;
    assert_eq!(machine.enrol_with(&["--defer"]).await["enrolment"], "pending");
    let pending = machine.dir.join("state/setup.toml");
    assert!(pending.exists());
    let agent = machine.start().await;
    machine.wait_for_certificate_status(None).await;
    assert!(!pending.exists());
    stop(agent).await;
}
