//! Tests of how the leader treats a command that needs the next state version.

use holdfast_core::domain::NodeId;
use holdfast_replication::raft::{RaftError, Refusal};
use holdfast_state::{CommandBody, StateVersion};

use crate::ServiceError;
use crate::testing::*;

const NEXT: StateVersion = StateVersion::NEWEST.next();

/// Initialises the cluster and proposes the only command that needs [`NEXT`].
async fn propose_at_next_version(bench: &Bench) -> Result<(), ServiceError> {
    bench.init().await.unwrap();
    let (proposer, body) = (bench.context.node_proposer(), CommandBody::RaiseVersion(NEXT));
    bench.context.propose_as(proposer, request(2), body).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn command_of_the_next_version_is_refused_while_a_member_does_not_support_it() {
    let refused = propose_at_next_version(&Bench::empty(true).await).await.unwrap_err();
    let old = Refusal::OldMember(NodeId::new(1));
    let named = matches!(&refused, ServiceError::Raft(RaftError::Refused(why)) if *why == old);
    assert!(named, "{refused:?}");

    let bench = Bench::empty(true).await.supporting(NEXT).await;
    propose_at_next_version(&bench).await.unwrap();
}
