//! Tests of the addresses that the agent learns from the servers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;
use tokio::net::{TcpListener, TcpStream};

use crate::certificates::enrolment::Fleet;
use crate::exit;
use crate::support::harness::{Harness, WAIT_TIMEOUT};
use crate::support::machine::{Machine, PASSPHRASE, machine, machine_of, require_encryption, stop};

#[tokio::test(flavor = "multi_thread")]
async fn agent_reports_and_escrows_after_all_three_servers_were_replaced() {
    let mut machine = machine("").await;
    machine.enrol().await;
    let agent = machine.start().await;
    machine.run(&["report"], "").await.assert_code(exit::OK);
    let mut silent_hosts = Vec::new();
    for (old, new) in [(1, 4), (2, 5), (3, 6)] {
        let harness = &mut machine.fleet.harness;
        harness.cluster.add_node(new).unwrap();
        let spec = harness.cluster.spec(new).unwrap();
        let address = spec.client_address.replace("127.0.0.1", "localhost");
        harness.set(new, "client_address", &address);
        harness.cluster.start_node(new).await.unwrap();
        let node = format!("{new}={address},{}", spec.peer_address);
        machine
            .fleet
            .admin(&["cluster", "replace", &old.to_string(), &node])
            .await
            .assert_code(exit::OK);
        let cluster = &mut machine.fleet.harness.cluster;
        cluster.kill_node(old).await.unwrap();
        cluster.wait_caught_up(new, WAIT_TIMEOUT).await.unwrap();
        // The report is unchanged, so the agent sends a check-in.
        machine.run(&["report"], "").await.assert_code(exit::OK);
        let learned = machine.status().await["server_addresses"].clone();
        assert!(learned.as_array().unwrap().contains(&json!(address)), "{learned}");
        silent_hosts.push(machine.fleet.harness.cluster.spec(old).unwrap().client_address);
    }
    stop(agent).await;
    // The enrolled addresses accept connections, and never respond.
    let bind = |address: &String| std::net::TcpListener::bind(address).unwrap();
    let _silent: Vec<_> = silent_hosts.iter().map(bind).collect();
    let agent = machine.start().await;
    machine.run(&["report"], "").await.assert_code(exit::OK);
    let disk = machine.disk.to_str().unwrap();
    machine.run(&["protect", "--wait", disk], PASSPHRASE).await.assert_code(exit::OK);
    assert!(machine.fleet.audit_records("escrow").await.contains(&machine.device().to_string()));
    let learned = machine.status().await["server_addresses"].to_string();
    assert!(learned.matches("localhost").count() == 3 && !learned.contains("127."), "{learned}");
    stop(agent).await;
    assert_wrong_public_address_is_survived(&mut machine).await;
}

/// Gives the servers 4 to 6 a public address at which nothing listens, and asserts that the agent
/// still reports after it has learned that address.
async fn assert_wrong_public_address_is_survived(machine: &mut Machine) {
    let harness = &mut machine.fleet.harness;
    harness.reconfigure(|config| {
        config.insert("public_addresses".to_owned(), vec!["localhost:1"].into());
    });
    for node in 4..=6 {
        harness.cluster.stop_node(node).await.unwrap();
        harness.cluster.start_node(node).await.unwrap();
        harness.cluster.wait_caught_up(node, WAIT_TIMEOUT).await.unwrap();
    }
    for _ in 0..2 {
        machine.run(&["report"], "").await.assert_code(exit::OK);
        assert_eq!(machine.status().await["server_addresses"], json!(["localhost:1"]));
    }
}

/// Forwards all connections to `server`, and counts them.
async fn forward(listener: TcpListener, server: String, connections: Arc<AtomicUsize>) {
    loop {
        let (mut client, _) = listener.accept().await.unwrap();
        connections.fetch_add(1, Ordering::Relaxed);
        let mut server = TcpStream::connect(&server).await.unwrap();
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_that_enrolled_at_a_public_address_learns_and_uses_no_other() {
    require_encryption();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let public: SocketAddr = listener.local_addr().unwrap();
    let harness = Harness::not_started();
    harness.reconfigure(|config| {
        config.insert("public_addresses".to_owned(), vec![public.to_string()].into());
    });
    let server = harness.cluster.spec(1).unwrap().client_address;
    let connections = Arc::default();
    let proxy = tokio::spawn(forward(listener, server, Arc::clone(&connections)));
    let machine = machine_of(Fleet::begin(harness).await, "").await;
    machine.enrol().await;
    for _ in 0..3 {
        let before = connections.load(Ordering::Relaxed);
        machine.run(&["report"], "").await.assert_code(exit::OK);
        assert!(connections.load(Ordering::Relaxed) > before);
        assert_eq!(machine.status().await["server_addresses"], json!([public.to_string()]));
    }
    proxy.abort();
}
