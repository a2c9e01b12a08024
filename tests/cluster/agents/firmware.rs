//! Tests of machines whose firmware reports the same UUID, as boards do that were shipped without a
//! unique one.

use std::path::PathBuf;

use serde_json::Value;
use tokio::process::Command;

use crate::certificates::enrolment::Fleet;
use crate::exit;
use crate::support::harness::{CommandOutput, write_file};
use crate::support::machine::{agent_binary, configure};
use crate::support::require;

const UUID: &str = "4c4c4544-0042-3510-8058-b9c04f4e5232";
/// Shell script that runs its remaining arguments with a different firmware UUID and machine id,
/// which it reads from the directory in its first argument. The machine has no block devices: it
/// would otherwise report the loop devices of concurrent tests, and inherit restrictions by them.
pub(crate) const FAKE_IDS_SCRIPT: &str = r#"
    set -e; dir=$0
    mount -t tmpfs none /sys/class; mkdir -p /sys/class/block /sys/class/dmi/id
    cp "$dir/product_uuid" /sys/class/dmi/id/; mount --bind "$dir/machine-id" /etc/machine-id
    # systemd-creds replaces a host key of another machine id, and other tests use the real one.
    mkdir -p "$dir/systemd" /var/lib/systemd; mount --bind "$dir/systemd" /var/lib/systemd
    exec "$@""#;

/// A machine that shares its firmware UUID with others and has its own machine id.
struct SharedUuidMachine<'a>(&'a Fleet, PathBuf);

impl<'a> SharedUuidMachine<'a> {
    fn new(fleet: &'a Fleet, name: &str) -> Self {
        let dir = fleet.dir(name);
        std::fs::create_dir(&dir).unwrap();
        configure(fleet, &dir, "");
        write_file(&dir.join("product_uuid"), UUID.as_bytes());
        let id = uuid::Uuid::new_v4().simple().to_string();
        write_file(&dir.join("machine-id"), id.as_bytes());
        Self(fleet, dir)
    }

    async fn run(&self, args: &[&str]) -> CommandOutput {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", FAKE_IDS_SCRIPT]).arg(&self.1);
        command.arg(agent_binary()).arg("--config").arg(self.1.join("agent.toml"));
        let harness = &self.0.harness;
        harness.run_as(&mut command, &harness.agent, args, "").await
    }

    /// Sends a report, and returns the device id that the agent uses afterwards.
    async fn report(&self) -> String {
        self.run(&["report"]).await.assert_code(exit::OK);
        let status = self.run(&["status", "-o", "json"]).await.assert_code(exit::OK).json();
        assert!(status["faults"].as_array().unwrap().is_empty(), "{status}");
        status["device_id"].as_str().unwrap().to_owned()
    }
}

pub(crate) async fn devices(fleet: &Fleet, filter: &[&str]) -> Vec<Value> {
    let args = [&["device", "list", "-o", "json"], filter].concat();
    let listed = fleet.admin(&args).await.assert_code(exit::OK).json();
    listed["devices"].as_array().unwrap().clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_with_the_same_firmware_uuid_become_separate_devices() {
    require::root();
    let fleet = Fleet::start().await;
    fleet.admin(&["cert", "agent-ca", "create"]).await.assert_code(exit::OK);
    let (token, _) = fleet.token("token", &["--group", "pilot", "--count", "9"]).await;
    let enrol = ["enrol", token.to_str().unwrap()];
    let one = SharedUuidMachine::new(&fleet, "one");
    let two = SharedUuidMachine::new(&fleet, "two");
    for twin in [&one, &two] {
        twin.run(&enrol).await.assert_code(exit::OK);
    }
    let own = [one.report().await, two.report().await];
    assert!(own[0] != own[1] && !own.contains(&UUID.to_owned()), "{own:?}");
    assert_eq!([one.report().await, two.report().await], own, "and so it stays");

    // A copy of the disk with another machine id does not act as the original.
    write_file(&two.1.join("machine-id"), uuid::Uuid::new_v4().simple().to_string().as_bytes());
    assert_ne!(two.run(&["report"]).await.code(), exit::OK);
    two.run(&enrol).await.assert_code(exit::OK);
    assert!(!own.contains(&two.report().await));
    assert_eq!(devices(&fleet, &["--search", UUID, "--state", "active"]).await.len(), 3);
}
