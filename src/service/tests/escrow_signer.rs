//! Tests of renewing the escrow signer's certificate, including invalid certificates.

use bytes::Bytes;
use holdfast_auth::Operation;
use holdfast_core::crypto::testing::{CLUSTER, CertificateSpec, TestCa, days_from_now, now};
use holdfast_core::crypto::{Leaf, StatementVerifier, public_key_info};
use holdfast_core::domain::{Actor, Epoch, Fingerprint, NodeId, SuiteChoice, Text, Timestamp};
use holdfast_state::{Command, CommandBody, Rejection, RenewSigner, query};

use crate::testing::*;
use crate::{ServiceError, SignedEscrowKey};

fn current_chain(bench: &Bench) -> Vec<Bytes> {
    query::keyring(bench.node.state_store()).unwrap().unwrap().signer.chain
}

/// Issues a certificate from `ca` for the signer's current key.
fn issue_by(bench: &Bench, ca: &TestCa, order: &CertificateSpec) -> Vec<Bytes> {
    let key = Leaf::read(&current_chain(bench)[0]).unwrap().public_key;
    vec![Bytes::copy_from_slice(&ca.certify(order, &public_key_info(&key).unwrap()))]
}

/// Returns an order for a signer certificate that is distinguished by its issue time.
fn issued_before(hours: u64) -> CertificateSpec {
    let time = now().as_millis() - hours * 3_600_000;
    CertificateSpec::escrow_signer().valid_from(Timestamp::from_millis(time))
}

async fn renew(bench: &Bench, chain: Vec<Bytes>) -> Result<bool, ServiceError> {
    let permit = bench.permit(&alice(), Operation::RenewEscrowSigner).unwrap();
    bench.root_key.renew_signer(&permit, chain).await
}

fn escrow_key(bench: &Bench) -> SignedEscrowKey {
    let permit = bench.permit_stale(&agent(), Operation::GetEscrowKey).unwrap();
    bench.escrow.escrow_key(&permit).unwrap()
}

/// Returns true if a device that trusts `ca` accepts the escrow key.
fn is_accepted(key: &SignedEscrowKey, ca: &TestCa) -> bool {
    let verifier = StatementVerifier::new(key.key.cluster, ca.authority());
    verifier.verify_escrow_key(&key.key, &key.signer_chain, &key.signature, now()).is_ok()
}

/// Makes the node trust `ca` in addition to the old CA, as if its CA file had changed.
fn trust_too(bench: &Bench, ca: &TestCa) {
    let both = bench.ca.authority().extended_with(ca.authority().certificates()).unwrap();
    bench.authorities.replace(&trusting(both)).unwrap();
}

#[tokio::test]
async fn devices_accept_the_escrow_key_under_the_new_ca_after_renewal() {
    let bench = Bench::ready().await;
    let ca = TestCa::new("node");
    trust_too(&bench, &ca);

    let before = escrow_key(&bench);
    assert!(is_accepted(&before, &bench.ca) && !is_accepted(&before, &ca));

    let chain = issue_by(&bench, &ca, &CertificateSpec::escrow_signer());
    assert!(renew(&bench, chain.clone()).await.unwrap());
    let after = escrow_key(&bench);
    assert!(is_accepted(&after, &ca));
    assert_eq!((&after.key, &after.signature), (&before.key, &before.signature));

    // A repeated request succeeds and proposes nothing.
    let proposed = bench.staged().proposed.lock().len();
    assert!(!renew(&bench, chain).await.unwrap());
    assert_eq!(bench.staged().proposed.lock().len(), proposed);
}

#[tokio::test]
async fn sealed_cluster_renews_its_signer_and_later_rotates_with_it() {
    let mut bench = Bench::ready().await;
    let seal = bench.permit(&alice(), Operation::SealCluster).unwrap();
    let reason = Text::name("reason", "theft").unwrap();
    bench.root_key.seal(&seal, request(30), reason).await.unwrap();

    let file = bench.dir.path().join("root.key");
    let away = bench.dir.path().join("away.key");
    std::fs::rename(&file, &away).unwrap();
    bench.restart().await;

    let chain = issue_by(&bench, &bench.ca, &issued_before(1));
    assert!(renew(&bench, chain.clone()).await.unwrap());
    assert_eq!(escrow_key(&bench).signer_chain, chain);

    std::fs::rename(&away, &file).unwrap();
    let unseal = bench.permit(&alice(), Operation::UnsealCluster).unwrap();
    bench.root_key.unseal(&unseal, request(31)).await.unwrap();
    bench.restart().await;

    let rotate = bench.permit(&alice(), Operation::RotateEscrowKey).unwrap();
    let [one, none] = [1, 0].map(Epoch::new);
    assert!(
        bench.root_key.rotate(&rotate, one, none, SuiteChoice::default()).await.unwrap().changed
    );
    assert!(is_accepted(&escrow_key(&bench), &bench.ca));
}

#[tokio::test]
async fn invalid_signer_certificate_is_refused_with_a_reason_and_not_proposed() {
    let bench = Bench::ready().await;
    let proposed = bench.staged().proposed.lock().len();
    let next = |order: &CertificateSpec| issue_by(&bench, &bench.ca, order);
    let stranger = issue_by(&bench, &TestCa::new("node"), &CertificateSpec::escrow_signer());
    let node = Actor::Node(NodeId::new(1)).spiffe_uri(CLUSTER);

    for (chain, expected) in [
        (stranger, "add its certificate to the file tls.node_ca"),
        (
            bench.ca.issue(&CertificateSpec::escrow_signer()).chain(),
            "another key than the escrow signer has",
        ),
        (next(&CertificateSpec::escrow_signer().expired()), "has expired"),
        (next(&CertificateSpec::escrow_signer().valid_from(days_from_now(1))), "not valid yet"),
        (next(&CertificateSpec::node(1)), "not issued for this purpose"),
        (next(&CertificateSpec::escrow_signer().named(&node)), "the certificate is for spiffe://"),
        // An unrelated extra certificate would mislead code that checks the validity dates of the
        // whole chain.
        (
            [
                next(&CertificateSpec::escrow_signer()),
                bench.ca.issue(&CertificateSpec::node(1)).chain(),
            ]
            .concat(),
            "does not lead to the CA",
        ),
        (vec![Bytes::from_static(b"junk")], "not a well-formed X.509 certificate"),
    ] {
        let Err(ServiceError::Field(error)) = renew(&bench, chain).await else {
            panic!("{expected}")
        };
        assert_eq!(error.field, "signer_chain");
        assert!(error.problem.contains(expected), "{expected}: {error}");
    }

    assert_eq!(bench.staged().proposed.lock().len(), proposed);
}

#[tokio::test]
async fn renewal_is_refused_after_a_concurrent_renewal() {
    let bench = Bench::ready().await;
    let [first, second] = [1, 2].map(|hours| issue_by(&bench, &bench.ca, &issued_before(hours)));
    let replaces = Fingerprint::of(&current_chain(&bench)[0]);
    bench.staged().concurrent_writes.lock().push(Command {
        salt: Default::default(),
        address: None,
        actor: alice().actor().clone(),
        certificate: None,
        claims: Default::default(),
        request_id: request(30),
        time: bench.context.now(),
        body: CommandBody::RenewSigner(RenewSigner { replaces, chain: first.clone() }),
    });

    let refused = renew(&bench, second).await;
    assert!(matches!(refused, Err(ServiceError::Rejected(Rejection::KeyringChanged))));
    assert_eq!(current_chain(&bench), first);
}
