//! Tests the keys of exact clones, with real agents and cryptsetup.

use serde_json::Value;
use uuid::Uuid;

use crate::agents::key_status::disclose;
use crate::exit;
use crate::support::machine::{Machine, PASSPHRASE, machine, stop};

/// Returns the device's keys, newest first.
async fn keys(machine: &Machine) -> Vec<Value> {
    let harness = &machine.fleet.harness;
    let id = machine.device().to_string();
    let args = ["key", "history", "--device", &id, "-o", "json"];
    let history = harness.run(&harness.help_desk, &args).await.assert_code(exit::OK).json();
    history["keys"].as_array().unwrap().clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn clones_stop_rotating_and_the_key_of_each_is_offered() {
    let mut machine = machine("").await;
    machine.enrol().await;
    let protect = ["protect", "--wait", machine.disk.to_str().unwrap()];
    machine.run(&protect, PASSPHRASE).await.assert_code(exit::OK);
    let dirs = [machine.dir.clone(), machine.fleet.dir(&Uuid::new_v4().to_string())];
    assert!(std::process::Command::new("cp").arg("-a").args(&dirs).status().unwrap().success());
    let select = |machine: &mut Machine, clone: usize| {
        (machine.dir, machine.disk) = (dirs[clone].clone(), dirs[clone].join("disk"));
    };
    let mut agents = Vec::new();
    for clone in [0, 1] {
        select(&mut machine, clone);
        std::fs::remove_file(machine.dir.join("state/care.json")).unwrap();
        machine.configure(&format!("volumes = [{:?}]\n", machine.disk));
        agents.push(machine.start().await);
    }
    machine.run(&["rotate"], "").await.assert_code(exit::OK);
    let mut counts = Vec::new();
    for clone in [0, 1].repeat(6) {
        select(&mut machine, clone);
        machine.run(&["report"], "").await.assert_code(exit::OK);
        counts.push(keys(&machine).await.len());
    }
    assert_eq!(counts[5], counts[11], "{counts:?}");

    let mut offered = keys(&machine).await;
    offered.retain(|key| key["status"] == "verified");
    assert_eq!(offered.len(), 2, "{offered:?}");
    for clone in [0, 1] {
        select(&mut machine, clone);
        let id = machine.disk().await["key_id"].as_str().unwrap().to_owned();
        assert!(offered.iter().any(|key| key["protector_id"] == *id), "{id}: {offered:?}");
        let (unlocks, warning) = disclose(&machine, &id).await;
        assert!(unlocks && warning.contains("only one of several machines"), "{warning}");
    }
    for agent in agents {
        stop(agent).await;
    }
}
