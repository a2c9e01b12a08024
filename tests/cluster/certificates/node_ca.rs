//! Tests that the node CA can be replaced while servers run and devices escrow keys.

use std::path::Path;

use holdfast_cli::pki::{CaKind, Pki, Subject};
use holdfast_client::ClientError;
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::{Authority, not_after};
use holdfast_core::domain::{NodeId, ProtectorId, RecoveryKey};
use holdfast_devtools::local_cluster::wait_for;
use secrecy::ExposeSecret as _;

use crate::certificates::renewal::{presented_serial, serial};
use crate::exit;
use crate::support::harness::{Harness, WAIT_TIMEOUT, disclosure, new_escrow, new_key, write_file};

const SIGNER: &str = "holdfast_escrow_signer_not_after_seconds";
const NODE_CA: &str = "holdfast_ca_not_after_seconds{ca=\"node\"}";

/// Escrows a key as a device that trusts the CAs in the file `ca`.
async fn escrow(harness: &Harness, ca: &Path) -> Result<(ProtectorId, RecoveryKey), ClientError> {
    let device = harness.short_deadline_client(&harness.cluster.endpoints(), ca, &harness.agent);
    let escrow = new_escrow(harness.device);
    let key = new_key();
    device.escrow(&escrow, &key, None).await?;
    Ok((escrow.protector, key))
}

/// Replaces a file atomically, because servers may read it at any moment.
fn replace(path: &Path, text: &str) {
    let new = path.with_extension("new");
    write_file(&new, text.as_bytes());
    std::fs::rename(&new, path).unwrap();
}

/// Issues every server a certificate from `pki`, and waits until the server presents it.
async fn reissue(harness: &Harness, pki: &Pki) {
    for id in 1..=3 {
        let hosts = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
        let subject = Subject::Node { id: NodeId::new(id), hosts };
        let out = pki.directory().join("out");
        let new = pki.issue(&subject, 30, &out, SystemClock.now()).unwrap();
        let used = harness.node_identity(id);
        std::fs::copy(&new.private_key, &used.private_key).unwrap();
        std::fs::copy(&new.certificate, &used.certificate).unwrap();
        wait_for("the new certificate is shown", WAIT_TIMEOUT, || async {
            let now = presented_serial(harness, id).await;
            if now == serial(&new) { Ok(()) } else { Err(now) }
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn devices_escrow_before_and_after_the_node_ca_is_replaced_on_running_servers() {
    let mut harness = Harness::start().await;
    // The single CA file that the servers, devices and operators of this cluster trust.
    let trusted = harness.cluster.client_ca();
    let next = harness.cluster.dir().join("next-pki");
    let pki = Pki::init(&next, harness.cluster.pki().cluster(), SystemClock.now()).unwrap();
    let new_ca = pki.ca_path(CaKind::Node);
    let renew = ["escrow-key", "renew-signer", "--pki", next.to_str().unwrap()];
    let [old, new] = [&trusted, &new_ca].map(|path| std::fs::read_to_string(path).unwrap());
    let mut keys = vec![escrow(&harness, &trusted).await.unwrap()];
    let early = harness.run(&harness.administrator, &renew).await.assert_code(exit::USAGE).stderr();
    assert!(early.contains("this server does not trust that CA"), "{early}");

    replace(&trusted, &format!("{old}{new}"));
    for node in 1..=3 {
        harness.wait_for_log(node, "certificates reloaded").await;
    }
    reissue(&harness, &pki).await;
    keys.push(escrow(&harness, &trusted).await.unwrap());
    // A device that trusts only the new CA reaches the servers, but does not encrypt to an escrow
    // key whose signer was certified by the old CA.
    let refused = escrow(&harness, &new_ca).await.unwrap_err().to_string();
    let why =
        "the signer's certificate is not acceptable: the certificate was not issued by the node CA";
    assert!(refused.contains(why), "{refused}");

    harness.run(&harness.administrator, &renew).await.assert_code(exit::OK);
    for ca in [&trusted, &new_ca] {
        keys.push(escrow(&harness, ca).await.unwrap());
    }

    replace(&trusted, &new);
    let ca = Authority::from_pem_file("node", &new_ca).unwrap();
    let end = (not_after(&ca.certificates()[0]).unwrap().as_millis() / 1000) as f64;
    for node in 1..=3 {
        harness.wait_for_metric(node, NODE_CA, end).await;
        assert!(harness.metric(node, SIGNER).await > 0.0);
    }
    // Peer connections that were established under the old CA are re-established automatically.
    for _ in 0..3 {
        keys.push(escrow(&harness, &trusted).await.unwrap());
    }
    harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
    // After a restart, peer connections are established under the new CA alone.
    for node in 1..=3 {
        harness.cluster.stop_node(node).await.unwrap();
        harness.cluster.start_node(node).await.unwrap();
        harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
    }
    keys.push(escrow(&harness, &trusted).await.unwrap());
    let help_desk = harness.client(&harness.help_desk);
    for (protector, key) in &keys {
        let opened = help_desk.disclose(&disclosure(*protector)).await.unwrap();
        assert_eq!(opened.recovery_key.expose_secret(), key.expose_secret());
    }
}
