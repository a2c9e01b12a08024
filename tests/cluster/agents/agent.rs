//! Tests of the agent service against real servers, during and after a server outage.

use std::process::Stdio;
use std::time::Duration;

use holdfast_cli::pki::{Pki, Subject};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{ClusterId, NodeId};
use holdfast_devtools::local_cluster::wait_for;
use tokio::process::Command;
use uuid::Uuid;

use crate::certificates::enrolment::Fleet;
use crate::exit;
use crate::support::harness::{Harness, WAIT_TIMEOUT, binary, set_clock};
use crate::support::imposter::{Attack, Imposter};
use crate::support::machine::{
    Machine, PASSPHRASE, cpu_ticks, machine, machine_of, require_encryption, stop,
};
use crate::support::require;

#[tokio::test(flavor = "multi_thread")]
async fn without_quorum_disk_stays_unencrypted_and_key_is_later_escrowed_once() {
    let mut machine = machine("[report]\njitter_s = 0\n").await;
    assert_eq!(machine.enrol().await["enrolment"], "enrolled");
    let agent = machine.start().await;
    for node in [1, 2] {
        machine.fleet.harness.cluster.kill_node(node).await.unwrap();
    }
    let disk = machine.disk.to_str().unwrap().to_owned();
    let taken = machine.run(&["protect", &disk], PASSPHRASE).await.assert_code(exit::PARTIAL);
    assert!(taken.stdout().contains("is not protected yet"), "{}", taken.stdout());
    let waiting = machine.disk().await;
    assert_eq!(waiting["status"], "waiting-for-escrow");
    assert!(machine.is_unencrypted());
    let shown = machine.run(&["status"], "").await.assert_code(exit::OK).stdout();
    assert!(shown.contains("waiting for escrow"), "{shown}");
    machine.run(&["status", "--check"], "").await.assert_code(exit::PARTIAL);
    // After a restart, the agent does not ask for the passphrase again.
    stop(agent).await;
    let agent = machine.start().await;
    machine.wait_for_disk_status("waiting-for-escrow").await;
    // If the first agent process fetched the escrow key in time, its spooled key is delivered too.
    // That key is useless, because its plaintext was lost when the process ended.
    let orphans = machine.status().await["spool"]["keys"].as_array().unwrap().len();
    assert!(orphans <= 1);

    for node in [1, 2] {
        machine.fleet.harness.cluster.start_node(node).await.unwrap();
    }
    machine.wait_for_disk_status("protected").await;
    assert!(!machine.is_unencrypted());
    // Each key is escrowed once: the first key, and the key that replaces it because the first was
    // stored on this disk in the meantime.
    let escrows = ["audit", "list", "--action", "escrow", "-o", "json"];
    let harness = &machine.fleet.harness;
    let escrows = harness.run(&harness.auditor, &escrows).await.assert_code(exit::OK).stdout();
    let keys: Vec<_> = escrows.lines().filter(|line| line.contains("\"protector_id\"")).collect();
    assert!((1..=2).contains(&(keys.len() - orphans)), "{escrows}");
    assert_eq!(std::collections::BTreeSet::from_iter(&keys).len(), keys.len(), "{escrows}");
    stop(agent).await;
    // The last known status is available while no agent is running.
    let left = machine.status().await;
    assert_eq!(
        (&left["running"], &left["volumes"][0]["status"]),
        (&false.into(), &"protected".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn service_stays_running_idle_and_quiet_while_servers_are_down() {
    let mut machine = machine("[report]\njitter_s = 0\n").await;
    machine.enrol().await;
    for node in 1..=3 {
        machine.fleet.harness.cluster.kill_node(node).await.unwrap();
    }
    let mut agent = machine.start().await;
    let disk = machine.disk.to_str().unwrap().to_owned();
    machine.run(&["protect", &disk], PASSPHRASE).await.assert_code(exit::PARTIAL);
    let used = cpu_ticks(&agent);
    let lines = std::fs::read_to_string(machine.log_path()).unwrap().lines().count();
    // This sleep is a measurement window for something that must not happen, not a wait for a
    // condition.
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(agent.try_wait().unwrap().is_none());
    let used = cpu_ticks(&agent) - used;
    let log = std::fs::read_to_string(machine.log_path()).unwrap();
    assert!(used <= 100, "{used} hundredths of a second in 20 s");
    assert!(log.lines().count() <= lines + 2, "{log}");
    assert!(machine.is_unencrypted());
    stop(agent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn malicious_server_cannot_get_a_disk_encrypted() {
    let machine = machine("").await;
    machine.enrol().await;
    let disk = machine.disk.to_str().unwrap().to_owned();
    let assert_refused = async |server: &Imposter, words: &str| {
        let servers = server.address.to_string();
        let args = ["--servers", &servers, "protect", &disk];
        let output = machine.run(&args, PASSPHRASE).await.assert_code(exit::PARTIAL).stdout();
        assert!(
            output.contains("is not protected yet") && output.contains(words),
            "{words}: {output}"
        );
        assert!(machine.is_unencrypted(), "{words}");
        let kept = machine.run(&["status"], "").await.assert_code(exit::OK).stdout();
        assert!(kept.contains(words), "{words}: {kept}");
    };
    let server = machine.imposter(None).await;
    for (malice, words) in [
        (Attack::EscrowKey, "escrow key"),
        (Attack::Receipt, "signature"),
        (Attack::OtherReceipt, "it is for another device"),
        (Attack::Flood, "too large"),
        (Attack::Pause, "come again in ten years"),
    ] {
        server.set_attack(malice);
        assert_refused(&server, words).await;
    }
    // A server with a certificate of a different cluster.
    let pki = machine.dir.join("pki");
    let pki = Pki::init(&pki, ClusterId::new(Uuid::new_v4()), SystemClock.now()).unwrap();
    let node = Subject::Node { id: NodeId::new(1), hosts: vec!["127.0.0.1".to_owned()] };
    let identity = pki.issue(&node, 2, &machine.dir, SystemClock.now()).unwrap();
    assert_refused(&machine.imposter(Some(&identity)).await, "its certificate is not valid").await;

    machine.run(&["protect", "--wait", &disk], PASSPHRASE).await.assert_code(exit::OK);
    assert!(!machine.is_unencrypted());
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_escrow_key_is_rejected_even_after_an_agent_restart() {
    let machine = machine("[report]\njitter_s = 0\n").await;
    machine.enrol().await;
    let server = machine.imposter(None).await;
    let servers = ["--servers", &server.address.to_string()];
    let mut agent = machine.start_with(&servers).await;
    let disk = machine.disk.to_str().unwrap().to_owned();
    machine.run(&["protect", "--wait", &disk], PASSPHRASE).await.assert_code(exit::OK);
    machine.fleet.admin(&["escrow-key", "rotate"]).await.assert_code(exit::OK);
    server.wait_for_epoch(2).await;
    machine.run(&["rotate", &disk], "").await.assert_code(exit::OK);
    let before = machine.disk().await;

    server.set_attack(Attack::OldEscrowKey);
    for restarted in [false, true] {
        if restarted {
            stop(agent).await;
            agent = machine.start_with(&servers).await;
        }
        machine.run(&["rotate", &disk], "").await;
        let disk_now = machine.disk().await;
        let message = disk_now["summary"].as_str().unwrap();
        assert!(message.contains("which was seen before"), "{disk_now}");
        assert_eq!(disk_now["key_id"], before["key_id"], "the key before it stays");
    }
    server.set_attack(Attack::None);
    machine.run(&["rotate", &disk], "").await.assert_code(exit::OK);
    assert_ne!(machine.disk().await["key_id"], before["key_id"]);
    stop(agent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn device_enrolled_into_another_cluster_escrows_there() {
    let mut before = machine("").await;
    before.enrol().await;
    let disk = before.disk.to_str().unwrap().to_owned();
    before.run(&["protect", "--wait", &disk], PASSPHRASE).await.assert_code(exit::OK);
    before.fleet.harness.cluster.stop().await.unwrap();

    let dir = before.dir.clone();
    let disk_path = before.disk.clone();
    let fleet = Fleet::start().await;
    let machine = Machine { fleet, dir, disk: disk_path };
    machine.fleet.admin(&["cert", "agent-ca", "create"]).await.assert_code(exit::OK);
    machine.configure("");
    machine.enrol_with(&["--again"]).await;
    machine.run(&["rotate", &disk], "").await.assert_code(exit::OK);
    let escrowed = machine.fleet.audit_records("escrow").await;
    assert!(escrowed.contains(&machine.device().to_string()), "{escrowed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn service_renews_certificate_after_two_thirds_of_its_lifetime() {
    require_encryption();
    require::faketime();
    let fleet = Fleet::begin(Harness::not_started_with_clocks()).await;
    let machine = machine_of(fleet, "").await;
    machine.enrol().await;
    set_clock(&machine.dir.join("clock"), "+0");
    let agent = machine.start().await;
    machine.run(&["report"], "").await.assert_code(exit::OK);
    let ends = async || machine.status().await["certificate"]["not_after_ms"].as_u64().unwrap();
    let first = ends().await;
    let day = 24 * 3_600_000;
    for (clocks, later) in [("+59d", 0), ("+61d", 61 * day)] {
        for node in 1..=3 {
            machine.fleet.harness.set_clock(node, clocks);
        }
        set_clock(&machine.dir.join("clock"), clocks);
        wait_for("the certificate is what it should be", WAIT_TIMEOUT, || async {
            machine.run(&["report"], "").await;
            let more = ends().await - first;
            if more.abs_diff(later) < day { Ok(()) } else { Err(format!("{more} ms more")) }
        })
        .await
        .unwrap();
    }
    stop(agent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn service_moves_to_next_agent_ca_by_renewal_or_after_withdrawal_by_token() {
    let machine = machine("").await;
    machine.enrol().await;
    let agent = machine.start().await;
    let next_ca = async || machine.fleet.admin(&["cert", "agent-ca", "create", "--replace"]).await;
    let withdraw = async |ca| {
        machine.fleet.admin(&["cert", "agent-ca", "withdraw", ca, "--reason", "stolen"]).await
    };
    next_ca().await.assert_code(exit::OK);
    wait_for("the device has a certificate of the next CA", WAIT_TIMEOUT, || async {
        machine.run(&["report"], "").await.assert_code(exit::OK);
        let renewed = machine.fleet.audit_records("renew").await;
        if renewed.contains(&machine.device().to_string()) { Ok(()) } else { Err(renewed) }
    })
    .await
    .unwrap();
    withdraw("1").await.assert_code(exit::OK);
    machine.run(&["report"], "").await.assert_code(exit::OK);

    // The CA is replaced and withdrawn immediately, while the agent is offline.
    stop(agent).await;
    next_ca().await.assert_code(exit::OK);
    withdraw("2").await.assert_code(exit::OK);
    let (token, _) = machine.fleet.single_token("back").await;
    machine.configure(&format!("token_file = {token:?}\n"));
    let agent = machine.start().await;
    wait_for("the device is back", WAIT_TIMEOUT, || async {
        let ran = machine.run(&["report"], "").await;
        if ran.code() == exit::OK { Ok(()) } else { Err(ran.stderr()) }
    })
    .await
    .unwrap();
    stop(agent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_demo_succeeds() {
    require_encryption();
    let mut command = Command::new(binary());
    command.args(["demo", "agent"]).stdin(Stdio::null()).kill_on_drop(true);
    // The demo must not touch the state of a real agent on this machine.
    let real = tempfile::tempdir().unwrap();
    command.env("HOLDFAST_AGENT_STATE_DIR", real.path());
    let output = tokio::time::timeout(WAIT_TIMEOUT * 3, command.output()).await.unwrap().unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{out}\n{err}");
    assert!(out.contains("no longer opens the disk"), "{out}");
    assert_eq!(std::fs::read_dir(real.path()).unwrap().count(), 0);
}
