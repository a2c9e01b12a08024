//! Tests of cluster initialisation and membership changes.

use std::time::Duration;

use holdfast_auth::Operation;
use holdfast_core::crypto::testing::{CLUSTER, CertificateSpec, TestCa};
use holdfast_core::domain::{Epoch, NodeId};
use holdfast_replication::raft::{Member, RaftError};
use holdfast_state::CommandBody;

use crate::testing::*;
use crate::{InitCluster, NodeSpec, ServiceError};

#[tokio::test]
async fn init_succeeds_once_and_unseals_the_node() {
    let bench = Bench::empty(true).await;

    assert_eq!(bench.init().await.unwrap(), Epoch::new(1));
    assert_eq!(bench.members().await, [1]);
    assert_eq!(bench.sealing.sealed_because(), None);

    let permit = bench.permit_stale(&alice(), Operation::GetStatus).unwrap();
    let status = bench.cluster.status(&permit, true).await.unwrap();
    assert_eq!(status.cluster, Some(CLUSTER));

    assert!(matches!(bench.init().await, Err(ServiceError::AlreadyInitialised)));
}

#[tokio::test]
async fn init_that_may_still_commit_reports_an_unknown_outcome() {
    let bench = Bench::empty(true).await;
    *bench.staged().log.lock() = Log::Stalls;

    let lose_leader = async {
        // With a paused clock, the read of the root key file would time out.
        while bench.staged().proposed.lock().is_empty() {
            tokio::task::yield_now().await;
        }

        tokio::time::pause();
        tokio::time::sleep(Duration::from_secs(1)).await;
        *bench.staged().log.lock() = Log::NoLeader;
    };

    let (result, ()) = tokio::join!(bench.init(), lose_leader);
    assert!(matches!(result, Err(ServiceError::Raft(RaftError::OutcomeUnknown))), "{result:?}");
}

#[tokio::test]
async fn init_fails_without_a_root_key() {
    let bench = Bench::empty(false).await;
    assert!(matches!(bench.init().await, Err(ServiceError::Sealed(_))));
    assert!(!bench.node.initialized());
}

async fn refused(bench: &Bench, init: InitCluster) -> ServiceError {
    let permit = bench.permit_stale(&alice(), Operation::InitCluster).unwrap();
    let error = bench.cluster.init(&permit, request(1), init).await.unwrap_err();
    assert!(!bench.node.initialized(), "the consensus was not touched");
    error
}

#[tokio::test]
async fn invalid_signer_or_node_is_rejected_before_raft_is_initialised() {
    let bench = Bench::empty(true).await;

    let foreign = TestCa::new("node").issue(&CertificateSpec::escrow_signer()).material();
    let init = InitCluster { signer: foreign, ..bench.init_request(1) };
    let error = refused(&bench, init).await;
    assert!(
        matches!(&error, ServiceError::Field(invalid) if invalid.field == "signer_chain"),
        "{error}"
    );

    let mut mixed = bench.init_request(1);
    mixed.signer.private_key = bench.init_request(1).signer.private_key;
    let error = refused(&bench, mixed).await;
    assert!(
        matches!(&error, ServiceError::Field(invalid) if invalid.field == "signer_private_key")
    );

    let mut twice = bench.init_request(2);
    twice.nodes[1].id = NodeId::new(1);
    assert!(
        matches!(refused(&bench, twice).await, ServiceError::Field(error) if error.field == "nodes")
    );

    let mut others = bench.init_request(2);
    others.nodes.remove(0);
    assert!(
        matches!(refused(&bench, others).await, ServiceError::Field(error) if error.field == "nodes")
    );

    let error = refused(&bench, bench.init_request(3)).await;
    assert!(matches!(error, ServiceError::Member { node, .. } if node.get() == 2));
}

#[tokio::test]
async fn second_init_completes_a_cluster_without_a_bootstrap_command() {
    let bench = Bench::empty(true).await;
    let NodeSpec { id, peer_address, client_address } = node(1);
    let incarnation = bench.node.identity().incarnation;
    let member = Member { id, peer_address, client_address, incarnation };
    bench.node.initialize(vec![member]).await.unwrap();

    assert_eq!(bench.init().await.unwrap(), Epoch::new(1));
}

#[tokio::test]
async fn membership_change_is_audited_before_it_takes_effect() {
    let bench = Bench::ready().await;
    bench.add_members(&[2, 3]).await;

    let permit = bench.permit(&alice(), Operation::AddLearner).unwrap();
    let absent = bench.cluster.add_learner(&permit, request(30), node(4)).await.unwrap_err();
    assert!(matches!(absent, ServiceError::Member { node, .. } if node.get() == 4), "{absent}");

    let permit = bench.permit(&alice(), Operation::RemoveNode).unwrap();
    bench.cluster.remove(&permit, request(32), NodeId::new(2)).await.unwrap();
    let CommandBody::ClusterChange { details } = bench.last_proposal() else { panic!("no record") };
    assert_eq!(details.to_json(), r#"{"event":"remove-node","node":2}"#);
    assert_eq!(bench.members().await, [1, 3]);

    // If the audit record cannot be committed, the membership does not change.
    *bench.staged().log.lock() = Log::ReadsOnly;
    let permit = bench.permit(&alice(), Operation::RemoveNode).unwrap();
    assert!(bench.cluster.remove(&permit, request(34), NodeId::new(3)).await.is_err());
    assert_eq!(bench.members().await, [1, 3]);
}

#[tokio::test]
async fn the_id_of_a_removed_server_is_refused_before_anything_is_recorded() {
    let bench = Bench::ready().await;
    bench.add_members(&[2, 3]).await;
    bench.node.remove(NodeId::new(2)).await.unwrap();
    let recorded = bench.staged().proposed.lock().len();

    let permit = bench.permit(&alice(), Operation::AddLearner).unwrap();
    let error = bench.cluster.add_learner(&permit, request(30), node(2)).await.unwrap_err();

    let ServiceError::Raft(RaftError::RemovedId(id)) = error else { panic!("{error:?}") };
    assert_eq!(id, NodeId::new(2));
    assert!(RaftError::RemovedId(id).to_string().contains("id 2"), "names the id");
    assert_eq!(bench.staged().proposed.lock().len(), recorded);
    assert_eq!(bench.members().await, [1, 3]);
}

/// Such a leader may not have applied the latest removals or the current state version.
#[tokio::test]
async fn leader_without_a_confirmed_quorum_adds_no_learner() {
    let bench = Bench::ready().await;
    *bench.staged().log.lock() = Log::NoLeader;
    let NodeSpec { id, peer_address, client_address } = node(4);
    let member = Member { id, peer_address, client_address, incarnation: INCARNATION };

    assert_eq!(bench.node.add_learner(member).await, Err(RaftError::NoLeader));
}
