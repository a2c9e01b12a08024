//! Tests who may sign a checkpoint, and the format of checkpoint files.

use holdfast_core::crypto::testing::{CLUSTER, CertificateSpec, TestCa, days_from_now, now};
use holdfast_core::crypto::{CheckpointFields, NodeSigner};
use holdfast_core::domain::{AuditPosition, ClusterId, NodeId};
use serde_json::json;

use super::super::*;
use super::export::{chain, with_field};
use crate::with_causes;

pub(super) fn checkpoint(ca: &TestCa, head: AuditPosition) -> Checkpoint {
    let issued = ca.issue(&CertificateSpec::node(2));
    let node = NodeId::new(2);
    let signer = NodeSigner::new(CLUSTER, node, issued.chain(), &issued.private_key).unwrap();
    let facts = CheckpointFields { head, term: 3, index: 99, time: now() };

    Checkpoint {
        cluster: CLUSTER,
        fields: facts,
        node,
        signature: signer.sign_checkpoint(&facts).unwrap(),
        signer_chain: issued.chain(),
    }
}

#[test]
fn checkpoint_verifies_only_if_a_cluster_node_signed_it_at_that_time() {
    let ca = TestCa::new("node");
    let chain = chain(3, "INC-7");
    let good = checkpoint(&ca, chain[2].head());

    good.verify(&ca.authority(), now()).unwrap();
    good.verify(&ca.authority(), days_from_now(3650)).unwrap();

    let error = |checkpoint: &Checkpoint, ca: &TestCa| {
        with_causes(&checkpoint.verify(&ca.authority(), now()).unwrap_err())
    };
    assert!(error(&good, &TestCa::new("node")).contains("was not issued by the node CA"));

    let facts = good.fields;
    let later = Timestamp::from_millis(facts.time.as_millis() + 11 * 60_000);
    let position = AuditPosition { sequence: 2, ..facts.head };
    let hash = AuditPosition { hash: [1; 32], ..facts.head };
    let changes = [
        (CheckpointFields { head: position, ..facts }, "the signature is wrong"),
        (CheckpointFields { head: hash, ..facts }, "the signature is wrong"),
        (CheckpointFields { term: 4, ..facts }, "the signature is wrong"),
        (CheckpointFields { index: 4, ..facts }, "the signature is wrong"),
        (CheckpointFields { time: Timestamp::from_millis(0), ..facts }, "not valid yet"),
        (CheckpointFields { time: later, ..facts }, "in the future"),
    ];
    for (facts, expected) in changes {
        let message = error(&Checkpoint { fields: facts, ..good.clone() }, &ca);
        assert!(message.contains(expected), "{facts:?}: {message}");
    }

    let message = error(&Checkpoint { node: NodeId::new(3), ..good.clone() }, &ca);
    assert!(message.contains("/node/2, expected"), "{message}");

    let cluster = ClusterId::from_bytes([1; 16]);
    let message = error(&Checkpoint { cluster, ..good.clone() }, &ca);
    assert!(message.contains("signed by spiffe://"), "{message}");

    // A receipt signature by the same key is not valid for a checkpoint.
    let issued = ca.issue(&CertificateSpec::node(2));
    let signer =
        NodeSigner::new(CLUSTER, NodeId::new(2), issued.chain(), &issued.private_key).unwrap();
    let signature = signer.sign_receipt(&super::receipt::facts(now())).unwrap();
    let of_receipt = Checkpoint { signature, signer_chain: issued.chain(), ..good.clone() };
    assert!(error(&of_receipt, &ca).contains("the signature is wrong"));

    let signature = signer.sign_checkpoint(&facts).unwrap();
    let again = Checkpoint { signature, signer_chain: issued.chain(), ..good };
    again.verify(&ca.authority(), now()).unwrap();
}

#[test]
fn checkpoint_file_with_a_bad_line_is_rejected_with_the_line_number() {
    let ca = TestCa::new("node");
    let chain = chain(3, "INC-7");
    let line = |n: usize| checkpoint(&ca, chain[n].head()).to_line().unwrap();
    let read = |text: &str| {
        let result = Checkpoint::read_all(text.as_bytes(), &ca.authority(), now());
        result.map(|checkpoints| checkpoints.len()).map_err(|error| with_causes(&error))
    };

    assert_eq!(read(&[line(0), line(2)].concat()), Ok(2));
    let windows = format!("\u{feff}{}{}", line(0), line(2)).replace('\n', "\r\n");
    assert_eq!(read(&windows), Ok(2));

    let bad = with_field(&line(1), "sequence", &json!(3));
    let cases = [
        ([line(0), bad].concat(), "line 2: its signature by node 2 does not verify"),
        ([line(0), "{}\n".to_owned()].concat(), "line 2: it is not a well-formed checkpoint"),
        ([line(0), line(1).trim_end().to_owned()].concat(), "line 2: it was cut off"),
        (line(0).replace("checkpoint v1", "checkpoint v9"), "line 1: its format is"),
        (String::new(), "it is empty"),
    ];
    for (text, expected) in cases {
        let error = read(&text).unwrap_err();
        assert!(error.starts_with(expected) || error.contains(expected), "{expected}: {error}");
    }
}
