//! Tests of the audit checkpoints of three servers: delivery to a syslog server that restarts, and
//! detection of a cluster that was rolled back to an older state.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_client::Client;
use holdfast_core::faults::FaultKind;
use holdfast_devtools::local_cluster::{LocalNode, http_get, wait_for};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::exit;
use crate::support::backups::copy_dir;
use crate::support::harness::{Harness, WAIT_TIMEOUT, disclosure, new_escrow, new_key, write_file};

/// Returns a path next to the data directory of a node.
fn sibling_path(node: &LocalNode, name: &str) -> PathBuf {
    node.data_dir().with_file_name(name)
}

/// Starts servers with additional lines in the `audit` table of their configuration files.
async fn with_audit(lines: impl Fn(&LocalNode) -> String) -> Harness {
    Harness::start_mounted(toml::Table::new(), |cluster| {
        for node in cluster.nodes() {
            let mut file = std::fs::File::options().append(true).open(node.config_path()).unwrap();
            write!(file, "\n[audit]\ncheckpoint_records = 1\n{}\n", lines(node)).unwrap();
        }
        Vec::new()
    })
    .await
}

/// Waits until a server's metrics page contains `line`.
async fn wait_for_metric_line(node: &LocalNode, line: &str) {
    let address = node.ports().http_address();
    wait_for(line, WAIT_TIMEOUT, || async {
        let page = http_get(&address, "/metrics").await.map_err(|error| error.to_string())?.body;
        if page.lines().any(|found| found == line) { Ok(()) } else { Err(page) }
    })
    .await
    .unwrap();
}

/// A syslog server that runs until it is dropped.
struct SyslogServer {
    port: u16,
    received: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

impl Drop for SyslogServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl SyslogServer {
    async fn start(port: u16) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let received = Arc::<Mutex<Vec<String>>>::default();
        let sink = Arc::clone(&received);
        let task = tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut bytes = Vec::new();
                // A sender that dies in mid-stream sends all of its messages again.
                if stream.read_to_end(&mut bytes).await.is_ok() {
                    sink.lock().extend(messages(&bytes));
                    drop(stream.shutdown().await);
                }
            }
        });
        Self { port, received, task }
    }

    async fn kill(mut self) -> (u16, Vec<String>) {
        self.task.abort();
        drop((&mut self.task).await);
        (self.port, std::mem::take(&mut *self.received.lock()))
    }

    /// Returns, for each node, the highest sequence number for which it has sent a checkpoint.
    fn newest(&self) -> BTreeMap<u64, u64> {
        let mut newest = BTreeMap::new();
        for message in self.received.lock().iter() {
            let number = |name: &str| {
                let (_, rest) = message.split_once(&format!(" {name}=\"")).unwrap();
                rest.split_once('"').unwrap().0.parse().unwrap()
            };
            let sequence: u64 = number("sequence");
            newest.entry(number("node")).and_modify(|n| *n = sequence.max(*n)).or_insert(sequence);
        }
        newest
    }

    async fn wait_for_checkpoints(&self, nodes: &[u64], sequence: u64) {
        wait_for("the collector is level", WAIT_TIMEOUT, || async {
            let newest = self.newest();
            let caught_up =
                nodes.iter().all(|node| newest.get(node).is_some_and(|n| *n >= sequence));
            if caught_up { Ok(()) } else { Err(format!("{newest:?}, not {sequence}")) }
        })
        .await
        .unwrap();
    }
}

/// Extracts the checkpoints from a stream of length-prefixed messages. Audit records arrive on the
/// same stream and are skipped.
fn messages(mut bytes: &[u8]) -> Vec<String> {
    let mut found = Vec::new();
    while let Some(blank) = bytes.iter().position(|byte| *byte == b' ') {
        let length: usize = std::str::from_utf8(&bytes[..blank]).unwrap().parse().unwrap();
        let (message, rest) = bytes[blank + 1..].split_at(length);
        let message = String::from_utf8(message.to_vec()).unwrap();
        found.extend(Some(message).filter(|message| message.contains(" node=\"")));
        bytes = rest;
    }
    found
}

/// Returns the sequence number of the newest audit record.
async fn head(auditor: &Client) -> u64 {
    auditor.audit_checkpoint(false).await.unwrap().fields.head.sequence
}

#[tokio::test(flavor = "multi_thread")]
async fn every_checkpoint_is_delivered_despite_syslog_and_leader_failures() {
    let syslog_server = SyslogServer::start(0).await;
    let port = syslog_server.port;
    let mut harness = with_audit(|node| {
        let spool = sibling_path(node, "syslog").display().to_string();
        format!("syslog_spool = {spool:?}")
    })
    .await;
    harness.set_settings(&format!("audit.syslog = 'tcp://127.0.0.1:{port}'")).await;
    let agent = harness.client(&harness.agent);
    let auditor = harness.client(&harness.auditor);
    let escrow = || async {
        agent.escrow(&new_escrow(harness.device), &new_key(), None).await.unwrap();
    };
    escrow().await;
    syslog_server.wait_for_checkpoints(&[1, 2, 3], head(&auditor).await).await;

    let (port, mut received) = syslog_server.kill().await;
    escrow().await;
    for node in harness.cluster.nodes() {
        wait_for_metric_line(node, &(FaultKind::SyslogServer.series(node.id()) + " 1.0")).await;
    }
    let leader = harness.cluster.leader().await.unwrap();
    harness.cluster.kill_node(leader).await.unwrap();
    let agent = harness.client(&harness.agent);
    agent.escrow(&new_escrow(harness.device), &new_key(), None).await.unwrap();
    let missed = head(&auditor).await;
    let others: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    let syslog_server = SyslogServer::start(port).await;
    syslog_server.wait_for_checkpoints(&others, missed).await;
    harness.cluster.start_node(leader).await.unwrap();
    syslog_server.wait_for_checkpoints(&[1, 2, 3], missed).await;
    for node in harness.cluster.nodes() {
        wait_for_metric_line(node, "holdfast_audit_syslog_waiting 0.0").await;
        wait_for_metric_line(node, &(FaultKind::SyslogServer.series(node.id()) + " 0.0")).await;
    }

    // The checkpoints on the syslog server are all that an auditor needs.
    received.extend(syslog_server.kill().await.1);
    let lines =
        received.iter().map(|message| message.split_once("] ").unwrap().1.to_owned() + "\n");
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let checkpoints = path("checkpoints");
    let export = path("export");
    write_file(Path::new(&checkpoints), lines.collect::<String>().as_bytes());
    let auditor = harness.auditor.clone();
    harness.run(&auditor, &["audit", "export", "--out", &export]).await.assert_code(exit::OK);
    let verify = ["audit", "verify", &export, "--checkpoint", &checkpoints, "-o", "json"];
    let held = harness.run(&auditor, &verify).await.assert_code(exit::OK).json();
    assert_eq!(held["anchors"].as_u64(), Some(u64::try_from(received.len()).unwrap()));
}

/// An attacker stops all servers and replaces every disk with an older copy. Nothing on the disks
/// themselves reveals the rollback.
#[tokio::test(flavor = "multi_thread")]
async fn checkpoints_reveal_a_cluster_rollback() {
    let mut harness = with_audit(|node| {
        format!("checkpoint_file = {:?}", sibling_path(node, "checkpoints").display().to_string())
    })
    .await;
    let agent = harness.client(&harness.agent);
    let first = new_escrow(harness.device);
    agent.escrow(&first, &new_key(), None).await.unwrap();
    harness.cluster.stop().await.unwrap();
    for node in harness.cluster.nodes() {
        copy_dir(&node.data_dir(), &sibling_path(node, "older"));
    }
    harness.cluster.start_nodes().await.unwrap();
    harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
    let helen = harness.client(&harness.help_desk);
    helen.disclose(&disclosure(first.protector)).await.unwrap();
    let newest = head(&harness.client(&harness.auditor)).await;
    let noted = format!("\"sequence\":{newest},");
    for node in harness.cluster.nodes() {
        wait_for("a checkpoint of the disclosure", WAIT_TIMEOUT, || async {
            let file =
                std::fs::read_to_string(sibling_path(node, "checkpoints")).unwrap_or_default();
            if file.contains(&noted) { Ok(()) } else { Err(file) }
        })
        .await
        .unwrap();
    }

    harness.cluster.stop().await.unwrap();
    for node in harness.cluster.nodes() {
        std::fs::rename(node.data_dir(), sibling_path(node, "newer")).unwrap();
        std::fs::rename(sibling_path(node, "older"), node.data_dir()).unwrap();
    }
    harness.cluster.start_nodes().await.unwrap();
    harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
    for node in harness.cluster.nodes() {
        wait_for_metric_line(node, &(FaultKind::AuditChainConflict.series(node.id()) + " 1.0"))
            .await;
    }
    let addresses = harness.cluster.endpoints();
    let ca = harness.cluster.client_ca();
    let helen = harness.short_deadline_client(&addresses, &ca, &harness.help_desk);
    let refused = helen.disclose(&disclosure(first.protector)).await.unwrap_err().to_string();
    assert!(refused.contains("AUDIT_CHAIN_CONFLICT"), "{refused}");
    // Escrow is not blocked by the conflict.
    agent.escrow(&new_escrow(harness.device), &new_key(), None).await.unwrap();

    // After investigating, the operator moves the checkpoint files away.
    harness.cluster.stop().await.unwrap();
    for node in harness.cluster.nodes() {
        std::fs::rename(sibling_path(node, "checkpoints"), sibling_path(node, "evidence")).unwrap();
    }
    harness.cluster.start_nodes().await.unwrap();
    harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
    let helen = harness.client(&harness.help_desk);
    helen.disclose(&disclosure(first.protector)).await.unwrap();
}
