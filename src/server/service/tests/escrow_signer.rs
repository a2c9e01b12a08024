//! The next certificate of the escrow signer, and what is no such certificate.

use bytes::Bytes;
use holdfast_auth::Operation;
use holdfast_core::crypto::testing::{CLUSTER, Order, TestCa, days_from_now, now};
use holdfast_core::crypto::{Leaf, StatementVerifier, public_key_info};
use holdfast_core::domain::{Actor, Epoch, Fingerprint, NodeId, Text, Timestamp};
use holdfast_state::{Command, CommandBody, Rejection, RenewSigner, query};

use super::harness::*;
use crate::service::{ServiceError, SignedEscrowKey};

fn present(bench: &Bench) -> Vec<Bytes> {
    query::keyring(bench.node.view()).unwrap().unwrap().signer.chain
}

/// A certificate of this CA for the key that the signer has.
fn next_by(bench: &Bench, ca: &TestCa, order: &Order) -> Vec<Bytes> {
    let key = Leaf::read(&present(bench)[0]).unwrap().public_key;
    vec![Bytes::copy_from_slice(&ca.certify(order, &public_key_info(&key).unwrap()))]
}

/// A signer's certificate that differs from others by when it was issued.
fn issued_before(hours: u64) -> Order {
    let time = now().as_millis() - hours * 3_600_000;
    Order::escrow_signer().valid_from(Timestamp::from_millis(time))
}

async fn renew(bench: &Bench, chain: Vec<Bytes>) -> Result<bool, ServiceError> {
    let permit = bench.permit(&alice(), Operation::RenewEscrowSigner).unwrap();
    bench.operator.renew_signer(&permit, chain).await
}

fn escrow_key(bench: &Bench) -> SignedEscrowKey {
    let permit = bench.permit_stale(&agent(), Operation::GetEscrowKey).unwrap();
    bench.escrow.escrow_key(&permit).unwrap()
}

/// Whether a device that trusts this CA takes the escrow key.
fn is_taken(key: &SignedEscrowKey, ca: &TestCa) -> bool {
    let verifier = StatementVerifier::new(key.key.cluster, ca.authority());
    verifier.escrow_key(&key.key, &key.signer_chain, &key.signature, now()).is_ok()
}

/// Has the node trust this CA beside the old one, as when its file has changed.
fn trust_too(bench: &Bench, ca: &TestCa) {
    let both = bench.ca.authority().and(ca.authority().certificates()).unwrap();
    bench.authorities.replace(&trusting(both)).unwrap();
}

#[tokio::test]
async fn devices_take_the_same_escrow_key_by_the_new_ca_once_the_signer_is_renewed() {
    let bench = Bench::ready().await;
    let ca = TestCa::new("node");
    trust_too(&bench, &ca);
    let before = escrow_key(&bench);
    assert!(is_taken(&before, &bench.ca) && !is_taken(&before, &ca));
    let chain = next_by(&bench, &ca, &Order::escrow_signer());
    assert!(renew(&bench, chain.clone()).await.unwrap());
    let after = escrow_key(&bench);
    assert!(is_taken(&after, &ca));
    assert_eq!((&after.key, &after.signature), (&before.key, &before.signature));
    // Asked again it answers again, and proposes nothing.
    let proposed = bench.staged().proposed.lock().len();
    assert!(!renew(&bench, chain).await.unwrap());
    assert_eq!(bench.staged().proposed.lock().len(), proposed);
}

#[tokio::test]
async fn a_sealed_cluster_without_a_root_key_renews_its_signer_and_makes_epochs_with_it_later() {
    let mut bench = Bench::ready().await;
    let seal = bench.permit(&alice(), Operation::SealCluster).unwrap();
    let reason = Text::name("reason", "theft").unwrap();
    bench.operator.seal(&seal, request(30), reason).await.unwrap();
    let (file, away) = (bench.dir.path().join("root.key"), bench.dir.path().join("away.key"));
    std::fs::rename(&file, &away).unwrap();
    bench.restart().await;
    let chain = next_by(&bench, &bench.ca, &issued_before(1));
    assert!(renew(&bench, chain.clone()).await.unwrap());
    assert_eq!(escrow_key(&bench).signer_chain, chain);

    std::fs::rename(&away, &file).unwrap();
    let unseal = bench.permit(&alice(), Operation::UnsealCluster).unwrap();
    bench.operator.unseal(&unseal, request(31)).await.unwrap();
    bench.restart().await;
    let rotate = bench.permit(&alice(), Operation::RotateEscrowKey).unwrap();
    let [one, none] = [1, 0].map(Epoch::new);
    assert!(bench.operator.rotate(&rotate, one, none).await.unwrap().changed);
    assert!(is_taken(&escrow_key(&bench), &bench.ca));
}

#[tokio::test]
async fn what_devices_would_not_take_is_refused_by_name_and_proposes_nothing() {
    let bench = Bench::ready().await;
    let proposed = bench.staged().proposed.lock().len();
    let next = |order: &Order| next_by(&bench, &bench.ca, order);
    let stranger = next_by(&bench, &TestCa::new("node"), &Order::escrow_signer());
    let node = Actor::Node(NodeId::new(1)).spiffe_uri(CLUSTER);
    for (chain, why) in [
        (stranger, "add its certificate to the file tls.node_ca"),
        (bench.ca.make(&Order::escrow_signer()).chain(), "another key than the escrow signer has"),
        (next(&Order::escrow_signer().expired()), "has expired"),
        (next(&Order::escrow_signer().valid_from(days_from_now(1))), "not valid yet"),
        (next(&Order::node(1)), "not issued for this purpose"),
        (next(&Order::escrow_signer().named(&node)), "the certificate is for spiffe://"),
        // A certificate beside it would mislead whoever goes by the dates of all.
        (
            [next(&Order::escrow_signer()), bench.ca.make(&Order::node(1)).chain()].concat(),
            "does not lead to the CA",
        ),
        (vec![Bytes::from_static(b"junk")], "not a well-formed X.509 certificate"),
    ] {
        let Err(ServiceError::Field(error)) = renew(&bench, chain).await else { panic!("{why}") };
        assert_eq!(error.field, "signer_chain");
        assert!(error.what.contains(why), "{why}: {error}");
    }
    assert_eq!(bench.staged().proposed.lock().len(), proposed);
}

#[tokio::test]
async fn a_renewal_that_another_one_overtakes_is_refused() {
    let bench = Bench::ready().await;
    let [first, second] = [1, 2].map(|hours| next_by(&bench, &bench.ca, &issued_before(hours)));
    let replaces = Fingerprint::of(&present(&bench)[0]);
    bench.staged().meanwhile.lock().push(Command {
        address: None,
        actor: alice().actor().clone(),
        certificate: None,
        roles: Default::default(),
        request_id: request(30),
        time: bench.context.now(),
        body: CommandBody::RenewSigner(RenewSigner { replaces, chain: first.clone() }),
    });
    let refused = renew(&bench, second).await;
    assert!(matches!(refused, Err(ServiceError::Rejected(Rejection::KeyringChanged))));
    assert_eq!(present(&bench), first);
}
