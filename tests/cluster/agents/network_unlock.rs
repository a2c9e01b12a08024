//! Tests of the agent's bindings, with the real cryptsetup and clevis.

use holdfast_devtools::local_cluster::wait_for;
use serde_json::Value;
use tokio::process::Command;

use crate::support::harness::{WAIT_TIMEOUT, disclosure};
use crate::support::machine::{Machine, PASSPHRASE, machine};
use crate::support::require;

const CONSENT: &str = "network_unlock = true\nusers = ['CORP\\alice']\n";
/// The users stay the same, because a change of them rotates the recovery key.
const NO_CONSENT: &str = "users = ['CORP\\alice']\n";
const LOOPBACK: &str = "127.0.0.0/8";

/// Runs a script with the disk as `$0` and its passphrase as `$1`; `None` if it fails.
async fn shell(machine: &Machine, script: &str) -> Option<String> {
    let mut command = Command::new("sh");
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).kill_on_drop(true);
    command
        .args(["-ec", &format!("exec 2>/dev/null; {script}")])
        .arg(&machine.disk)
        .arg(PASSPHRASE);
    let output = tokio::time::timeout(WAIT_TIMEOUT * 3, command.output()).await.unwrap().unwrap();
    output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
}

async fn header(machine: &Machine) -> Value {
    shell(machine, "cryptsetup luksDump --dump-json-metadata $0").await.unwrap().parse().unwrap()
}

/// Returns the tokens of the agent's bindings.
async fn tokens(machine: &Machine) -> Vec<Value> {
    let header = header(machine).await;
    let all = header["tokens"].as_object().unwrap().values();
    all.filter(|token| token["holdfast"]["binding_id"].is_string()).cloned().collect()
}

async fn unlocks(machine: &Machine, token: &Value) -> bool {
    let slot = token["keyslots"][0].as_str().unwrap();
    let open = format!("cryptsetup open --test-passphrase --key-file - --key-slot {slot} $0");
    shell(machine, &format!("clevis luks pass -d $0 -s {slot} | {open}")).await.is_some()
}

async fn report(machine: &Machine) {
    machine.run(&["report"], "").await.assert_code(0);
}

/// Reports until the header has one tested binding, whose three URLs contain `part`.
async fn bound(machine: &Machine, part: &str) -> Value {
    let check = || async {
        machine.run(&["report"], "").await;
        let (status, mut tokens) = (machine.status().await, tokens(machine).await);
        let urls = shell(machine, "clevis luks list -d $0").await.unwrap_or_default();
        let is_bound = tokens.len() == 1
            && status["network_unlock"][0]["status"] == "not-at-boot"
            && urls.matches(&machine.device().to_string()).count() == 3
            && urls.contains(part);
        if is_bound { Ok(tokens.remove(0)) } else { Err(format!("{status} {urls}")) }
    };
    wait_for("the disk is bound", WAIT_TIMEOUT * 3, check).await.unwrap()
}

async fn permit(machine: &Machine, network: &str) {
    let groups = ["settings", "set", "network_unlock.groups", "pilot"];
    let args = [&groups[..], &["network_unlock.networks", network]].concat();
    machine.fleet.admin(&args).await.assert_code(0);
}

async fn protected_machine() -> Machine {
    require::tools(&["clevis-luks-pass", "curl", "jose"]);
    let machine = machine(CONSENT).await;
    let format = "printf %s \"$1\" | cryptsetup luksFormat -q --type luks2 --pbkdf pbkdf2 \
                  --pbkdf-force-iterations 1000 $0 -";
    shell(&machine, format).await.unwrap();
    machine.enrol().await;
    machine.run(&["protect", machine.disk.to_str().unwrap()], PASSPHRASE).await.assert_code(0);
    machine
}

#[tokio::test(flavor = "multi_thread")]
async fn binding_needs_both_consents_survives_a_server_and_spares_foreign_slots() {
    let mut machine = protected_machine().await;
    assert!(tokens(&machine).await.is_empty(), "the servers have not agreed");
    let foreign = r#"key=$(jose jwk gen -i '{"alg":"ECMR","crv":"P-256"}' | jose jwk pub -i-)
        jose jwk gen -i '{"alg":"ES256"}' -o $0.jwk
        echo "{\"keys\":[$key,$(jose jwk pub -i $0.jwk)]}" | jose jws sig -I- -k $0.jwk -o $0.adv
        printf %s "$1" | clevis luks bind -y -k - -d $0 tang \
            "{\"url\":\"http://192.0.2.1\",\"adv\":\"$0.adv\"}""#;
    shell(&machine, foreign).await.unwrap();
    let before = header(&machine).await;
    machine.configure(NO_CONSENT);
    permit(&machine, LOOPBACK).await;
    report(&machine).await;
    assert_eq!(header(&machine).await, before, "the machine has not agreed");

    machine.configure(CONSENT);
    let token = bound(&machine, "").await;
    machine.fleet.harness.cluster.kill_node(1).await.unwrap();
    assert!(unlocks(&machine, &token).await);

    machine.configure(NO_CONSENT);
    report(&machine).await;
    assert_eq!(header(&machine).await, before);
    assert!(machine.status().await["network_unlock"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn disclosure_replaces_the_binding_once_the_new_one_passes_its_test() {
    let machine = protected_machine().await;
    permit(&machine, LOOPBACK).await;
    let old = bound(&machine, "").await;
    permit(&machine, "192.0.2.0/24").await;
    let (harness, disk) = (&machine.fleet.harness, machine.disk().await);
    let request = disclosure(disk["key_id"].as_str().unwrap().parse().unwrap());
    harness.client(&harness.help_desk).disclose(&request).await.unwrap();
    report(&machine).await;
    let both = tokens(&machine).await;
    assert!(both.len() == 2 && both.contains(&old), "{}", machine.status().await);
    // A key rotation still has space, and the failed test causes no further binding.
    machine.run(&["rotate"], "").await.assert_code(0);
    assert_eq!(tokens(&machine).await, both);

    permit(&machine, LOOPBACK).await;
    let new = bound(&machine, "").await;
    assert!(new != old && both.contains(&new));
    let disk = machine.disk().await;
    assert_eq!(disk["opened_by"], serde_json::json!(["passphrase"]));
    assert!(!disk["findings"].to_string().contains("clevis"), "{disk}");
}

#[tokio::test(flavor = "multi_thread")]
async fn found_device_and_moved_server_cause_new_bindings() {
    let mut machine = protected_machine().await;
    permit(&machine, LOOPBACK).await;
    let (first, device) = (bound(&machine, "").await, machine.device().to_string());
    for mark in ["mark-lost", "mark-found"] {
        machine.fleet.admin(&["device", mark, &device, "--reason", "test"]).await.assert_code(0);
        assert!(!unlocks(&machine, &first).await, "{mark}");
    }
    assert_ne!(bound(&machine, "").await, first);

    let harness = &mut machine.fleet.harness;
    harness.cluster.stop_node(3).await.unwrap();
    harness.set(3, "network_unlock_address", "localhost:1");
    harness.cluster.start_node(3).await.unwrap();
    let moved = bound(&machine, "127.0.0.1:1/").await;
    assert!(unlocks(&machine, &moved).await);
}
