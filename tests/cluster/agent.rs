//! The agent as a service against real servers: what it does while they are away, and after.

use std::process::Stdio;
use std::time::Duration;

use holdfast_cli::pki::{Pki, Subject};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{ClusterId, NodeId};
use holdfast_devtools::local_cluster::wait_for;
use tokio::process::Command;
use uuid::Uuid;

use crate::clocks::faketime;
use crate::enrolment::Fleet;
use crate::harness::{Harness, LIMIT, binary, set_clock};
use crate::imposter::{Imposter, Malice};
use crate::machine::{Machine, PASSPHRASE, can_encrypt, machine, machine_of, stop, ticks};

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_a_plain_disk_stays_plain_and_its_key_is_delivered_once_when_it_is_back()
{
    let Some(mut machine) = machine("[report]\njitter_s = 0\n").await else { return };
    assert_eq!(machine.enrol().await["again"], false);
    let agent = machine.start().await;
    for node in [1, 2] {
        machine.fleet.harness.cluster.kill_node(node).await.unwrap();
    }
    let disk = machine.disk.to_str().unwrap().to_owned();
    let taken = machine.run(&["protect", &disk], PASSPHRASE).await.ends_with(7);
    assert!(taken.stdout().contains("is not protected yet"), "{}", taken.stdout());
    let waiting = machine.disk().await;
    assert_eq!(waiting["standing"], "waiting-for-escrow");
    assert!(machine.is_plain());
    let shown = machine.run(&["status"], "").await.ends_with(0).stdout();
    assert!(shown.contains("waiting for escrow"), "{shown}");
    machine.run(&["status", "--check"], "").await.ends_with(7);
    // Nobody is asked once more for what they gave.
    stop(agent).await;
    let agent = machine.start().await;
    machine.becomes("waiting-for-escrow").await;
    // If the first agent got the escrow key in time, its sealed key is delivered too, and is of no use: the plaintext ended with it.
    let orphans = machine.status().await["spool"]["keys"].as_array().unwrap().len();
    assert!(orphans <= 1);

    for node in [1, 2] {
        machine.fleet.harness.cluster.start_node(node).await.unwrap();
    }
    machine.becomes("protected").await;
    assert!(!machine.is_plain());
    // Each key once: the first, and the one that takes its place because the first lay on this disk meanwhile.
    let escrows = ["audit", "list", "--action", "escrow", "-o", "json"];
    let harness = &machine.fleet.harness;
    let escrows = harness.run(&harness.auditor, &escrows).await.ends_with(0).stdout();
    let keys: Vec<_> = escrows.lines().filter(|line| line.contains("\"protector_id\"")).collect();
    assert!((1..=2).contains(&(keys.len() - orphans)), "{escrows}");
    assert_eq!(std::collections::BTreeSet::from_iter(&keys).len(), keys.len(), "{escrows}");
    stop(agent).await;
    // What it knew is there when none runs.
    let left = machine.status().await;
    assert_eq!(
        (&left["running"], &left["volumes"][0]["standing"]),
        (&false.into(), &"protected".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_whose_servers_are_away_neither_ends_nor_works_nor_fills_its_log() {
    let Some(mut machine) = machine("[report]\njitter_s = 0\n").await else { return };
    machine.enrol().await;
    for node in 1..=3 {
        machine.fleet.harness.cluster.kill_node(node).await.unwrap();
    }
    let mut agent = machine.start().await;
    let disk = machine.disk.to_str().unwrap().to_owned();
    machine.run(&["protect", &disk], PASSPHRASE).await.ends_with(7);
    let (used, lines) =
        (ticks(&agent), std::fs::read_to_string(machine.log_path()).unwrap().lines().count());
    // Not a wait for something to come true, but a measurement of what must not happen.
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(agent.try_wait().unwrap().is_none());
    let (used, log) = (ticks(&agent) - used, std::fs::read_to_string(machine.log_path()).unwrap());
    assert!(used <= 100, "{used} hundredths of a second in 20 s");
    assert!(log.lines().count() <= lines + 2, "{log}");
    assert!(machine.is_plain());
    stop(agent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_lie_of_a_server_gets_a_disk_encrypted() {
    let Some(machine) = machine("").await else { return };
    machine.enrol().await;
    let disk = machine.disk.to_str().unwrap().to_owned();
    let is_refused = async |server: &Imposter, words: &str| {
        let servers = server.address.to_string();
        let args = ["--servers", &servers, "protect", &disk];
        let told = machine.run(&args, PASSPHRASE).await.ends_with(7).stdout();
        assert!(told.contains("is not protected yet") && told.contains(words), "{words}: {told}");
        assert!(machine.is_plain(), "{words}");
        let kept = machine.run(&["status"], "").await.ends_with(0).stdout();
        assert!(kept.contains(words), "{words}: {kept}");
    };
    let server = machine.imposter(None).await;
    for (malice, words) in [
        (Malice::EscrowKey, "escrow key"),
        (Malice::Receipt, "signature"),
        (Malice::OtherReceipt, "it is for another device"),
        (Malice::Flood, "too large"),
        (Malice::Pause, "come again in ten years"),
    ] {
        server.turn_to(malice);
        is_refused(&server, words).await;
    }
    // A cluster of somebody else's.
    let pki = machine.dir.join("pki");
    let pki = Pki::init(&pki, ClusterId::new(Uuid::new_v4()), SystemClock.now()).unwrap();
    let node = Subject::Node { id: NodeId::new(1), hosts: vec!["127.0.0.1".to_owned()] };
    let identity = pki.issue(&node, 2, &machine.dir, SystemClock.now()).unwrap();
    is_refused(&machine.imposter(Some(&identity)).await, "its certificate is not valid").await;

    machine.run(&["protect", "--wait", &disk], PASSPHRASE).await.ends_with(0);
    assert!(!machine.is_plain());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_names_an_escrow_key_of_the_past_gets_no_key_also_after_a_restart() {
    let Some(machine) = machine("[report]\njitter_s = 0\n").await else { return };
    machine.enrol().await;
    let server = machine.imposter(None).await;
    let servers = ["--servers", &server.address.to_string()];
    let mut agent = machine.start_with(&servers).await;
    let disk = machine.disk.to_str().unwrap().to_owned();
    machine.run(&["protect", "--wait", &disk], PASSPHRASE).await.ends_with(0);
    machine.fleet.admin(&["operator", "rotate"]).await.ends_with(0);
    server.learns_epoch(2).await;
    machine.run(&["rotate", &disk], "").await.ends_with(0);
    let before = machine.disk().await;

    server.turn_to(Malice::OldEscrowKey);
    for restarted in [false, true] {
        if restarted {
            stop(agent).await;
            agent = machine.start_with(&servers).await;
        }
        machine.run(&["rotate", &disk], "").await;
        let disk_now = machine.disk().await;
        let says = disk_now["says"].as_str().unwrap();
        assert!(says.contains("which was named before"), "{disk_now}");
        assert_eq!(disk_now["key_id"], before["key_id"], "the key before it stays");
    }
    server.turn_to(Malice::None);
    machine.run(&["rotate", &disk], "").await.ends_with(0);
    assert_ne!(machine.disk().await["key_id"], before["key_id"]);
    stop(agent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_enrols_into_another_cluster_escrows_there() {
    let Some(mut before) = machine("").await else { return };
    before.enrol().await;
    let disk = before.disk.to_str().unwrap().to_owned();
    before.run(&["protect", "--wait", &disk], PASSPHRASE).await.ends_with(0);
    before.fleet.harness.cluster.stop().await.unwrap();

    let (dir, disk_path) = (before.dir.clone(), before.disk.clone());
    let fleet = Fleet::start().await;
    let machine = Machine { fleet, device: before.device, dir, disk: disk_path };
    machine.fleet.admin(&["agent-ca", "create"]).await.ends_with(0);
    machine.configure("");
    machine.enrol_with(&["--again"]).await;
    machine.run(&["rotate", &disk], "").await.ends_with(0);
    let escrowed = machine.fleet.audited("escrow").await;
    assert!(escrowed.contains(&machine.device.to_string()), "{escrowed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_service_renews_its_certificate_when_two_thirds_of_its_life_are_over() {
    if !can_encrypt() || !faketime() {
        return;
    }
    let fleet = Fleet::begin(Harness::not_started_with_clocks()).await;
    let machine = machine_of(fleet, "").await;
    machine.enrol().await;
    set_clock(&machine.dir.join("clock"), "+0");
    let agent = machine.start().await;
    machine.run(&["report"], "").await.ends_with(0);
    let ends = async || machine.status().await["certificate"]["not_after_ms"].as_u64().unwrap();
    let first = ends().await;
    let day = 24 * 3_600_000;
    for (clocks, later) in [("+59d", 0), ("+61d", 61 * day)] {
        for node in 1..=3 {
            machine.fleet.harness.set_clock(node, clocks);
        }
        set_clock(&machine.dir.join("clock"), clocks);
        wait_for("the certificate is what it should be", LIMIT, || async {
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
async fn the_service_moves_to_the_next_ca_of_devices_before_its_own_is_withdrawn_and_by_its_token_after()
 {
    let Some(machine) = machine("").await else { return };
    machine.enrol().await;
    let agent = machine.start().await;
    let next_ca = async || machine.fleet.admin(&["agent-ca", "create", "--replace"]).await;
    let withdraw =
        async |ca| machine.fleet.admin(&["agent-ca", "withdraw", ca, "--reason", "stolen"]).await;
    next_ca().await.ends_with(0);
    wait_for("the device has a certificate of the next CA", LIMIT, || async {
        machine.run(&["report"], "").await.ends_with(0);
        let renewed = machine.fleet.audited("renew").await;
        if renewed.contains(&machine.device.to_string()) { Ok(()) } else { Err(renewed) }
    })
    .await
    .unwrap();
    withdraw("1").await.ends_with(0);
    machine.run(&["report"], "").await.ends_with(0);

    // Withdrawn at once, while it says nothing.
    stop(agent).await;
    next_ca().await.ends_with(0);
    withdraw("2").await.ends_with(0);
    let device = machine.device.to_string();
    let (token, _) = machine.fleet.token("back", &["--device", &device]).await;
    machine.configure(&format!("token_file = {token:?}\n"));
    let agent = machine.start().await;
    wait_for("the device is back", LIMIT, || async {
        let ran = machine.run(&["report"], "").await;
        if ran.code() == 0 { Ok(()) } else { Err(ran.stderr()) }
    })
    .await
    .unwrap();
    stop(agent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_demonstration_of_the_agent_holds() {
    if !can_encrypt() {
        return;
    }
    let mut command = Command::new(binary());
    command.args(["demo", "agent"]).stdin(Stdio::null()).kill_on_drop(true);
    // What belongs to a real agent of this machine is left alone.
    let real = tempfile::tempdir().unwrap();
    command.env("HOLDFAST_AGENT_STATE_DIR", real.path());
    let told = tokio::time::timeout(LIMIT * 3, command.output()).await.unwrap().unwrap();
    let (out, err) = (String::from_utf8_lossy(&told.stdout), String::from_utf8_lossy(&told.stderr));
    assert!(told.status.success(), "{out}\n{err}");
    assert!(out.contains("no longer opens the disk"), "{out}");
    assert_eq!(std::fs::read_dir(real.path()).unwrap().count(), 0);
}
