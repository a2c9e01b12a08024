//! Tests of sending the root key from one member to another.

use std::sync::Arc;

use futures::FutureExt as _;
use holdfast_auth::{Caller, Operation};
use holdfast_core::clock::SystemClock;
use holdfast_core::crypto::testing::{CLUSTER, days_from_now};
use holdfast_core::crypto::{PrivateKey, RootKey, RootKeyTransfer, system_rng};
use holdfast_core::domain::{
    Actor, AuditAction, AuditOutcome, Incarnation, NodeId, RequestId, Text,
};
use holdfast_core::testing::time::with_paused_clock;
use holdfast_replication::raft::transport::peer::Sender;
use holdfast_replication::raft::{GivenRootKey, RaftError};
use holdfast_state::{Applied, Command, CommandBody, Position, Rejection, StateMeta, query};

use crate::testing::*;
use crate::{Context, PeerUnsealOutcome, PeerUnsealing, Sealing, ServiceError, refresh_sealing};

const TWO: NodeId = NodeId::new(2);

fn sender(bench: &Bench) -> Sender {
    let identity = bench.node.identity();
    Sender {
        cluster: CLUSTER,
        id: TWO,
        incarnation: INCARNATION,
        to: identity.id,
        to_incarnation: Some(identity.incarnation),
    }
}

fn node_two() -> Caller {
    Caller::authenticated(Actor::Node(TWO), days_from_now(1), "02")
}

/// Returns a three-member cluster whose first node is unsealed.
async fn bench() -> Bench {
    let bench = Bench::ready().await;
    bench.add_members(&[2, 3]).await;
    bench
}

fn giver(bench: &Bench, gives: bool) -> PeerUnsealing {
    PeerUnsealing::new(Arc::clone(&bench.context), Arc::clone(&bench.sealing), gives)
}

/// Returns the second node after a restart. It shares the first node's state.
async fn asker(bench: &Bench) -> (PeerUnsealing, Arc<Sealing>) {
    let node = bench.node.clone();
    let clock = Arc::new(SystemClock);
    let context = Arc::new(Context::new(node, clock, CLUSTER, TWO, DEADLINES));
    let sealing = Sealing::new(CLUSTER, None, "/data".into()).asking_peers(true);
    let sealing = Arc::new(sealing);
    refresh_sealing(&context, &sealing).await.unwrap();
    (PeerUnsealing::new(context, Arc::clone(&sealing), true), sealing)
}

async fn refused(bench: &Bench, gives: bool) -> ServiceError {
    let key = PrivateKey::generate(RootKeyTransfer::SUITE, &mut system_rng()).public_key();
    let result = giver(bench, gives).send_root_key(&sender(bench), &node_two(), &key).await;

    let before = bench.context.counters().root_keys_given();
    assert_eq!(before, 0);
    result.unwrap_err()
}

/// Flushes the counted refusals, and returns the newest audit record.
async fn recorded(bench: &Bench) -> (AuditAction, Option<Actor>, AuditOutcome) {
    bench.context.flush_refusals().await.unwrap();
    let view = bench.node.state_store();
    let head = StateMeta::load(view).unwrap().audit.sequence;
    let record = query::audit_records(view, head, head, 1).unwrap().pop().unwrap();
    (record.action, record.actor, record.outcome)
}

fn outcome(reason: &'static str) -> AuditOutcome {
    AuditOutcome::Refused(reason.into())
}

#[tokio::test]
async fn restarted_member_gets_the_root_key_after_auditing_and_decrypts_keys() {
    let bench = bench().await;
    let key = luks2_key();
    bench.escrow(key.as_bytes()).await;
    let (asker, sealing) = asker(&bench).await;

    assert!(sealing.sealed_because().unwrap().contains("peer_unseal"));
    assert_eq!(
        asker.request_root_key().await.unwrap(),
        PeerUnsealOutcome::NoUnsealedPeer,
        "all are cold"
    );

    let private = PrivateKey::generate(RootKeyTransfer::SUITE, &mut system_rng());
    let public_key = private.public_key();
    let given =
        giver(&bench, true).send_root_key(&sender(&bench), &node_two(), &public_key).await.unwrap();
    asker.install_received(NodeId::new(1), &private, given).await.unwrap();

    assert_eq!(sealing.sealed_because(), None);
    assert_eq!(
        recorded(&bench).await,
        (AuditAction::Unseal, Some(Actor::Node(TWO)), AuditOutcome::Ok)
    );
    assert_eq!(bench.context.counters().root_keys_given(), 1);

    let opener = sealing.decryptor().unwrap();
    let stored = query::sealed_keys(bench.node.state_store(), None, 1).unwrap().remove(0);
    let binding = crate::keyring::rotation::binding_of(&stored, CLUSTER);
    let opened = opener.open(&binding, holdfast_core::crypto::Part::Key, &stored.sealed).unwrap();
    assert_eq!(opened.expose_secret(), key.as_bytes());
    assert_eq!(asker.request_root_key().await.unwrap(), PeerUnsealOutcome::NotNeeded);

    // The node now has the root key itself, for the next epoch and for the next member that
    // requests it.
    assert_eq!(sealing.root_key().await.unwrap().expose_secret(), bench.root_key().expose_secret());
}

#[tokio::test]
async fn node_without_peer_unseal_refuses_and_audits_the_request() {
    let bench = bench().await;

    let error = refused(&bench, false).await;
    assert!(matches!(&error, ServiceError::Denied(denied) if denied.reason == "PEER_UNSEAL_OFF"));
    let expected = (AuditAction::Refuse, Some(Actor::Node(TWO)), outcome("PEER_UNSEAL_OFF"));
    assert_eq!(recorded(&bench).await, expected);
}

#[tokio::test]
async fn sender_that_does_not_match_the_membership_is_refused_and_audited() {
    let other = Incarnation::from_bytes([8; 16]);
    let stranger = Bench::ready().await;
    let removed = bench().await;
    removed.node.remove(TWO).await.unwrap();
    let renewed = bench().await;
    let for_another = bench().await;

    for (bench, sender, reason) in [
        (&stranger, sender(&stranger), "NOT_A_MEMBER"),
        (&removed, sender(&removed), "NODE_REMOVED"),
        (&renewed, Sender { incarnation: other, ..sender(&renewed) }, "OTHER_INCARNATION"),
        (
            &for_another,
            Sender { to_incarnation: Some(other), ..sender(&for_another) },
            "OTHER_INCARNATION",
        ),
    ] {
        let key = PrivateKey::generate(RootKeyTransfer::SUITE, &mut system_rng()).public_key();
        let error = giver(bench, true).send_root_key(&sender, &node_two(), &key).await.unwrap_err();

        assert!(matches!(&error, ServiceError::Denied(denied) if denied.reason == reason));
        let expected = (AuditAction::Refuse, Some(Actor::Node(TWO)), outcome(reason));
        assert_eq!(recorded(bench).await, expected);
    }
}

async fn seal(bench: &Bench) {
    let permit = bench.permit(&alice(), Operation::SealCluster).unwrap();
    let reason = Text::name("reason", "incident").unwrap();
    bench.root_key.seal(&permit, request(20), reason).await.unwrap();
}

#[tokio::test]
async fn sealed_cluster_neither_sends_nor_requests_the_root_key() {
    let bench = bench().await;
    let (asker, sealing) = asker(&bench).await;
    seal(&bench).await;

    let error = refused(&bench, true).await;
    assert!(matches!(error, ServiceError::Rejected(Rejection::Sealed)), "{error}");
    assert_eq!(recorded(&bench).await.2, outcome("CLUSTER_SEALED"));
    assert_eq!(asker.request_root_key().await.unwrap(), PeerUnsealOutcome::NotNeeded);
    assert!(sealing.sealed_because().is_some());
}

#[tokio::test]
async fn concurrent_seal_stops_the_root_key_transfer() {
    let bench = bench().await;
    let alice = alice();
    let command = Command {
        salt: Default::default(),
        address: None,
        actor: alice.actor().clone(),
        certificate: None,
        claims: Default::default(),
        request_id: RequestId::from_bytes([77; 16]),
        time: bench.context.now(),
        body: CommandBody::Seal { reason: Text::name("reason", "x").unwrap() },
    };
    bench.staged().concurrent_writes.lock().push(command);

    let error = refused(&bench, true).await;
    assert!(matches!(error, ServiceError::Rejected(Rejection::Sealed)), "{error}");
}

#[tokio::test]
async fn root_key_is_not_sent_without_a_committed_audit_record() {
    for (log, raft) in [
        (Log::NoLeader, RaftError::NoLeader),
        (Log::ReadsOnly, RaftError::NoLeader),
        (Log::StallsWrites, RaftError::OutcomeUnknown),
    ] {
        let bench = bench().await;
        *bench.staged().log.lock() = log;

        let error = with_paused_clock(refused(&bench, true)).await;
        assert!(
            matches!(&error, ServiceError::Raft(actual) if *actual == raft),
            "{log:?}: {error}"
        );
    }
}

#[tokio::test]
async fn forged_leader_response_does_not_release_the_root_key() {
    let bench = bench().await;
    let StateMeta { position, audit, .. } = StateMeta::load(bench.node.state_store()).unwrap();
    let position = position.unwrap();
    *bench.staged().log.lock() = Log::CommitsElsewhere;
    let lie = move |applied| std::future::ready(Applied { position, audit, ..applied }).boxed();
    *bench.staged().tamper.lock() = Some(Arc::new(lie));

    let error = refused(&bench, true).await;
    assert!(matches!(error, ServiceError::Integrity(_)), "{error}");
}

/// The first leader commits the command but its response is lost, so the command is proposed to the
/// next leader.
#[tokio::test]
async fn transfer_proposed_twice_is_audited_once_and_succeeds() {
    let bench = bench().await;
    let node = bench.node.clone();
    let lie: ResultTamperer = Arc::new(move |_| {
        let node = node.clone();
        async move {
            let unseal = node.staged().proposed.lock().last().unwrap().clone();
            let body = CommandBody::AuditRead { details: Default::default() };
            let actor = alice().actor().clone();
            let request_id = RequestId::from_bytes([77; 16]);
            node.commit_directly(&Command { actor, request_id, body, ..unseal.clone() }).await;
            node.commit_directly(&unseal).await
        }
        .boxed()
    });
    *bench.staged().tamper.lock() = Some(lie);

    let key = PrivateKey::generate(RootKeyTransfer::SUITE, &mut system_rng()).public_key();
    giver(&bench, true).send_root_key(&sender(&bench), &node_two(), &key).await.unwrap();
}

#[tokio::test]
async fn sealed_node_sends_nothing_and_audits_nothing() {
    let mut bench = bench().await;
    std::fs::remove_file(bench.dir.path().join("root.key")).unwrap();
    bench.restart().await;
    let before = bench.staged().proposed.lock().len();

    assert!(matches!(refused(&bench, true).await, ServiceError::Sealed(_)));
    assert_eq!(bench.staged().proposed.lock().len(), before);
}

#[tokio::test]
async fn wrong_root_key_from_a_peer_does_not_unseal() {
    let bench = bench().await;
    let (asker, sealing) = asker(&bench).await;

    let private = PrivateKey::generate(RootKeyTransfer::SUITE, &mut system_rng());
    let other = RootKey::generate(&mut system_rng());
    let handover = RootKeyTransfer { cluster: CLUSTER, from: NodeId::new(1), to: TWO, seals: 0 };
    let sealed = handover.seal(&other, &private.public_key(), &mut system_rng()).unwrap();
    let position = Position { term: 1, index: 1 };
    let forged = GivenRootKey { sealed, seals: 0, position };

    let refused = asker.install_received(NodeId::new(1), &private, forged).await.unwrap_err();
    let ServiceError::Sealed(reason) = refused else { panic!("{refused}") };
    assert!(reason.contains("replaced by `holdfast root-key rekey`"), "{reason}");
    assert!(sealing.sealed_because().is_some());
}
