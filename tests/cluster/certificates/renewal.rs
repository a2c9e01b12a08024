//! Tests of certificate renewal on a running server.

use holdfast_cli::pki::{IssuedPaths, Subject};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::{Authority, Leaf};
use holdfast_core::domain::NodeId;
use holdfast_core::faults::FaultKind;
use holdfast_core::tls::{Connector, Identity, client_config};
use rustix::process::Signal;

use crate::support::harness::{Harness, WAIT_TIMEOUT, new_escrow, new_key};

const NOT_AFTER_METRIC: &str = "holdfast_certificate_not_after_seconds";
const RELOAD_FAILED_METRIC: FaultKind = FaultKind::CertificateFiles;

/// Returns the serial number of the certificate that a server presents to a new connection.
pub(crate) async fn presented_serial(harness: &Harness, node: u64) -> String {
    let ca = Authority::from_pem_file("node", &harness.cluster.client_ca()).unwrap();
    let who = &harness.agent;
    let identity = Identity::load(&who.certificate, &who.private_key).unwrap();
    let connector = Connector::new(client_config(&ca, Some(&identity)).unwrap(), WAIT_TIMEOUT);
    let address = harness.cluster.node(node).unwrap().ports().client_address();
    let (host, port) = address.rsplit_once(':').unwrap();
    let stream = connector.connect(host, port.parse().unwrap()).await.unwrap();
    Leaf::read(&stream.get_ref().1.peer_certificates().unwrap()[0]).unwrap().serial
}

pub(crate) fn serial(paths: &IssuedPaths) -> String {
    let identity = Identity::load(&paths.certificate, &paths.private_key).unwrap();
    identity.leaf().serial.clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn renewed_certificate_is_reloaded_only_together_with_its_key() {
    let harness = Harness::start().await;
    let node = harness.cluster.leader().await.unwrap();
    let pid = harness.cluster.node(node).unwrap().pid();
    let used = harness.node_identity(node);
    let before = presented_serial(&harness, node).await;
    assert_eq!(before, serial(&used));
    let hosts = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    let subject = Subject::Node { id: NodeId::new(node), hosts };
    let out = harness.cluster.dir().join("renewed");
    let renewed = harness.cluster.pki().issue(&subject, 7, &out, SystemClock.now()).unwrap();

    // The private key of the new certificate is not installed yet.
    std::fs::copy(&renewed.certificate, &used.certificate).unwrap();
    harness.wait_for_metric(node, RELOAD_FAILED_METRIC, 1.0).await;
    harness.wait_for_log(node, "the previous ones stay in use").await;
    assert_eq!(presented_serial(&harness, node).await, before);

    std::fs::copy(&renewed.private_key, &used.private_key).unwrap();
    harness.signal(node, Signal::HUP);
    harness.wait_for_metric(node, RELOAD_FAILED_METRIC, 0.0).await;
    assert_eq!(presented_serial(&harness, node).await, serial(&renewed));
    let week = 7.0 * 86_400.0;
    let left = harness.metric(node, NOT_AFTER_METRIC).await
        - SystemClock.now().as_millis() as f64 / 1000.0;
    assert!(left > week - 3600.0 && left < week + 3600.0, "{left}");

    // The node is still a working member, and signs receipts with the new key. The client verifies
    // them.
    let agent = harness.client_of_node(node, &harness.agent);
    agent.escrow(&new_escrow(harness.device), &new_key(), None).await.unwrap();
    // Checkpoints are signed with the new key too.
    let auditor = harness.client_of_node(node, &harness.auditor);
    let checkpoint = auditor.audit_head(true).await.unwrap().checkpoint.unwrap();
    assert_eq!(Leaf::read(&checkpoint.signer_chain[0]).unwrap().serial, serial(&renewed));
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    assert_eq!(harness.cluster.node(node).unwrap().pid(), pid);
}
