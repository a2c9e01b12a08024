//! Tests a mainboard replacement with a real agent: the firmware UUID changes, and the disk and the
//! agent's state stay.

use std::process::Stdio;

use holdfast_core::domain::Role;
use holdfast_devtools::local_cluster::wait_for;
use serde_json::Value;
use tokio::process::{Child, Command};
use uuid::Uuid;

use crate::agents::firmware::FAKE_IDS_SCRIPT;
use crate::exit;
use crate::support::harness::{CommandOutput, WAIT_TIMEOUT, operator, write_file};
use crate::support::machine::{Machine, PASSPHRASE, agent_binary, configure, machine, stop};

/// Returns a command that runs the agent with the firmware UUID of the current mainboard.
fn agent(machine: &Machine) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", FAKE_IDS_SCRIPT]).arg(&machine.dir);
    command.arg(agent_binary()).arg("--config").arg(machine.dir.join("agent.toml"));
    command
}

/// Installs a new mainboard, enrols it in `group` and starts the agent. Returns the device id.
async fn boot_new_mainboard(machine: &Machine, group: &str) -> (String, Child) {
    let id = Uuid::new_v4().to_string();
    let fleet = &machine.fleet;
    write_file(&machine.dir.join("product_uuid"), id.as_bytes());
    let (token, _) = fleet.token(group, &["--group", group, "--count", "1"]).await;
    let enrol = ["enrol", token.to_str().unwrap()];
    fleet
        .harness
        .run_as(&mut agent(machine), &fleet.harness.agent, &enrol, "")
        .await
        .assert_code(exit::OK);
    let log = std::fs::File::create(machine.log_path()).unwrap();
    let mut command = agent(machine);
    let child = command.arg("run").stdin(Stdio::null()).stderr(log).kill_on_drop(true).spawn();
    wait_for("the agent answers", WAIT_TIMEOUT, || async {
        let socket = tokio::net::UnixStream::connect(machine.dir.join("agent.sock")).await;
        socket.map(drop).map_err(|error| error.to_string())
    })
    .await
    .unwrap();
    (machine.device().to_string(), child.unwrap())
}

/// Waits until a device is compliant with a verified key, and returns its volume.
async fn protected_volume(machine: &Machine, id: &str) -> Value {
    let found = wait_for("the device has a verified key", WAIT_TIMEOUT * 3, || async {
        machine.run(&["report"], "").await;
        let shown = machine.fleet.admin(&["device", "show", id, "-o", "json"]).await.stdout();
        let shown: Value = serde_json::from_str(&shown).map_err(|error| error.to_string())?;
        let volumes = shown["device"]["volumes"].as_array().ok_or_else(|| shown.to_string())?;
        let is_done = |one: &&Value| one["key_version"] != 0 && one["verified_at_ms"] != 0;
        volumes.iter().find(is_done).cloned().ok_or_else(|| shown.to_string())
    });
    let log = || std::fs::read_to_string(machine.log_path()).unwrap();
    found.await.unwrap_or_else(|error| panic!("{error}\n{}", log()))
}

async fn disclose(machine: &Machine, volume: &Value) -> CommandOutput {
    let harness = &machine.fleet.harness;
    let key = volume["protector_id"].as_str().unwrap();
    let args =
        ["key", "disclose", key, "--reason", "LOST_PIN", "--user", "CORP\\eve", "-o", "json"];
    harness.run(&harness.help_desk, &args).await
}

fn unlocks(machine: &Machine, disclosed: &Value) -> bool {
    let file = machine.dir.join("disclosed");
    write_file(&file, disclosed["recovery_key"].as_str().unwrap().as_bytes());
    let mut open = std::process::Command::new("cryptsetup");
    open.args(["open", "--test-passphrase", "--key-file"]).arg(file).arg(&machine.disk);
    open.status().unwrap().success()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_mainboard_gets_a_working_key_and_keeps_dual_control() {
    let machine = machine("").await;
    let fleet = &machine.fleet;
    let harness = &machine.fleet.harness;
    let ruth = harness.cluster.operator(&operator("ruth")).unwrap();
    harness.cluster.grant(&operator("ruth"), &[Role::Administrator]).await.unwrap();
    fleet.admin(&["device", "group", "create", "vip"]).await.assert_code(exit::OK);
    fleet.harness.set_dual_control("vip").await;
    configure(fleet, &machine.dir, "host_name = \"laptop\"\n[report]\njitter_s = 0\n");
    write_file(&machine.dir.join("machine-id"), Uuid::new_v4().simple().to_string().as_bytes());
    let (old, running) = boot_new_mainboard(&machine, "vip").await;
    machine.run(&["protect", machine.disk.to_str().unwrap()], PASSPHRASE).await;
    machine.wait_for_disk_status("protected").await;
    let before = protected_volume(&machine, &old).await;
    stop(running).await;

    let (new, running) = boot_new_mainboard(&machine, "repaired").await;
    let volume = protected_volume(&machine, &new).await;
    stop(running).await;
    assert!(disclose(&machine, &volume).await.stderr().contains("APPROVAL_REQUIRED"));
    let show =
        async |device: &str| fleet.admin(&["device", "show", device]).await.assert_code(exit::OK);
    let shown = show(&new).await.stdout();
    let id = volume["volume_id"].as_str().unwrap();
    assert!(
        shown.contains(&format!("{old} (laptop) through volume {id}: dual control")),
        "{shown}"
    );
    let shown = show(&old).await.stdout();
    assert!(shown.contains(&format!("Volume {id} is now in device {new}")), "{shown}");
    assert!(
        shown.contains("is unknown") && shown.contains("another device has reported"),
        "{shown}"
    );
    let find = ["key", "find", before["protector_id"].as_str().unwrap()];
    let shown = harness.run(&harness.help_desk, &find).await.assert_code(exit::OK).stdout();
    assert!(shown.contains(&format!("by the volume id {id}")) && !shown.contains(&new), "{shown}");

    fleet.admin(&["device", "merge", &new, &new]).await.assert_code(exit::USAGE);
    harness.agree(&["device", "merge", &old, &new]).await;
    fleet.admin(&["device", "merge", &old, &new]).await.assert_code(exit::CONFLICT);
    assert!(show("laptop").await.stdout().contains("through a merge"));
    let history = fleet.admin(&["key", "history", "--device", "laptop", "-o", "json"]).await;
    let history = history.assert_code(exit::OK).stdout();
    assert!(history.contains(&old) && history.contains(&new), "{history}");

    fleet.admin(&["device", "unmerge", &old]).await.assert_code(exit::PENDING);
    fleet
        .admin(&["device", "end-inheritance", id, "--device", &new])
        .await
        .assert_code(exit::PENDING);
    for change in ["4", "5"] {
        assert!(disclose(&machine, &volume).await.stderr().contains("APPROVAL_REQUIRED"));
        harness.run(&ruth, &["approval", "change", "approve", change]).await.assert_code(exit::OK);
    }
    assert!(unlocks(&machine, &disclose(&machine, &volume).await.assert_code(exit::OK).json()));
    assert!(fleet.audit_records("inheritance-begin").await.contains(&old));
}
